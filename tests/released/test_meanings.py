"""The programs of the latest record compute its figures. Today's programs open the stored files of all."""

import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Any

import pytest
from packaging.version import Version

from tests.preloaded import LIGHTNING, preloaded_python
from tests.released.archives import MEANINGS
from tests.released.changes import CHANGES, check_figures
from tests.released.figures import compute_figures, has_stored_files, import_meanings
from tests.released.record import TEMPLATE
from tests.released.releases import FOLDER, LATEST_RELEASE, ROOT, import_program
from tests.tiers import weekly_case

FLOWER_LOOP = "flwr.serverapp.strategy.strategy_utils"
FILES = [
    file
    for file in sorted(FOLDER.glob(f"*/{MEANINGS}/*.json"))
    if file.parents[1].name == LATEST_RELEASE or file.with_suffix("").is_dir()  # that folder has the stored files
]
FIGURES = {(file.parents[1].name, file.stem): json.loads(file.read_text(encoding="utf-8")) for file in FILES}
for _name in ("linear_is_the_pooled_fit", "linear_withstands_a_site"):  # they resume no stored run
    del FIGURES["0.3.0", "stored_tables"][_name]
del FIGURES["0.16.0", "stored_heads"]["metrics_are_a_clipped_weighted_mean"]  # nor does this one
WITH_MEANINGS = sorted({release for release, _ in FIGURES}, key=Version)
list_differences = import_program(TEMPLATE / MEANINGS / "tools.py").list_differences


def is_repetition(release: str, group: str, name: str) -> bool:
    """Return whether `.ci/run` leaves a record's program to the weekly tier, as it runs that of another record.

    Of the records with equal figures, it runs the oldest, and also the last record that has the program.
    """
    releases = [other for other in WITH_MEANINGS if name in FIGURES.get((other, group), ())]
    alike = [other for other in releases if FIGURES[other, group][name] == FIGURES[release, group][name]]
    if name == "benchmark_keeps_its_runs":  # its figures differ only in the number of stored runs
        alike = releases
    return release not in (alike[0], releases[-1])


def list_cases_without_processes() -> Iterator[Any]:
    for (release, group), figures in FIGURES.items():
        if group.startswith("slow_"):
            continue
        for name in figures:
            case = (release, group, name)
            yield weekly_case(*case) if is_repetition(*case) else case


def list_cases_with_processes() -> Iterator[Any]:
    """Yield the programs of each group that share a process: those of `.ci/run`, and the weekly ones."""
    for (release, group), figures in FIGURES.items():
        if not group.startswith("slow_"):
            continue
        repeated = [name for name in figures if is_repetition(release, group, name)]
        distinct = [name for name in figures if name not in repeated]
        if distinct:
            yield pytest.param(release, group, distinct, id=f"{release}-{group}")
        if repeated:
            yield pytest.param(release, group, repeated, id=f"{release}-{group}-repeated", marks=pytest.mark.weekly)


def keep_f_of_rules(figures: Any) -> Any:
    """Return the figures with only the f of each "rule". A resumed run keeps that, and gets today's "auto"."""
    if not isinstance(figures, dict):
        return figures
    return {
        key: re.findall(r"\bf=\d+", str(value)) if key == "rule" else keep_f_of_rules(value)
        for key, value in figures.items()
    }


def check_program(release: str, group: str, name: str, figures: Any) -> None:
    recorded = FIGURES[release, group][name]
    if has_stored_files(release, group):
        recorded, figures = keep_f_of_rules(recorded), keep_f_of_rules(figures)
    check_figures(f"{release} {group} {name}", recorded, figures, list_differences)


@pytest.fixture
def meanings_package(release: str, group: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    # Clients of Flower's older API train in their order, and not in parallel threads.
    monkeypatch.setattr("flwr.server.Server.max_workers", property(lambda _: 1, lambda *_: None), raising=False)
    # Programs simulate a clock in `time`, from which Flower's later loop has imported its functions.
    monkeypatch.setattr(f"{FLOWER_LOOP}.monotonic", lambda: time.monotonic(), raising=False)
    monkeypatch.setattr(f"{FLOWER_LOOP}.sleep", lambda seconds: time.sleep(seconds))
    import_meanings(release, group)
    yield
    for name in [name for name in sys.modules if name.partition(".")[0] == MEANINGS]:
        del sys.modules[name]


@pytest.mark.slow
@pytest.mark.usefixtures("meanings_package")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("release", "group", "name"), [*list_cases_without_processes()])
def test_a_program_gives_its_figures(release: str, group: str, name: str) -> None:
    check_program(release, group, name, compute_figures(release, group, name))


@pytest.mark.slow
@pytest.mark.parametrize(("release", "group", "names"), [*list_cases_with_processes()])
def test_programs_with_processes_give_their_figures(release: str, group: str, names: list[str], subtests) -> None:
    command = [
        preloaded_python(LIGHTNING),
        "-B",
        "-W",
        "ignore",
        "-m",
        "tests.released.figures",
        release,
        group,
        *names,
    ]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900)
    assert result.returncode == 0, result.stdout + result.stderr
    for name, figures in json.loads(result.stdout.splitlines()[-1]).items():
        with subtests.test(name):
            check_program(release, group, name, figures)


def test_each_changed_figure_belongs_to_a_program() -> None:
    programs = {f"{release} {group} {name}" for (release, group), names in FIGURES.items() for name in names}
    assert [name for name in CHANGES if name not in programs and " open_all " not in name] == []


@pytest.mark.parametrize(
    ("found", "is_same"),
    [
        ({"w": [0.30001, "nan"], "new": 1}, True),
        ({"w": [0.301, "nan"]}, False),
        ({"w": ["nan", "nan"]}, False),
        ({"w": [0.3, 0.0]}, False),
        ({"w": [0.3]}, False),
        ({"renamed": [0.3, "nan"]}, False),
    ],
)
def test_only_rounding_and_further_keys_are_no_difference(found: Any, is_same: bool) -> None:
    assert (list_differences({"w": [0.3, "nan"]}, found, "") == []) == is_same
