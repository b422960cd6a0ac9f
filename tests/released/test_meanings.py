"""The programs of the latest record compute its figures, and those that open stored files do so in every record."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.util import module_from_spec, spec_from_file_location
from typing import Any

import pytest
from packaging.version import Version

from tests.preloaded import LIGHTNING, preloaded_python
from tests.released.archives import MEANINGS
from tests.released.record import TEMPLATE
from tests.released.releases import FOLDER, LATEST_RELEASE, import_program
from tests.tiers import weekly_case

ACCEPTED: dict[tuple[str, ...], tuple[Any, str]] = {
    ("0.3.0", "stored_tables", "linear_is_the_pooled_fit", "yes"): (
        {"intercept": -6.17, "columns": {"dose": 2.6, "diet": {"fish": 0.0, "meat": 1.58, "plants": -0.44}}},
        "a break of 0.4, which stays because undoing it would break 0.4's programs: the same fit has the first "
        "category in sorted order as its reference. The run warns, and says how to choose one",
    ),
    ("0.3.0", "stored_tables", "linear_withstands_a_site"): (
        {
            "coefficients": {
                "yes": {
                    "intercept": pytest.approx(-6.17, abs=0.01),  # the solver's tolerance leaves later digits open
                    "columns": {
                        "dose": pytest.approx(2.6, abs=0.01),
                        "diet": pytest.approx({"fish": 0.0, "meat": 1.58, "plants": -0.44}, abs=0.01),
                    },
                }
            }
        },
        "it now settles at the pooled fit, with the reference word of nodes; federation.rounds = 60 stops as before",
    ),
}
"""(release, group, program, key, ...) -> today's figure, and the reason. The changelog tells each of them.

A new entry needs a gain for users. Any other difference is a break, and must be fixed.
"""
STATISTICS_AFTER_0_9 = {
    ("flower_resumes_with_its_stretch_and_statistics", "model"): [[1.8958, 1.9265], [1.8983, 1.9444]],
    ("own_loop_resumes_with_its_stretch_and_statistics",): [[1.9062, 1.9439], [1.9085, 1.955]],
    ("minority_steps_within_the_stored_limits", "model"): [[1.7689, 1.8263], [1.8405, 1.8922]],
    ("restarted_sites_count_once", "model"): [[1.8706, 1.9138], [1.8867, 1.9287]],
    ("exclusion_retires_departed_sites", "model"): [[1.7689, 1.8263], [1.8405, 1.8922]],
    ("first_reported_sizes_stay", "model"): [[1.8964, 1.9314], [1.8995, 1.9471]],
}
ACCEPTED |= {
    ("0.9.0", "stored_unequal_sites", *place, name): (figures, "0.9's clipping assumed a momentum, and could diverge")
    for place, statistics in STATISTICS_AFTER_0_9.items()
    for name, figures in zip(("norm.running_mean", "norm.running_var"), statistics, strict=True)
}

FILES = [
    file
    for file in sorted(FOLDER.glob(f"*/{MEANINGS}/*.json"))
    if file.parents[1].name == LATEST_RELEASE or file.with_suffix("").is_dir()  # that folder has the stored files
]
FIGURES = {(file.parents[1].name, file.stem): json.loads(file.read_text(encoding="utf-8")) for file in FILES}
WITH_MEANINGS = sorted({release for release, _ in FIGURES}, key=Version)
RUN_PROGRAMS = """
import importlib, json, logging, sys
from meanings.tools import run_in_forks, run_program

logging.disable(logging.WARNING)
module = importlib.import_module(f"meanings.{sys.argv[1]}")
(figures,) = run_in_forks(lambda _: {name: run_program(module, name) for name in sys.argv[2:]}, 1)
print(json.dumps(figures))
"""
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


def substitute_accepted_figures(figures: Any, *place: str) -> Any:
    """Return the recorded figures at this place, with today's in place of the accepted ones."""
    if place in ACCEPTED:
        return ACCEPTED[place][0]
    if isinstance(figures, dict):
        return {key: substitute_accepted_figures(value, *place, key) for key, value in figures.items()}
    return figures


@pytest.fixture
def meanings_package(release: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Import the programs of one release. Those of all releases have the same name, which their pickles hold."""
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    # Clients of Flower's older API call np.load, which can fail in parallel threads on Python 3.11.
    monkeypatch.setattr("flwr.server.Server.max_workers", property(lambda _: 1, lambda *_: None), raising=False)
    spec = spec_from_file_location(MEANINGS, FOLDER / release / MEANINGS / "__init__.py")
    sys.modules[MEANINGS] = module_from_spec(spec)
    yield
    for name in [name for name in sys.modules if name.partition(".")[0] == MEANINGS]:
        del sys.modules[name]


@pytest.mark.slow
@pytest.mark.usefixtures("meanings_package")
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("release", "group", "name"), [*list_cases_without_processes()])
def test_a_program_gives_its_figures(release: str, group: str, name: str) -> None:
    figures = import_module(f"{MEANINGS}.tools").run_program(import_module(f"{MEANINGS}.{group}"), name)
    expected = substitute_accepted_figures(FIGURES[release, group][name], release, group, name)
    assert list_differences(expected, figures, name) == []


@pytest.mark.slow
@pytest.mark.parametrize(("release", "group", "names"), [*list_cases_with_processes()])
def test_programs_with_processes_give_their_figures(release: str, group: str, names: list[str]) -> None:
    command = [preloaded_python(LIGHTNING), "-B", "-W", "ignore", "-c", RUN_PROGRAMS, group, *names]
    result = subprocess.run(command, cwd=FOLDER / release, capture_output=True, text=True, timeout=900)
    assert result.returncode == 0, result.stdout + result.stderr
    actual = json.loads(result.stdout.splitlines()[-1])
    recorded = {name: FIGURES[release, group][name] for name in names}
    assert list_differences(substitute_accepted_figures(recorded, release, group), actual, group) == []


def test_each_accepted_figure_differs_from_a_recorded_one() -> None:
    for (release, group, *keys), (figure, reason) in ACCEPTED.items():
        recorded = FIGURES[release, group]
        for key in keys:
            recorded = recorded[key]
        assert list_differences(recorded, figure, "")
        assert reason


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
