"""Show docstrings as they are written: indented text is no quotation, and `name : text` names no type."""

import re
from typing import Any

SECTION = re.compile(r"^(Parameters|Returns|Attributes|Raises)\n-+\n((?:.+\n?)+)", re.MULTILINE)
ENTRY = re.compile(r"^(\S.*?) : ", re.MULTILINE)


def list_entries(app: Any, what: str, name: str, obj: Any, options: Any, lines: list[str]) -> None:
    """Turn each section of `name : text` into a list. napoleon would read the paragraphs below it as more names."""

    def listed(section: re.Match[str]) -> str:
        entries, count = ENTRY.subn(r"*   **\1**: ", section[2])
        return f".. rubric:: {section[1]}\n\n{entries}" if count else section[0]

    if lines:
        lines[:] = SECTION.sub(listed, "\n".join(lines)).split("\n")


def keep_indented(app: Any, what: str, name: str, obj: Any, options: Any, lines: list[str]) -> None:
    """Put `::` before each indented paragraph that begins one, so that it is a literal block."""
    for k in range(len(lines) - 1, -1, -1):
        begins = lines[k].startswith("    ") and (k == 0 or not lines[k - 1].strip())
        text_before = [line for line in lines[:k] if line.strip()][-1:]
        if begins and not (text_before and (text_before[0].startswith((" ", ".. ")) or text_before[0].endswith("::"))):
            lines[k:k] = ["::", ""]
    if what in ("attribute", "property", "data"):
        lines[:0] = [".. ", ""]  # else napoleon reads "(n, n): the distances" as a type and its description


def setup(app: Any) -> dict[str, bool]:
    """Run before napoleon, which knows no literal blocks of its own."""
    app.connect("autodoc-process-docstring", keep_indented, priority=100)
    app.connect("autodoc-process-docstring", list_entries, priority=101)
    return {"parallel_read_safe": True}
