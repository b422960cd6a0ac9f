"""The wheel and the source archive hold what they should, and nothing else."""

import platform
import re
import sys
import tarfile
import zipfile
from configparser import ConfigParser
from pathlib import Path

import pytest
from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder

import hatch_build
from tests.packaging.installed_commands import ROOT, run_command

PACKAGES = {
    "byzflow",
    "byzflow_aggregators",
    "byzflow_preaggregators",
    "byzflow_attacks",
    "byzflow_gossip",
    "byzflow_ray",
    "byzflow_ucx",
    "byzflow_flower",
    "byzflow_lightning",
}

CHECK_KERNELS = str(ROOT / "tests" / "packaging" / "check_kernels.py")

SMALL_CONFIG = """
[federation]
rounds = 1
[nodes]
honest = 4
byzantine = 1
[data]
name = "digits"
"""


def build_wheel(root: Path, folder: Path) -> Path:
    (path,) = WheelBuilder(str(root)).build(directory=str(folder), versions=["standard"])
    return Path(path)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The build takes the kernels that the same hook has compiled for this installation, which saves a minute."""
    folder = tmp_path_factory.mktemp("wheel")
    (folder / "cached_cc").write_text('while [ "$1" != -o ]; do shift; done; cp "${2%.new}.so" "$2"')
    with pytest.MonkeyPatch.context() as patch:
        if any(ROOT.glob(f"{hatch_build.FOLDER}/_kernels_*.so")):
            patch.setenv("CC", f"sh {folder / 'cached_cc'}")
        return build_wheel(ROOT, folder)


@pytest.fixture(scope="module")
def wheel_files(wheel: Path) -> set[str]:
    return {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}


@pytest.mark.slow
def test_packages_stand_under_their_import_names(wheel_files: set[str]) -> None:
    top = {name.split("/")[0] for name in wheel_files}
    assert top >= PACKAGES
    assert all(name == "byzflow" or name.startswith("byzflow_") for name in top), top


@pytest.mark.slow
def test_every_source_file_is_in_the_wheel_and_typed(wheel_files: set[str]) -> None:
    folders = (ROOT / "byzflow", *(ROOT / "plugins").iterdir(), *(ROOT / "strategies").iterdir())
    packages = [folder for folder in folders if (folder / "__init__.py").exists()]
    expected = {
        f"{package.name}/{file.relative_to(package).as_posix()}"
        for package in packages
        for file in package.rglob("*.py")
    }
    assert {name for name in wheel_files if name.endswith(".py")} == expected
    assert {name.split("/")[0] for name in wheel_files if name.endswith("/py.typed")} == {p.name for p in packages}


@pytest.mark.slow
def test_entry_points_name_things_that_are_there(wheel: Path, wheel_files: set[str]) -> None:
    archive = zipfile.ZipFile(wheel)
    (listing,) = (name for name in archive.namelist() if name.endswith(".dist-info/entry_points.txt"))
    points = ConfigParser(delimiters="=")
    points.read_string(archive.read(listing).decode())
    assert points["console_scripts"]["byzflow"] == "byzflow.cli:main"
    assert set(points["byzflow"]) >= {"byzflow_aggregators", "byzflow_preaggregators", "byzflow_attacks"}
    assert set(points["byzflow.commands"]) >= {"list", "show", "doctor", "demo"}
    for group in points.sections():
        for target in points[group].values():
            module = target.partition(":")[0].replace(".", "/")
            assert {f"{module}.py", f"{module}/__init__.py"} & wheel_files, target


@pytest.mark.slow
def test_the_unpacked_wheel_works(wheel: Path, tmp_path: Path) -> None:
    zipfile.ZipFile(wheel).extractall(tmp_path)
    script = "import byzflow, torch; print(byzflow.__file__, byzflow.aggregate('median', torch.ones(3, 2)).tolist())"
    process = run_command(sys.executable, "-c", script, path=tmp_path)
    assert (process.returncode, process.stdout) == (0, f"{tmp_path / 'byzflow' / '__init__.py'} [1.0, 1.0]\n"), (
        process.stderr
    )
    if not wheel.name.endswith("-any.whl"):  # this machine has a compiler
        process = run_command(sys.executable, CHECK_KERNELS, path=tmp_path)
        assert process.returncode == 0, process.stderr
        assert process.stdout.startswith(str(tmp_path))


def test_the_description_names_files_instead_of_linking_them() -> None:
    code = "```python\nrules[0](rows)\n```\n"
    absolute_links = "[torch](https://pytorch.org) [below](#limits)\n"
    page = f"[two\nlines](docs/a.md#b) [LICENSE](LICENSE)\n{code}![Accuracy](docs/demo.png)\n{absolute_links}"
    expected = f"two\nlines (`docs/a.md`) `LICENSE`\n{code}Picture `docs/demo.png`: Accuracy\n{absolute_links}"
    assert hatch_build.replace_relative_links(page) == expected
    description = WheelBuilder(str(ROOT)).metadata.core.readme
    assert "docs/" in description
    assert not re.findall(r'(?:\]\(|src="|href="|^\[.*\]: )(?!https:|#).*', description, re.MULTILINE)


def test_a_wheel_for_macos_has_the_tag_that_it_is_compiled_for(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as mac:
        mac.setattr(sys, "platform", "darwin")
        mac.setattr(platform, "machine", lambda: "arm64")
        mac.setenv("_PYTHON_HOST_PLATFORM", "macosx-10.9-universal2")
        target = hatch_build.find_target()
    assert target == ("macosx_11_0_arm64", ("-arch", "arm64", "-mmacosx-version-min=11.0"))


@pytest.mark.weekly
@pytest.mark.slow
def test_the_source_archive_installs_without_a_compiler(
    wheel_files: set[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The installation lacks the kernels alone, and gives the same results."""
    (archive,) = SdistBuilder(str(ROOT)).build(directory=str(tmp_path / "sdist"), versions=["standard"])
    with tarfile.open(archive) as source:
        source.extractall(tmp_path)
    (folder,) = tmp_path.glob("byzflow-*")
    for name in ("Makefile", "constraints.txt", "README.md", "LICENSE", "docs/conf.py", "tests/docs/test_readme.py"):
        assert (folder / name).exists(), name
    assert [*folder.rglob("*.so"), *folder.glob("docs/_build")] == []
    sources = [{file.name for file in root.glob(f"{hatch_build.FOLDER}/*.[ch]")} for root in (ROOT, folder)]
    assert sources[0] == sources[1] != set()

    with monkeypatch.context() as bare:
        bare.setenv("PATH", str(tmp_path))
        bare.delenv("CC", raising=False)
        wheel = build_wheel(folder, tmp_path / "again")
    assert wheel.name.endswith("-py3-none-any.whl")
    rebuilt_files = {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}
    assert rebuilt_files == {name for name in wheel_files if not name.endswith(".so")}

    site = tmp_path / "site"
    zipfile.ZipFile(wheel).extractall(site)
    (site / "small.toml").write_text(SMALL_CONFIG)
    program = (
        "import byzflow; from byzflow.cli import group\n"
        "from byzflow.engine.passes.with_c.kernels import describe_kernels\n"
        "from byzflow_flower import Robust; from flwr.serverapp.strategy import FedAvg\n"
        "print(byzflow.__file__, describe_kernels(), Robust(FedAvg(), f=2).operator, sep='\\n')\n"
        "for line in ('new flower-app my-app', 'run small.toml'): group(line.split(), standalone_mode=False)\n"
    )
    process = run_command(sys.executable, "-c", program, path=site)
    assert process.returncode == 0, process.stderr
    place, kernels, operator, *_ = process.stdout.splitlines()
    assert place == str(site / "byzflow" / "__init__.py")
    assert "no compiled kernels" in kernels
    assert operator == "adaptive_mean(f=2, own_arrays=true, stretch=false)"
    assert (site / "my-app" / "my_app" / "server_app.py").exists()
    assert "has no kernels for" in run_command(sys.executable, CHECK_KERNELS, path=site).stderr
