"""Measure `Robust(strategy)`, the line without arguments, on the benchmark's tasks with a server.

    python -m benchmarks.accuracy.no_arguments

Each run has the aggregator, the f and the inputs that this line chooses, whatever the task's number of attackers. The
results go to benchmarks/results/no_arguments.jsonl. `benchmarks.accuracy.aggregators` then writes the tables.
"""

import json
import sys
from pathlib import Path

from benchmarks.accuracy.presets import ROOT
from byzflow.aggregation.rules.tolerance import Tolerance
from byzflow.benchmark.drawn import results as drawn
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import LIMIT_SCENARIOS, Task, draw_tasks

FILE = ROOT / "benchmarks" / "results" / "no_arguments.jsonl"
ROW = "no arguments"
KINDS = drawn.NO_ATTACK, drawn.FAULTY, drawn.OWN_DATA, drawn.PUBLISHED
TOLERANCE = Tolerance("auto")


def choose_f(task: Task) -> int | None:
    return TOLERANCE.choose_f(task.sampled or task.clients, task.clients, task.rounds)


def write_results(file: Path, results: drawn.Results) -> None:
    lines = [[rule, name, runs] for rule, by_name in results.items() for name, runs in by_name.items()]
    file.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines), encoding="utf-8")


def add_row(results: drawn.Results) -> drawn.Results:
    return results | drawn.read_results(FILE)


def main() -> None:
    if sys.argv[1:]:
        sys.exit(print(__doc__))
    runs: dict[str, drawn.Runs] = {}
    for task in draw_tasks("server", drawn.KNOWN_SEED):
        f = choose_f(task)
        if task.scenario in LIMIT_SCENARIOS:
            continue
        print(f"{task.name}: {task.scenario}, with f={f} for {task.f} attackers", file=sys.stderr)
        cases = [case for kind in KINDS for case in drawn.list_kind_cases(task, kind)]
        runs[task.name] = {case: [run_cell(task, TOLERANCE.build_operator(f), case)] for case in cases}
        write_results(FILE, {ROW: runs})


if __name__ == "__main__":
    main()
