"""`byzflow new plugin NAME` writes a package that passes its own tests, and whose aggregator works by name."""

import re
import sys
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from byzflow.cli import group
from tests.docs.pages import ROOT, find_code_blocks
from tests.packaging.installed_commands import run_byzflow, run_command
from tests.preloaded import preloaded_python


def invoke_new_plugin(*arguments: str) -> Result:
    """`byzflow new plugin ARGUMENTS`, in this process."""
    return CliRunner().invoke(group, ["new", "plugin", *arguments])


@pytest.mark.slow
@pytest.mark.weekly
def test_it_passes_its_own_tests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    result = invoke_new_plugin("My-aggregator")
    assert result.exit_code == 0, result.output
    folder, site = tmp_path / "My-aggregator", tmp_path / "site"
    texts = [file.name + file.read_text() for file in folder.iterdir()]
    assert not [text for text in texts for old in ("Midpoint", "byzflow_midpoint", "byzflow-midpoint") if old in text]

    options = ("--quiet", "--no-index", "--no-deps", "--no-build-isolation", "--disable-pip-version-check")
    result = run_command(sys.executable, "-m", "pip", "install", *options, "--target", site, folder, path=tmp_path)
    assert result.returncode == 0, result.stderr
    tests = folder / "test_my_aggregator.py"
    result = run_command(
        preloaded_python(), "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", tests, path=site
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert run_byzflow("show", "my_aggregator", path=site).returncode == 0
    assert tomllib.loads((folder / "pyproject.toml").read_text())["project"]["optional-dependencies"]["test"]

    pasted = find_code_blocks((ROOT / "docs" / "plugins.md").read_text(), "python")[0].text
    for place in (folder, site):
        (place / "my_aggregator.py").write_text(pasted)
    result = run_command(
        preloaded_python(), "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", tests, path=site
    )
    assert result.returncode == 0, result.stdout + result.stderr
    result = run_byzflow("sweep", str(folder / "compare.toml"), "--set=federation.rounds=1", "--on=thread:", path=site)
    assert result.returncode == 0, result.stderr
    assert "| my_aggregator" in result.stdout


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("krum", r"'krum'.*package byzflow"),
        ("torch", "would hide"),
        ("a b", "invalid name 'a b'"),
    ],
)
def test_a_bad_name_is_one_line(name: str, words: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    result = invoke_new_plugin(name)
    assert (result.exit_code, result.stdout) == (2, "")
    assert len(result.stderr.splitlines()) == 1
    assert re.search(words, result.stderr)
    assert not list(tmp_path.iterdir())
