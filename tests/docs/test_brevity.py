"""The manual is short, and its pages say each thing once."""

from __future__ import annotations

import subprocess
from difflib import SequenceMatcher
from itertools import combinations

import pytest

from tests.docs.manual import read_contents, remove_generated
from tests.docs.pages import PAGES, ROOT, blocks

TEXTS = {page.stem: page.read_text() for page in (*PAGES, ROOT / "SECURITY.md")}
MOST_SHARED = 12  # lines of two blocks, without imports and empty lines
MOST_GUIDE_WORDS = 15_000  # as `wc -w` counts them, with code and tables
MOST_WRITTEN_WORDS = 35_000
MOST_WORDS_OF_ALL_PAGES = 78_000


def shared_lines(one: str, other: str) -> int:
    """Count the lines that two blocks have in the same order, so that a copy with small changes is found too."""
    first, second = (
        [line for line in map(str.strip, text.splitlines()) if line and not line.startswith(("import ", "from "))]
        for text in (one, other)
    )
    return sum(match.size for match in SequenceMatcher(None, first, second).get_matching_blocks())


def test_no_long_block_stands_in_two_pages() -> None:
    languages = ("python", "pycon", "sh", "toml", "text")
    found = [(name, block) for name, text in TEXTS.items() for block in blocks(text, *languages)]
    assert not [
        f"{page}.md:{block.line} and {other_page}.md:{other.line}"
        for (page, block), (other_page, other) in combinations(found, 2)
        if page != other_page and shared_lines(block.text, other.text) > MOST_SHARED
    ]


def test_a_changed_copy_is_found() -> None:
    assert shared_lines("import os\n\na = 1\nb = 2\nc = 3", "import os\n\na = 1\nb = 5\nc = 3") == 2


def test_only_the_readme_and_the_start_have_the_install_line() -> None:
    assert [name for name, text in TEXTS.items() if 'pip install ".[flower' in text] == ["README", "start"]


def test_the_guide_is_short() -> None:
    words = {name: len(TEXTS[name].split()) for name in read_contents()["Guide"]}
    assert words
    assert sum(words.values()) <= MOST_GUIDE_WORDS, words


def test_the_written_pages_are_short() -> None:
    words = {page.stem: len(remove_generated(TEXTS[page.stem]).split()) for page in (ROOT / "docs").glob("*.md")}
    assert sum(words.values()) <= MOST_WRITTEN_WORDS, words


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="only git knows the committed files")
def test_all_pages_together_are_short() -> None:
    """A move into an example or a report is no cut. Only the records of releases do not count."""
    command = ["git", "ls-files", "-z", "--", "*.md", ":!tests/data/released"]
    listing = subprocess.run(command, cwd=ROOT, capture_output=True, encoding="utf-8", check=True)
    names = filter(None, listing.stdout.split("\0"))
    words = {name: len((ROOT / name).read_text(encoding="utf-8").split()) for name in names}
    assert "examples/README.md" in words
    assert sum(words.values()) <= MOST_WORDS_OF_ALL_PAGES, words


def test_only_generated_parts_are_not_counted() -> None:
    page = "a\n<!-- a remark -->\nb\n<!-- names\n  x\n-->\ny\n<!-- end -->\nc\n<!-- keys -->\nz\n<!-- end -->\nd\n"
    assert " ".join(remove_generated(page).split()) == "a <!-- a remark --> b c d"
