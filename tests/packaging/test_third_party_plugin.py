"""The example plugin, once installed with pip, is listed, runs by name, and passes its own tests."""

import json
import shutil
import sys
from pathlib import Path

import pytest

from tests.packaging.installed_commands import ROOT, run_byzflow, run_command
from tests.preloaded import preloaded_python


@pytest.fixture(scope="module")
def site_packages_with_plugin(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the plugin installed in it."""
    source = tmp_path_factory.mktemp("source") / "plugin"
    site = tmp_path_factory.mktemp("site")
    shutil.copytree(ROOT / "examples" / "third_party_plugin", source)
    options = ("--quiet", "--no-index", "--no-deps", "--no-build-isolation", "--disable-pip-version-check")
    process = run_command(sys.executable, "-m", "pip", "install", *options, "--target", site, source, path=source)
    assert process.returncode == 0, process.stderr
    return site


@pytest.mark.slow
def test_it_is_listed_with_its_package(site_packages_with_plugin: Path) -> None:
    process = run_byzflow("list", "aggregators", "--json", path=site_packages_with_plugin)
    assert process.returncode == 0, process.stderr
    entries = {entry["name"]: entry for entry in json.loads(process.stdout)}
    assert entries["hodges_lehmann"]["package"] == "byzflow-hodges-lehmann"
    assert entries["hodges_lehmann"]["aliases"] == ["hl"]
    assert entries["krum"]["package"] == "byzflow"


@pytest.mark.slow
def test_it_is_not_there_when_not_installed(tmp_path: Path) -> None:
    process = run_byzflow("show", "hodges_lehmann", path=tmp_path)
    assert (process.returncode, process.stdout) == (2, "")
    assert "hodges_lehmann" in process.stderr


@pytest.mark.slow
def test_it_runs_by_name_in_a_spec(site_packages_with_plugin: Path) -> None:
    script = (
        "import byzflow, torch; rows = [torch.ones(4)] * 6 + [torch.full((4,), 1e30)]; "
        "print(byzflow.aggregate('nnm | hodges-lehmann', rows, f=1).tolist())"
    )
    process = run_command(sys.executable, "-c", script, path=site_packages_with_plugin)
    assert (process.returncode, process.stdout) == (0, "[1.0, 1.0, 1.0, 1.0]\n"), process.stderr


@pytest.mark.weekly
@pytest.mark.slow
def test_its_own_tests_pass(site_packages_with_plugin: Path) -> None:
    tests = site_packages_with_plugin / "tests"
    tests.mkdir()
    for file in (ROOT / "examples" / "third_party_plugin").glob("test_*.py"):
        shutil.copy(file, tests)
    process = run_command(
        preloaded_python(),
        "-m",
        "pytest",
        "-q",
        "-W",
        "error",
        "-p",
        "no:cacheprovider",
        tests,
        path=site_packages_with_plugin,
    )
    assert process.returncode == 0, process.stdout + process.stderr
    assert "test_contract" not in process.stdout
    assert " passed" in process.stdout
