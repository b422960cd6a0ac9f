"""A link from the manual to another Markdown file of the repository also works in HTML."""

import sys
from pathlib import Path
from types import SimpleNamespace

from tests.docs.pages import ROOT

sys.path.insert(0, str(ROOT / "docs"))

import repository_pages


def test_a_linked_file_is_copied_while_it_is_linked(tmp_path: Path) -> None:
    docs, example = tmp_path / "docs", tmp_path / "example"
    docs.mkdir()
    example.mkdir()
    (example / "other.md").write_text("# Other")
    (example / "README.md").write_text("[a](../docs/page.md#b) [c](run.py) [`d`](other.md) [e](..) `f[0](x)` [g](#h)")
    (docs / "page.md").write_text("[`a`](../example/README.md#b) [c](../gone.md) [d](https://example.org/a.md)")
    app, source = SimpleNamespace(srcdir=docs), [(docs / "page.md").read_text()]

    repository_pages.write_copies(app)
    repository_pages.link_copies(app, "page", source)
    (copy,) = (docs / "repository").rglob("*.md")
    assert source == ["[`a`](repository/example/README.md#b) [c](../gone.md) [d](https://example.org/a.md)"]
    assert copy.read_text().endswith("\n[a](../../page.md#b) [c](../../../example/run.py) `d` e `f[0](x)` [g](#h)")

    (docs / "page.md").write_text("No link.")
    repository_pages.write_copies(app)
    assert not copy.exists()
