"""The parts of the manual."""

import re

from tests.docs.pages import ROOT

TOCTREE = re.compile(r"^```\{toctree\}\n:hidden:\n:caption: ([^\n]+)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


def read_table_of_contents() -> dict[str, list[str]]:
    """Return the names of the pages in each part of the manual, in the order of reading."""
    index = (ROOT / "docs" / "index.md").read_text(encoding="utf-8")
    return {caption: names.split() for caption, names in TOCTREE.findall(index)}
