"""False suspects, hits and false reassurance of the verdict with "auto", on drawn tasks.

python -m benchmarks.accuracy.verdicts SEED [SEED ...]

Each seed gives 34 healthy runs. The tasks of the first one also meet ordinary faults.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from statistics import fmean

from byzflow.benchmark.drawn.cases import BEYOND_F, NO_ATTACK, list_faults
from byzflow.benchmark.drawn.receivers import WITHOUT_F, Receiver
from byzflow.benchmark.drawn.runner import Figures, run_cell
from byzflow.benchmark.drawn.tasks import Task, draw_task
from byzflow.federation.rounds.aggregation import Outcome
from byzflow.verdicts.rounds import convert_report
from byzflow.verdicts.verdict import judge_rounds

TASKS = (0, 1, 2, 3, 5, 7, 8, 9, 12, 13, 14, 16, 17, 18, 19, 20, 21)  # the quickest ones with a server
MIN_LOST_POINTS = 10


def judge_run(task: Task, case: str, validation: bool | str) -> tuple[Figures, str]:
    """Return the figures and the verdict of one run."""
    rounds = []

    def add_round(receiver: Receiver, outcome: Outcome) -> None:
        keys = "weights", "suspects", "unusual", "excluded", "validation", "basis", "rejected"
        report = {key: getattr(outcome, key) for key in keys}
        rounds.append(convert_report(report | {"round": receiver.round, "connected": list(receiver.vectors)}))

    return run_cell(task, "auto", case, validation, add_round), str(judge_rounds(rounds))


def choose_faults(task: Task) -> dict[str, str]:
    """Return the group of each case. Successive tasks rotate through the faults."""
    faults = list_faults(task)
    cases = {faults[(task.index + offset) % len(faults)]: "f faulty" for offset in (0, 2)}
    if 2 * (task.f + 1) < (task.sampled or task.clients):
        cases[faults[task.index % 3] + BEYOND_F] = "f + 1 faulty"
    return cases


def print_rates(seeds: list[int], validation: bool | str) -> None:
    series = defaultdict[str, list[float]](list)
    for task in (draw_task(seed, index) for seed in seeds for index in TASKS):
        healthy, verdict = judge_run(task, NO_ATTACK, validation)
        series["healthy: with a suspect"].append(healthy.false_alarms > 0)
        series["healthy: cleared"].append("appears faulty" in verdict)
        if task.seed != seeds[0]:
            continue
        for case, group in choose_faults(task).items():
            figures, verdict = judge_run(task, case, validation)
            series[f"{group}: hits"].append(figures.hits)
            series[f"{group}: with an honest suspect"].append(figures.false_alarms > 0)
            if healthy.score - figures.score > MIN_LOST_POINTS:
                series[f"{group}, damaged: cleared"].append("appears faulty" in verdict)
                series[f"{group}, damaged: said to have held"].append("have held" in verdict)
    print("with validation, without f" if validation else "without validation")
    for name, values in sorted(series.items()):
        print(f"  {name}: {fmean(values):.1%} of {len(values)} runs", flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 2 or not "".join(sys.argv[1:]).isdecimal():
        sys.exit(__doc__)
    print_rates(list(map(int, sys.argv[1:])), False)
    print_rates(list(map(int, sys.argv[1:])), WITHOUT_F)
