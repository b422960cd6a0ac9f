"""Each picture of the manual has a command that writes it, and a page that shows it."""

import re
import sys
import tomllib
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, ROOT, find_code_blocks

sys.path.insert(0, str(ROOT / "docs"))

import pictures

FILES = {file for file in pictures.DOCS.iterdir() if file.suffix in (".png", ".svg", ".jpg", ".gif")}
MAX_BYTES = 150_000


def test_each_picture_has_a_writer_and_is_small() -> None:
    assert {file.name for file in FILES} == {f"{name}.png" for name in pictures.WRITERS}
    assert not [file.name for file in FILES if file.stat().st_size > MAX_BYTES]


def test_a_page_shows_each_picture_with_a_text() -> None:
    links = ((page, link) for page in PAGES for link in re.findall(r"!\[[^]]+\]\(([^)]+)\)", page.read_text()))
    assert not FILES - {(page.parent / link).resolve() for page, link in links}


@pytest.mark.medium
def test_without_a_browser_the_other_pictures_are_written(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(pictures, "DOCS", tmp_path)
    with pytest.raises(SystemExit, match=r"^no browser.*verdict.*chromium"):
        pictures.main(["verdict", "how_it_works"])
    assert [file.name for file in tmp_path.iterdir()] == ["how_it_works.png"]


def test_the_papers_figure_is_that_of_the_sweep_beside_it() -> None:
    (block,) = find_code_blocks((ROOT / "docs" / "papers.md").read_text(), "toml")
    assert tomllib.loads(block.text) == tomllib.loads((ROOT / "examples" / "compare.toml").read_text())
