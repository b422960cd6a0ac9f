"""Show formulas that are written for GitHub, whose Markdown parser changes those between plain dollar signs."""

import re
from typing import Any

INLINE_FORMULA = re.compile(r"\$`([^`\n]+)`\$")


def convert_formulas(app: Any, page: str, source: list[str]) -> None:
    source[0] = INLINE_FORMULA.sub(r"{math}`\1`", source[0]).replace("\n```math\n", "\n```{math}\n")


def setup(app: Any) -> dict[str, bool]:
    app.connect("source-read", convert_formulas)
    return {"parallel_read_safe": True}
