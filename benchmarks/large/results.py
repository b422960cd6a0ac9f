"""The accuracy of each finished run, in a file that only grows."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from multiprocessing import get_context
from pathlib import Path
from typing import NamedTuple

import torch

from benchmarks.large.attackers import ATTACKS, stay_silent
from benchmarks.large.tasks import TASKS, UNUSED, list_seeds
from benchmarks.large.training import Run, train_run
from byzflow.aggregation.participation import resolve_aggregator
from byzflow.benchmark.tasks import LONG_ROUNDS
from byzflow.operators import Operator

MEAN, WITH_SIZES = "mean", " with sizes"
PEACE, LONG_PEACE, ORACLE = "peace", "long peace", "oracle"


class Cell(NamedTuple):
    """One run. Its case is an attack, or one of the three names above."""

    rule: str
    task: str
    case: str
    seed: int


Results = dict[Cell, float]


def make_operator(rule: str, f: int) -> Operator:
    """Return the aggregator of a rule. Raises SpecError for one that is unknown, or protects nobody."""
    spec = rule.removesuffix(WITH_SIZES)
    return resolve_aggregator(spec, 0 if spec == MEAN else f)


def list_cells(rule: str, names: Sequence[str], has_long_runs: bool = False) -> list[Cell]:
    """Return the runs of a rule. The mean has the oracle in place of the attacks."""
    cases = [PEACE, ORACLE] if rule.removesuffix(WITH_SIZES) == MEAN else [PEACE, *ATTACKS]
    cells = [Cell(rule, name, case, seed) for name in names for seed in list_seeds(name) for case in cases]
    if has_long_runs:
        cells += [Cell(rule, name, LONG_PEACE, seed) for name in names if name in UNUSED for seed in list_seeds(name)]
    return cells


def measure_cell(cell: Cell) -> float:
    """Return the accuracy of one run, in per cent."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    task = TASKS[cell.task]
    run = Run(task, cell.seed, make_operator(cell.rule, task.f), cell.rule.endswith(WITH_SIZES))
    if cell.case in ATTACKS:
        return train_run(run, ATTACKS[cell.case](), task.rounds)
    if cell.case == ORACLE:
        return train_run(run, stay_silent, task.rounds)
    return train_run(run, None, LONG_ROUNDS if cell.case == LONG_PEACE else task.rounds)


def measure_cells(cells: Sequence[Cell], file: Path, jobs: int = 1) -> Iterator[tuple[Cell, float]]:
    """Train these runs, and yield each after it was appended to the file."""
    file.parent.mkdir(parents=True, exist_ok=True)
    pool = ProcessPoolExecutor(jobs, get_context("spawn"))
    try:
        accuracies = pool.map(measure_cell, cells) if jobs > 1 else map(measure_cell, cells)
        for cell, accuracy in zip(cells, accuracies, strict=True):
            with file.open("a", encoding="utf-8") as lines:
                lines.write("\n" + _format_line(cell, accuracy))  # the line before may be unfinished
            yield cell, round(accuracy, 2)
    finally:
        pool.shutdown(cancel_futures=True)


def read_results(files: Iterable[Path]) -> Results:
    """Return the runs of those files that exist. A line that an interruption left unfinished is skipped."""
    results: Results = {}
    for file in filter(Path.exists, files):
        for line in file.read_text(encoding="utf-8").splitlines():
            with suppress(json.JSONDecodeError):
                *cell, accuracy = json.loads(line)
                results[Cell(*cell)] = accuracy
    return results


def write_results(file: Path, results: Results) -> None:
    lines = [_format_line(cell, accuracy) + "\n" for cell, accuracy in sorted(results.items())]
    file.write_text("".join(lines), encoding="utf-8")


def _format_line(cell: Cell, accuracy: float) -> str:
    return json.dumps([*cell, round(accuracy, 2)], separators=(",", ":"))
