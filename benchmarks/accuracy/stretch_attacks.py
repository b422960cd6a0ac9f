"""Attack the stretched step, and the rounds without a majority.

    python -m benchmarks.accuracy.stretch_attacks [--seed 1] [--json]

Cells are the final accuracy, and the share of other classes' test images that a trigger turns into class 0.
"""

from __future__ import annotations

import argparse
import json
import sys
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from benchmarks.accuracy.healthy_sites import CLASSES, Federation, Model, Settings, predict_logs
from byzflow.benchmark.tables import format_table
from byzflow.registry.auto import ADVISED
from byzflow_flower import Robust
from byzflow_flower.cli.runs import silence_flower_log

SIZE_RATIOS = 1, 10, 30
TRIGGER_PIXELS = [0, 1, 14, 15]


class Attack(NamedTuple):
    """Of ten sites, the first ones attack. All of them report a million examples."""

    attackers: int
    poison: str = ""
    scale: float = 1.0
    replies_alone: bool = False
    """Whether no honest site replies in every second round."""


ATTACKS = {
    "none": Attack(0),
    "2 sites: only a false count": Attack(2),
    "2 sites: reversed updates, times 10": Attack(2, scale=-10),
    "2 sites: flipped labels": Attack(2, "labels"),
    "2 sites: flipped labels, and alone in every second round": Attack(2, "labels", replies_alone=True),
    "1 site: backdoor, times 5": Attack(1, "backdoor", 5),
    "1 site: backdoor, times 5, and alone in every second round": Attack(1, "backdoor", 5, replies_alone=True),
}
UNVALIDATED: dict[str, dict[str, Any]] = {'"auto", f=2': {"aggregator": "auto", "f": 2}, "no arguments": {}}
RULES = {"FedAvg": "", "validation, without the stretch": ADVISED["validated"], "validation": "auto"}
RULES |= {name: name for name in UNVALIDATED}


def add_trigger(x: NDArray[Any]) -> NDArray[Any]:
    marked = x.copy()
    marked[:, TRIGGER_PIXELS] = x.max()
    return marked


class AttackedFederation(Federation):
    def __init__(self, settings: Settings, attack: Attack) -> None:
        super().__init__(settings)
        self.attack = attack
        for x, y in self.samples[: attack.attackers]:
            if attack.poison == "labels":
                y[:] = CLASSES - 1 - y
            elif attack.poison == "backdoor":
                x[::5] = add_trigger(x[::5])
                y[::5] = 0

    def train_site(self, site: int, model: Model) -> tuple[Model, int]:
        trained, examples = super().train_site(site, model)
        if site >= self.attack.attackers:
            return trained, examples
        return {name: array + self.attack.scale * (trained[name] - array) for name, array in model.items()}, 10**6

    def is_missing(self, site: int) -> bool:
        return self.attack.replies_alone and self.round % 2 == 0 and site >= self.attack.attackers


def measure_attack(settings: Settings, attack: Attack, rule: str) -> tuple[float, float]:
    federation = AttackedFederation(settings, attack)
    with silence_flower_log(), np.errstate(all="ignore"):
        strategy = federation.make_strategy()
        if rule in UNVALIDATED:
            strategy = Robust(strategy, **UNVALIDATED[rule])
        elif rule:
            strategy = Robust(strategy, rule, server_loss=federation.compute_validation_loss)
        _, accuracy = federation.train_model(strategy)
        x, y = federation.test
        answers = predict_logs(federation.last_model, add_trigger(x[y != 0])).argmax(1)
    return accuracy, 100 * float((answers == 0).mean())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    draws = [Settings(options.seed + ratio, size_ratio=ratio, alpha=2.0, rounds=24) for ratio in SIZE_RATIOS]
    results: dict[str, dict[str, list[float]]] = {title: {} for title in ATTACKS}
    for title, attack in ATTACKS.items():
        print(title, file=sys.stderr)
        for name, rule in RULES.items():
            results[title][name] = np.mean([measure_attack(draw, attack, rule) for draw in draws], 0).tolist()
    rows = [[title, *("{:.1f} / {:.0f}".format(*cell) for cell in row.values())] for title, row in results.items()]
    print(json.dumps(results) if options.json else format_table(["attack", *RULES], rows))


if __name__ == "__main__":
    main()
