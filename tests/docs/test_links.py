"""The manual can be read in the repository: each link leads to a committed file, and to a heading of it."""

import os
import re
import subprocess
from collections import Counter
from collections.abc import Collection
from functools import cache
from itertools import pairwise
from pathlib import Path
from urllib.parse import unquote

import pytest

from tests.docs.manual import read_table_of_contents
from tests.docs.pages import ROOT

FENCED = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r'\]\(([^)\s]+)[^)]*\)|\b(?:src|href)="([^"]+)"|^\[[^\]^]+\]: +(\S+)', re.MULTILINE)
PAGES_IN_MESSAGES = {"gossip", "gossip_reference", "index", "verdict"}
"""The pages that a message of a release names, so that its users look for them."""


@cache
def list_anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ +(.+)$", FENCED.sub("", page.read_text(encoding="utf-8")), re.MULTILINE)
    texts = (re.sub(r"\]\([^)]*\)", "", heading).strip().lower() for heading in headings)
    counts = Counter(re.sub(r"[^\w\- ]", "", text).replace(" ", "-") for text in texts)
    return {f"{anchor}-{k}" if k else anchor for anchor, count in counts.items() for k in range(count)}


def find_dead_links(page: Path, committed: Collection[Path]) -> list[str]:
    """Return the relative links of a page that lead to no committed file or folder, or to no heading."""
    prose = re.sub(r"`[^`]*`", "", FENCED.sub("", page.read_text(encoding="utf-8")))
    dead = []
    for link in map("".join, LINK.findall(prose)):
        if not re.match(r"[a-z]+:", link):
            name, _, anchor = unquote(link).partition("#")
            target = Path(os.path.normpath(page.parent / name)) if name else page
            if target not in committed or (anchor and target.suffix == ".md" and anchor not in list_anchors(target)):
                dead.append(link)
    return dead


@pytest.mark.medium
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="only git knows the committed files")
def test_no_link_is_dead() -> None:
    listing = subprocess.run(["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, encoding="utf-8", check=True)
    files = [ROOT / name for name in listing.stdout.split("\0") if name]
    committed = {path for file in files for path in (file, *file.parents) if path.is_relative_to(ROOT)}
    pages = [file for file in files if file.suffix == ".md" and not file.is_relative_to(ROOT / "tests" / "data")]
    dead = [f"{page.relative_to(ROOT)}: {link}" for page in pages for link in find_dead_links(page, committed)]
    assert pages
    assert not dead, "\n".join(dead)


def test_a_dead_link_is_found(tmp_path: Path) -> None:
    page, built = tmp_path / "page.md", tmp_path / "built.md"
    built.write_text("# Built\n")
    page.write_text(
        "# Use `a.b_c`, twice\n\n```sh\n# comment\n```\n\n(label)=\n## End\n\n## End\n\n"
        "[`a`](#use-ab_c-twice) [b](page.md#end-1) [c](https://example.org/#x) `f[0](x)`\n"
        '[d](#comment) [e](#label) [f](built.md) <img src="gone.png">\n'
    )
    assert find_dead_links(page, {page}) == ["#comment", "#label", "built.md", "gone.png"]


def test_the_first_page_links_to_each_page_in_the_order_of_the_contents() -> None:
    contents = [name for names in read_table_of_contents().values() for name in names]
    _, _, lists = (ROOT / "docs" / "index.md").read_text(encoding="utf-8").partition("## Guide")
    linked = re.findall(r"\]\((\w+)\.md\)", lists)
    assert linked == contents
    listed = [page.stem for page in (ROOT / "docs").glob("*.md")]
    assert sorted([*contents, "index"]) == sorted(listed)


def test_each_page_of_the_guide_ends_with_a_link_to_the_next() -> None:
    for name, following in pairwise(read_table_of_contents()["Guide"]):
        text = (ROOT / "docs" / f"{name}.md").read_text(encoding="utf-8")
        assert f"]({following}.md)" in text.rstrip().rpartition("\n\n")[2], name


def test_the_pages_that_messages_name_exist() -> None:
    files = [file for top in ("byzflow", "plugins", "strategies") for file in (ROOT / top).rglob("*.py")]
    named = {name for file in files for name in re.findall(r"\bdocs/(\w+)\.md", file.read_text(encoding="utf-8"))}
    assert not named - PAGES_IN_MESSAGES, "add these pages to PAGES_IN_MESSAGES"
    assert not PAGES_IN_MESSAGES - {page.stem for page in (ROOT / "docs").glob("*.md")}
