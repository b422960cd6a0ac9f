"""Measure the drift test of "auto" at a server without validation data.

    python -m benchmarks.accuracy.drift STUDY [STUDY ...] [--seed 1] [--json]

published: the worst published attack, of either sign. evasion: attackers that remove their part along the drift.
late: attacks that begin after 150 of 300 rounds. healthy: nobody is faulty.
"""

import argparse
import json
import sys
from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from unittest.mock import patch

import numpy as np
import torch

from benchmarks.accuracy.validation import GROUP_CLASSES, MOMENTUM, SAMPLING, draw_tasks
from byzflow.benchmark.drawn import runner
from byzflow.benchmark.drawn.attackers import Attacker
from byzflow.benchmark.drawn.cases import MIDWAY, NO_ATTACK, ORACLE, PUBLISHED_ATTACKS
from byzflow.benchmark.drawn.receivers import Receiver, Vectors
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import draw_task
from byzflow.benchmark.tables import format_table
from byzflow_aggregators.auto.steps.drift import DRIFT_DECAY

Rows = Iterator[tuple[str, dict[str, float]]]
SMALL_TASKS = [*range(10), *range(12, 24), 25, *range(10000, 10012)]
LORA = 31
RULES = {"auto": "auto", "without the test": "screened_mean(readmission=0.5)"}
BASELINES = {rule: rule for rule in ("mean", "trimmed_mean", "nnm | trimmed_mean", "dnc")}
STEADY_ATTACKS = "noisy min_max", "noisy poisoned_fl"


class EvadingAttacker(Attacker):
    """Computes the drift from the global models, and follows it exactly as far as the honest mean does."""

    drift = torch.zeros(())
    last_model = None

    def compute_vectors(self, receiver: Receiver, attackers: list[int]) -> Vectors:
        vectors = super().compute_vectors(receiver, attackers)
        if self.last_model is not None:
            self.drift = DRIFT_DECAY * self.drift + receiver.start - self.last_model
        self.last_model = receiver.start
        if not vectors or not self.drift.any():
            return vectors
        direction = self.drift / self.drift.norm()
        mean = torch.stack([vector for node, vector in receiver.vectors.items() if node not in attackers]).mean(0)
        return {node: vector - (vector - mean) @ direction * direction for node, vector in vectors.items()}


def measure_published_attacks(seed: int) -> Rows:
    for task in draw_tasks(seed, 1, [0, 1, 9, *range(MOMENTUM, GROUP_CLASSES + 1)]):
        scores = {"oracle": run_cell(task, "mean", ORACLE).score}
        for name, rule in (RULES | BASELINES).items():
            scores[name] = min(run_cell(task, rule, case).score for case in PUBLISHED_ATTACKS)
        yield task.scenario, scores


def measure_evasion(seed: int) -> Rows:
    for task, case in product(draw_tasks(seed, 1, [9, MOMENTUM, SAMPLING]), STEADY_ATTACKS):
        scores = {
            "oracle": run_cell(task, "mean", ORACLE).score,
            "auto, plain attack": run_cell(task, "auto", case).score,
        }
        with patch.object(runner, "Attacker", EvadingAttacker):
            for name, rule in *RULES.items(), ("nnm | trimmed_mean", "nnm | trimmed_mean"):
                scores[name] = run_cell(task, rule, case).score
        yield f"{task.scenario}, {PUBLISHED_ATTACKS[case]}", scores


def measure_late_attacks(seed: int) -> Rows:
    task = replace(draw_task(seed, MOMENTUM), rounds=300)
    oracle = {"oracle": run_cell(task, "mean", ORACLE + MIDWAY).score}
    for case in STEADY_ATTACKS:
        yield case, oracle | {name: run_cell(task, rule, case + MIDWAY).score for name, rule in RULES.items()}


def measure_healthy_runs(seed: int) -> Rows:
    for task in draw_tasks(seed, 1, [*SMALL_TASKS, LORA]):
        scores = {}
        for name, rule in RULES.items():
            figures = run_cell(task, rule, NO_ATTACK)
            scores |= {name: figures.score, f"{name}: worst site": figures.worst_site or 0.0}
        yield task.scenario, scores


STUDIES = {
    "published": measure_published_attacks,
    "evasion": measure_evasion,
    "late": measure_late_attacks,
    "healthy": measure_healthy_runs,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("studies", nargs="+", choices=STUDIES)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for study in options.studies:
        results = {}
        for title, scores in STUDIES[study](options.seed):
            print(title, *scores.values(), file=sys.stderr)
            results[title] = scores
        results["mean"] = {name: float(np.mean([row[name] for row in results.values()])) for name in scores}
        rows = [[title, *(f"{score:.1f}" for score in row.values())] for title, row in results.items()]
        print(json.dumps({study: results}) if options.json else format_table([study, *scores], rows), flush=True)


if __name__ == "__main__":
    main()
