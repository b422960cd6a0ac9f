"""Measure "auto" with validation data in sampled federations, whose rounds can have a faulty majority.

    python -m benchmarks.accuracy.sampling [--seed 1] [--count 6] [--no-arguments] [--json]

Cells are mean final accuracies. The oracle averages the honest updates. With --no-arguments, a fifth is faulty, and
the server has no validation data.
"""

import argparse
import json
import random
import sys
from dataclasses import replace
from typing import Any

import numpy as np

import byzflow
from benchmarks.accuracy.healthy_sites import CLASSES, FIRST_ID, Federation, Model, Settings, write_model
from byzflow.aggregation.rules.choice import DEFAULT_FRACTION
from byzflow.benchmark.tables import format_table
from byzflow_flower import Robust
from byzflow_flower.cli.runs import silence_flower_log

SAMPLES = (3, 10), (5, 10), (4, 20), (10, 20), (7, 30), (5, 20)
FIFTH_SAMPLES = (5, 10), (7, 10), (5, 20), (10, 20), (15, 20), (7, 30), (15, 30), (10, 40)
LARGEST_F, NO_ARGUMENTS = "largest f", "no arguments"
FAULTY_SHARE = 0.4
ORACLE, EARLIER, CURRENT = COLUMNS = "oracle", "0.9", '"auto"'
WITHOUT_SAFEGUARD = "vetted_mean(damp_drift=true, min_progress=0.5, stretch=true)"
LABELS, BELOW_TRIGGER = "flipped labels", "reversed, just below the trigger"
SCALES = {"times -2": -2, "times -8": -8, "times 10": 10, "times 100": 100}
ONE_SITE = "healthy, one site's validation data"
CASES: dict[str, tuple[str, dict[str, Any]]] = {
    **{attack: (attack, {}) for attack in (*SCALES, LABELS, BELOW_TRIGGER)},
    "times -2, 72 rounds": ("times -2", {"rounds": 72}),
    "times -8, BatchNorm": ("times -8", {"has_batch_norm": True}),
    "times -8, FedAdam": ("times -8", {"strategy": "FedAdam"}),
    "healthy": ("", {}),
    "healthy, BatchNorm": ("", {"has_batch_norm": True}),
    "healthy, FedAdam": ("", {"strategy": "FedAdam"}),
    "healthy, sizes 30:1": ("", {"size_ratio": 30}),
    "healthy, fine-tuning": ("", {"is_pretrained": True}),
    "healthy, label skew 0.1": ("", {"alpha": 0.1}),
    ONE_SITE: ("", {"alpha": 0.5}),
}
"""The attack, and the settings that differ."""


class SampledFederation(Federation):
    def __init__(self, settings: Settings, attack: str, is_oracle: bool = False, share: float = FAULTY_SHARE) -> None:
        super().__init__(settings)
        self.attack = attack
        self.is_oracle = is_oracle
        self.attackers = round(share * settings.sites) if attack else 0
        if attack == LABELS:
            for _, y in self.samples[: self.attackers]:
                y[:] = CLASSES - 1 - y

    def is_missing(self, site: int) -> bool:
        return self.is_oracle and site < self.attackers

    def train_site(self, site: int, model: Model) -> tuple[Model, int]:
        trained, examples = super().train_site(site, model)

        def scale_update(scale: float) -> Model:
            return {name: array + scale * (trained[name] - array) for name, array in model.items()}

        if site >= self.attackers or self.attack == LABELS:
            return trained, examples
        if self.attack in SCALES:
            return scale_update(SCALES[self.attack]), examples
        limit = 1.002 * self.compute_validation_loss(write_model(model))  # it knows the validation data
        models = (scale_update(-(0.7**power)) for power in range(-4, 16))
        return next(
            (sent for sent in models if self.compute_validation_loss(write_model(sent)) < limit), model
        ), examples


def draw_settings(seed: int, index: int) -> Settings:
    choose = random.Random(f"{seed}/{index}").choice
    sample, sites = SAMPLES[index % len(SAMPLES)]
    alpha = choose([100.0, 2.0, 0.5])
    return Settings(
        1000 * seed + index, sites, alpha=alpha, sampled=(sample + 0.5) / sites, lr=choose([0.03, 0.1]), rounds=24
    )


def train_case(settings: Settings, case: str, column: str) -> tuple[float, int]:
    """Return the final accuracy, and the number of honest suspects."""
    attack, changes = CASES[case]
    federation = SampledFederation(replace(settings, **changes), attack, is_oracle=column == ORACLE)
    if case == ONE_SITE:
        federation.validation = federation.samples[0]
    with silence_flower_log(), np.errstate(all="ignore"):
        if column == ORACLE:
            return federation.train_model(federation.make_strategy())[1], 0
        aggregator = WITHOUT_SAFEGUARD if column == EARLIER else "auto"
        strategy = Robust(federation.make_strategy(), aggregator, server_loss=federation.compute_validation_loss)
        _, accuracy = federation.train_model(strategy)
    honest = {f"node {FIRST_ID + site}" for site in range(federation.attackers, settings.sites)}
    return accuracy, len(honest.intersection(byzflow.make_verdict(strategy).suspects))


def train_without_validation(settings: Settings, attack: str, column: str) -> float:
    federation = SampledFederation(settings, attack, is_oracle=column == ORACLE, share=DEFAULT_FRACTION)
    strategy = federation.make_strategy()
    sample = int(settings.sampled * settings.sites)
    with silence_flower_log(), np.errstate(all="ignore"):
        if column == NO_ARGUMENTS:
            strategy = Robust(strategy)
        elif column == LARGEST_F:
            strategy = Robust(strategy, "auto", f=(sample - 1) // 2)
        return federation.train_model(strategy)[1]


def compare_without_validation(seed: int, as_json: bool) -> str:
    """Return the mean accuracies of the line without arguments, and its largest gap to the largest f."""
    draws = []
    for index, (sample, sites) in enumerate(FIFTH_SAMPLES):
        draws.append(replace(draw_settings(seed, index), sites=sites, sampled=(sample + 0.5) / sites))
    columns = ORACLE, LARGEST_F, NO_ARGUMENTS
    results = {}
    rows = []
    for attack in "", "times -8", LABELS:
        scores = np.array([[train_without_validation(draw, attack, column) for column in columns] for draw in draws])
        results[attack or "healthy"] = scores.tolist()
        cells = [*scores.mean(0), (scores[:, 1] - scores[:, 2]).max()]
        rows.append([attack or "healthy", *(f"{cell:.1f}" for cell in cells)])
    return json.dumps(results) if as_json else format_table(["case", *columns, "largest gap between those two"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=6)
    parser.add_argument("--no-arguments", action="store_true")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.no_arguments:
        print(compare_without_validation(options.seed, options.json))
        return
    draws = [draw_settings(options.seed, index) for index in range(options.count)]
    results = {}
    rows = []
    for case in CASES:
        print(case, file=sys.stderr)
        results[case] = {column: [train_case(draw, case, column) for draw in draws] for column in COLUMNS}
        scores, suspects = np.array(list(results[case].values())).T
        cells = [*scores.mean(0), (scores[:, 0] - scores[:, 2]).max()]
        rows.append([case, *(f"{cell:.1f}" for cell in cells), "{1:.0f} / {2:.0f}".format(*suspects.sum(0))])
    header = ["case", *COLUMNS, "largest gap to the oracle", f"honest suspects, {EARLIER} / {CURRENT}"]
    print(json.dumps(results) if options.json else format_table(header, rows))


if __name__ == "__main__":
    main()
