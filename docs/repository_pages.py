"""Shows in HTML the repository's other Markdown files that the manual links to, such as the README of an example.

Sphinx reads only files below `docs`. So each such file is copied to `docs/repository`, and the links lead to the copy.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

FOLDER = "repository"
CODE_OR_LINK = re.compile(r"(?s:```.*?```)|`[^`]*`|\[((?:`[^`]*`|[^\[\]`])*)\]\(([^)#:\s]+)(#[^)\s]*)?\)")
"""Of a link to a file: the text, the path and the anchor. Code has none of them."""
NOT_IN_CONTENTS = "---\norphan: true\n---\n\n"


def plan_copies(docs: Path) -> dict[Path, Path]:
    """Return the place of the copy of each Markdown file outside of `docs` that a page links to."""
    links = (match[2] for page in docs.glob("*.md") for match in CODE_OR_LINK.finditer(page.read_text("utf-8")))
    files = {(docs / link).resolve() for link in links if link and link.startswith("../") and link.endswith(".md")}
    return {file: docs / FOLDER / file.relative_to(docs.parent) for file in files if file.is_file()}


def move_links(text: str, file: Path, docs: Path, copies: Mapping[Path, Path]) -> str:
    """Return a file's text with the links that Sphinx needs. A link to a folder or another page keeps only its text."""

    def move_link(match: re.Match[str]) -> str:
        if match[2] is None:
            return match[0]
        target = (file.parent / match[2]).resolve()
        target = copies.get(target, target)
        if target.is_dir() or (target.suffix == ".md" and target.is_file() and not target.is_relative_to(docs)):
            return match[1]
        path = Path(os.path.relpath(target, copies.get(file, file).parent)).as_posix()
        return f"[{match[1]}]({path}{match[3] or ''})"

    return CODE_OR_LINK.sub(move_link, text)


def write_copies(app: Any) -> None:
    """Write the copies that have changed, and remove those to which no page links."""
    docs = Path(app.srcdir).resolve()
    copies = plan_copies(docs)
    for old in set((docs / FOLDER).rglob("*.md")) - set(copies.values()):
        old.unlink()
    for file, copy in copies.items():
        text = NOT_IN_CONTENTS + move_links(file.read_text("utf-8"), file, docs, copies)
        if not copy.exists() or copy.read_text("utf-8") != text:
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_text(text, "utf-8")


def link_copies(app: Any, page: str, source: list[str]) -> None:
    """Let the links of a committed page lead to the copies."""
    if "/" not in page and "](../" in source[0]:
        docs = Path(app.srcdir).resolve()
        source[0] = move_links(source[0], docs / f"{page}.md", docs, plan_copies(docs))


def setup(app: Any) -> dict[str, bool]:
    """Write the copies before Sphinx looks for pages, and link them."""
    app.connect("builder-inited", write_copies)
    app.connect("source-read", link_copies)
    return {"parallel_read_safe": True}
