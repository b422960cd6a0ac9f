"""The example plugin, installed as a stranger's package is: listed, run by name, and within the contract."""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path

import pytest

from tests.packaging.stranger import ROOT, byzflow, run
from tests.preloaded import preloaded_python


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the plugin installed in it."""
    source = tmp_path_factory.mktemp("source") / "plugin"
    site = tmp_path_factory.mktemp("site")
    shutil.copytree(ROOT / "examples" / "third_party_plugin", source)
    options = ("--quiet", "--no-index", "--no-deps", "--no-build-isolation", "--disable-pip-version-check")
    done = run(sys.executable, "-m", "pip", "install", *options, "--target", site, source, path=source)
    assert done.returncode == 0, done.stderr
    return site


@pytest.mark.slow
def test_it_is_listed_with_its_package(site: Path) -> None:
    done = byzflow("list", "aggregators", "--json", path=site)
    assert done.returncode == 0, done.stderr
    found = {each["name"]: each for each in json.loads(done.stdout)}
    assert found["hodges_lehmann"]["package"] == "byzflow-hodges-lehmann"
    assert found["hodges_lehmann"]["aliases"] == ["hl"]
    assert found["krum"]["package"] == "byzflow"


@pytest.mark.slow
def test_it_is_not_there_when_not_installed(tmp_path: Path) -> None:
    done = byzflow("show", "hodges_lehmann", path=tmp_path)
    assert (done.returncode, done.stdout) == (2, "")
    assert "hodges_lehmann" in done.stderr


@pytest.mark.slow
def test_it_runs_by_name_in_a_spec(site: Path) -> None:
    script = (
        "import byzflow, torch; rows = [torch.ones(4)] * 6 + [torch.full((4,), 1e30)]; "
        "print(byzflow.aggregate('nnm | hodges-lehmann', rows, f=1).tolist())"
    )
    done = run(sys.executable, "-c", script, path=site)
    assert (done.returncode, done.stdout) == (0, "[1.0, 1.0, 1.0, 1.0]\n"), done.stderr


@pytest.mark.slow
def test_its_own_tests_pass(site: Path) -> None:
    tests = site / "tests"
    tests.mkdir()
    for file in (ROOT / "examples" / "third_party_plugin").glob("test_*.py"):
        shutil.copy(file, tests)
    done = run(preloaded_python(), "-m", "pytest", "-q", "-W", "error", "-p", "no:cacheprovider", tests, path=site)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "test_contract" not in done.stdout
    assert " passed" in done.stdout
