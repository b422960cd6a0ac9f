"""The main pages of the latest release's manual run unchanged. `make test-released` runs all pages and examples."""

from pathlib import Path

import pytest

from tests.released.programs import ACCEPTED, extract_manual, run_page


@pytest.mark.medium
def test_pages_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    extract_manual(tmp_path)
    pages = ["README.md", "docs/flower.md", "docs/python.md"]
    monkeypatch.chdir(tmp_path)  # an example may write files
    results = [result for name in pages for result in run_page(tmp_path / name, name)]
    failed = {name: error for name, error in results if error}
    assert len(results) > 5
    assert failed.keys() == {name for name in ACCEPTED if name.partition(":")[0] in pages}
