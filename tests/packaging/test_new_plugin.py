"""`byzflow new plugin NAME` writes a package that passes its own tests, and whose aggregator works by name."""

from __future__ import annotations

import sys
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from byzflow.cli import group
from tests.docs.pages import ROOT, blocks
from tests.packaging.stranger import byzflow, run
from tests.preloaded import preloaded_python


def new(*arguments: str) -> Result:
    """`byzflow new plugin ARGUMENTS`, in this process."""
    return CliRunner().invoke(group, ["new", "plugin", *arguments])


@pytest.mark.slow
def test_it_passes_its_own_tests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    done = new("My-aggregator")
    assert done.exit_code == 0, done.output
    folder, site = tmp_path / "My-aggregator", tmp_path / "site"
    texts = [file.name + file.read_text() for file in folder.iterdir()]
    assert not [text for text in texts for old in ("Midpoint", "byzflow_midpoint", "byzflow-midpoint") if old in text]

    options = ("--quiet", "--no-index", "--no-deps", "--no-build-isolation", "--disable-pip-version-check")
    done = run(sys.executable, "-m", "pip", "install", *options, "--target", site, folder, path=tmp_path)
    assert done.returncode == 0, done.stderr
    tests = folder / "test_my_aggregator.py"
    done = run(preloaded_python(), "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", tests, path=site)
    assert done.returncode == 0, done.stdout + done.stderr
    assert byzflow("show", "my_aggregator", path=site).returncode == 0
    assert tomllib.loads((folder / "pyproject.toml").read_text())["project"]["optional-dependencies"]["test"]

    pasted = blocks((ROOT / "docs" / "plugins.md").read_text(), "python")[0].text
    for place in (folder, site):
        (place / "my_aggregator.py").write_text(pasted)
    done = run(preloaded_python(), "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", tests, path=site)
    assert done.returncode == 0, done.stdout + done.stderr
    done = byzflow("sweep", str(folder / "compare.toml"), "--set=federation.rounds=1", "--on=thread:", path=site)
    assert done.returncode == 0, done.stderr
    assert "| my_aggregator" in done.stdout


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("krum", "'krum' is an operator of package byzflow already"),
        ("torch", "would hide"),
        ("a b", "invalid name 'a b'"),
    ],
)
def test_a_bad_name_is_one_line(name: str, words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    done = new(name)
    assert (done.exit_code, done.stdout) == (2, "")
    assert len(done.stderr.splitlines()) == 1
    assert words in done.stderr
    assert not list(tmp_path.iterdir())
