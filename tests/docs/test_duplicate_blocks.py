"""The pages of the manual say each thing once."""

from difflib import SequenceMatcher
from itertools import combinations

import pytest

from tests.docs.pages import PAGES, ROOT, find_code_blocks

PAGE_TEXTS = {page.stem: page.read_text() for page in (*PAGES, ROOT / "SECURITY.md")}
MAX_SHARED_LINES = 12  # lines of two blocks, without imports and empty lines


def count_shared_lines(first_text: str, second_text: str) -> int:
    """Count the lines that two blocks have in the same order, so that a copy with small changes is found too."""
    first, second = (
        [line for line in map(str.strip, text.splitlines()) if line and not line.startswith(("import ", "from "))]
        for text in (first_text, second_text)
    )
    return sum(match.size for match in SequenceMatcher(None, first, second).get_matching_blocks())


@pytest.mark.medium
def test_no_long_block_stands_in_two_pages() -> None:
    languages = ("python", "pycon", "sh", "toml", "text")
    page_blocks = [(name, block) for name, text in PAGE_TEXTS.items() for block in find_code_blocks(text, *languages)]
    assert not [
        f"{page}.md:{block.line} and {other_page}.md:{other.line}"
        for (page, block), (other_page, other) in combinations(page_blocks, 2)
        if page != other_page and count_shared_lines(block.text, other.text) > MAX_SHARED_LINES
    ]


def test_a_changed_copy_is_found() -> None:
    assert count_shared_lines("import os\n\na = 1\nb = 2\nc = 3", "import os\n\na = 1\nb = 5\nc = 3") == 2


def test_only_the_entry_pages_have_the_install_line() -> None:
    assert [name for name, text in PAGE_TEXTS.items() if 'pip install ".[flower' in text] == [
        "README",
        "index",
        "start",
    ]
