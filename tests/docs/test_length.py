"""The words of the documentation have one ceiling, so moving a text to another page gains nothing."""

import subprocess

import pytest

from tests.docs.pages import ROOT

MAX_WORDS = 100_000
UNCOUNTED = ("tests/", "CHANGELOG.md", "UPGRADING.md")


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="only git knows the committed files")
def test_all_pages_together_stay_under_their_ceiling() -> None:
    listing = subprocess.check_output(["git", "ls-files", "-z", "*.md"], cwd=ROOT, encoding="utf-8")
    pages = [ROOT / name for name in listing.split("\0") if name and not name.startswith(UNCOUNTED)]
    words = sum(len(page.read_text(encoding="utf-8").split()) for page in pages)
    assert 0 < words <= MAX_WORDS, "cut what repeats the code or another page"
