"""The runs that come with byzflow, and the scores that follow from runs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from byzflow.benchmark import results as stored
from byzflow.benchmark.drawn.cases import ADAPTIVE_ATTACKS, NO_ATTACK, get_oracle_case, list_cases, list_faults
from byzflow.benchmark.drawn.runner import Figures
from byzflow.benchmark.drawn.tasks import Task
from byzflow.benchmark.results import Results

KNOWN_FILE = Path(__file__).with_name("known_results.jsonl")
KNOWN_SEED = 2027
"""Never choose an aggregator or a parameter with this seed."""
WITH_VALIDATION = " + validation"
"""The suffix of an aggregator that had validation data."""
ORACLE_ROW = ""  # in place of an aggregator
FAULTY, ADAPTIVE = "ordinary faults", "adaptive attacks"
KINDS = (NO_ATTACK, FAULTY, ADAPTIVE)
MIN_GAIN = 15.0  # points above a constant answer; with less, a task has not learned


def read_known_results() -> Results:
    return stored.read_results(KNOWN_FILE, Figures)


def list_baselines(task: Task) -> tuple[str, str]:
    """Return the unprotected aggregator and the classic robust one."""
    return ("gossip", "ios") if task.topology else ("mean", "trimmed_mean")


def get_figures(results: Results, rule: str, task: Task, case: str) -> Figures:
    """Return a run of an aggregator or of ORACLE_ROW. Raises KeyError without it."""
    if rule == ORACLE_ROW:
        return get_figures(results, list_baselines(task)[0], task, get_oracle_case(case))
    figures: Figures = results[rule][task.name][case][0]
    return figures


def has_runs(results: Results, rule: str, task: Task, cases: Sequence[str] = ()) -> bool:
    """Return whether the results have these cases; by default, all cases of the task."""
    try:
        for case in cases or list_cases(task):
            get_figures(results, rule, task, case)
    except KeyError:
        return False
    return True


def has_learned(results: Results, task: Task) -> bool:
    constant_score = 100 / task.classes if task.classes else 0
    return get_figures(results, ORACLE_ROW, task, NO_ATTACK).score >= constant_score + MIN_GAIN


def list_kind_cases(task: Task, kind: str) -> Sequence[str]:
    return {NO_ATTACK: [NO_ATTACK], FAULTY: list_faults(task), ADAPTIVE: ADAPTIVE_ATTACKS}[kind]


def compute_score(results: Results, rule: str, task: Task, kind: str) -> float:
    """Return the mean score over the faults, which strike by chance, or the lowest over the attacks."""
    scores = [get_figures(results, rule, task, case).score for case in list_kind_cases(task, kind)]
    return min(scores) if kind == ADAPTIVE else fmean(scores)


def compute_gaps(results: Results, rule: str, tasks: Sequence[Task], kind: str) -> list[float]:
    """Return the points behind the oracle on each task."""
    return [compute_score(results, ORACLE_ROW, task, kind) - compute_score(results, rule, task, kind) for task in tasks]


def group_tasks(results: Results, tasks: Sequence[Task]) -> dict[str, list[Task]]:
    """Return the tasks that have learned and have their baselines, by `Task.group`."""
    groups: dict[str, list[Task]] = {}
    for task in tasks:
        has_baselines = all(has_runs(results, rule, task) for rule in (ORACLE_ROW, *list_baselines(task)))
        if has_baselines and has_learned(results, task):
            groups.setdefault(task.group, []).append(task)
    return groups


def list_measured(results: Results, tasks: Sequence[Task]) -> dict[str, list[Task]]:
    """Return those tasks of a group on which each aggregator has all runs. The baselines come first."""
    measured = {}
    for rule in [*list_baselines(tasks[0]), *results]:
        if complete := [task for task in tasks if has_runs(results, rule, task)]:
            measured[rule] = complete
    return measured
