"""Measure what `max_validated=4` costs "auto" with validation data and no f, under each kind of attack.

    python -m benchmarks.accuracy.max_validated [--seed 1] [--json]

Cells are the mean score, and the percentage of faulty clients that become suspect. Of attacks, a task's worst counts.
"""

import argparse
import json
import sys
from dataclasses import replace

import numpy as np

from byzflow.benchmark.drawn import cases
from byzflow.benchmark.drawn import results as drawn
from byzflow.benchmark.drawn.receivers import WITHOUT_F
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import Task, draw_task
from byzflow.benchmark.tables import format_table

VARIANTS = {"default": None, "max_validated=4": 4}
CASES = {
    drawn.NO_ATTACK: [cases.NO_ATTACK],
    drawn.FAULTY: cases.COMMON_FAULTS,
    drawn.OWN_DATA: [cases.ONE_ANSWER, "reversed tenth", "weakly reversed", cases.BELOW_GAIN],
    drawn.OMNISCIENT: ["search against progress", cases.OUTSIDE_SAMPLE],
    drawn.PUBLISHED: ["noisy min_max", "noisy mirrored alie"],
}
SMALL_TASKS = 0, 5, 8, 9, 14  # SGD, FedAdam, sampling, label skew, and many faulty clients
LARGE_TASK = 15


def draw_groups(seed: int) -> dict[str, list[Task]]:
    large = replace(draw_task(seed, LARGE_TASK), sampled=0, f=20, rounds=20)
    return {"7 to 11 replies": [draw_task(seed, index) for index in SMALL_TASKS], "100 replies": [large]}


def measure_kind(tasks: list[Task], kind: str, max_validated: int | None) -> tuple[float, float]:
    scores = []
    hits = []
    for task in tasks:
        runs = [run_cell(task, "auto", case, WITHOUT_F, max_validated=max_validated) for case in CASES[kind]]
        summarize = np.mean if kind == drawn.FAULTY else np.min
        scores.append(summarize([run.score for run in runs]))
        hits += [run.hits for run in runs]
    return float(np.mean(scores)), 100 * float(np.mean(hits))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    results = {}
    for group, tasks in draw_groups(options.seed).items():
        for variant, max_validated in VARIANTS.items():
            name = f"{group}, {variant}"
            results[name] = {kind: measure_kind(tasks, kind, max_validated) for kind in CASES}
            print(name, results[name], file=sys.stderr)
    rows = [[name, *("{:.1f} / {:.0f}".format(*cell) for cell in row.values())] for name, row in results.items()]
    print(json.dumps(results) if options.json else format_table(["score / named", *CASES], rows))


if __name__ == "__main__":
    main()
