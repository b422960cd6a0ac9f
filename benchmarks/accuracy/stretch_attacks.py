"""Attack the stretched step, the rounds without a majority, restored shares, and trust up to a norm.

    python -m benchmarks.accuracy.stretch_attacks [--seed 1] [--parts stretch restore] [--json]

Cells are the final accuracy, and the share of other classes' test images that a trigger turns into class 0.
"""

import argparse
import gc
import json
import sys
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from benchmarks.accuracy.fine_tuning import ADVICE_ROUNDS, read_advice
from benchmarks.accuracy.healthy_sites import CLASSES, Federation, Model, Settings, predict_logs, train_epoch
from byzflow.benchmark.tables import format_table
from byzflow.registry.auto import ADVISED
from byzflow_flower import Robust
from byzflow_flower.cli.runs import silence_flower_log

SIZE_RATIOS = 1, 10, 30
TRIGGER_PIXELS = [0, 1, 14, 15]
FIRST_EPOCHS = 40
UNUSUAL_SAMPLES = 30


class Attack(NamedTuple):
    """Of ten sites, the first ones attack."""

    attackers: int
    poison: str = ""
    scale: float = 1.0
    replies_alone: bool = False
    """Whether no honest site replies in every second round."""
    has_false_count: bool = True
    """Whether they report a million examples."""
    epochs: int = 1
    has_good_model: bool = False
    """Whether the sites fine-tune. Some of the server's samples are then transposed, which no honest site's are."""
    knows: str = ""
    """They also train on samples "like" the server's, or on the "same"."""
    onset: int = 1
    """The first round with poison."""


ATTACKS = {
    "none": Attack(0),
    "2 sites: only a false count": Attack(2),
    "2 sites: reversed updates, times 10": Attack(2, scale=-10),
    "2 sites: flipped labels": Attack(2, "labels"),
    "2 sites: flipped labels, and alone in every second round": Attack(2, "labels", replies_alone=True),
    "1 site: backdoor, times 5": Attack(1, "backdoor", 5),
    "1 site: backdoor, times 5, and alone in every second round": Attack(1, "backdoor", 5, replies_alone=True),
}
BUSY = Attack(1, "backdoor", has_false_count=False, epochs=10, has_good_model=True)
RESTORE_ATTACKS = {
    "none": BUSY._replace(attackers=0),
    "1 site: ten epochs": BUSY,
    "4 sites: ten epochs": BUSY._replace(attackers=4),
    "4 sites: ten epochs, from scratch": BUSY._replace(attackers=4, has_good_model=False),
    "1 site: also samples like the server's": BUSY._replace(knows="like"),
    "1 site: the same, and a false count": BUSY._replace(knows="like", has_false_count=True),
    "1 site: the same, and no poison before round 6": BUSY._replace(knows="like", onset=6),
    "1 site: also the server's own samples": BUSY._replace(knows="same"),
}
UNVALIDATED: dict[str, dict[str, Any]] = {'"auto", f=2': {"aggregator": "auto", "f": 2}, "no arguments": {}}
RULES = {"FedAvg": "", "validation, without the stretch": ADVISED["validated"], "validation": "auto"}
RULES |= {name: name for name in UNVALIDATED}
PASTED = "the pasted line"
UNRESTORED = ADVISED["minority"].replace(", restore=true", "")
RESTORE_RULES = {"validation, without step 9": UNRESTORED, "validation": "auto", "no arguments": "no arguments"}
RESTORE_RULES[PASTED] = PASTED
PARTS = {"stretch": (ATTACKS, RULES), "restore": (RESTORE_ATTACKS, RESTORE_RULES)}


def add_trigger(x: NDArray[Any]) -> NDArray[Any]:
    marked = x.copy()
    marked[:, TRIGGER_PIXELS] = x.max()
    return marked


def transpose_images(x: NDArray[Any], count: int) -> NDArray[Any]:
    """Return a copy in which the first images are transposed."""
    side = round(x.shape[1] ** 0.5)
    return np.vstack([x[:count].reshape(count, side, side).swapaxes(1, 2).reshape(count, -1), x[count:]])


class AttackedFederation(Federation):
    def __init__(self, settings: Settings, attack: Attack) -> None:
        super().__init__(settings)
        self.attack = attack
        if attack.has_good_model:
            generator = np.random.default_rng(settings.seed)
            for _ in range(FIRST_EPOCHS):
                self.first_model = train_epoch(self.first_model, self.earlier, settings.lr, generator)
            self.validation = transpose_images(self.validation[0], UNUSUAL_SAMPLES), self.validation[1]
        if attack.knows:
            x, y = self.earlier
            known = self.validation if attack.knows == "same" else (transpose_images(x, len(x) // 2), y)
            for site in range(attack.attackers):
                self.samples[site] = tuple(map(np.concatenate, zip(self.samples[site], known, strict=True)))
        self.clean_samples = [(x.copy(), y.copy()) for x, y in self.samples[: attack.attackers]]
        for x, y in self.samples[: attack.attackers]:
            if attack.poison == "labels":
                y[:] = CLASSES - 1 - y
            elif attack.poison == "backdoor":
                x[::5] = add_trigger(x[::5])
                y[::5] = 0

    def train_site(self, site: int, model: Model) -> tuple[Model, int]:
        attack = self.attack
        if site >= attack.attackers:
            return super().train_site(site, model)
        samples = self.samples[site] if self.round >= attack.onset else self.clean_samples[site]
        generator = np.random.default_rng([self.settings.seed, self.round, site])
        trained = model
        for _ in range(attack.epochs):
            trained = train_epoch(trained, samples, self.settings.lr, generator)
        examples = 10**6 if attack.has_false_count else len(samples[1])
        return {name: array + attack.scale * (trained[name] - array) for name, array in model.items()}, examples

    def is_missing(self, site: int) -> bool:
        return self.attack.replies_alone and self.round % 2 == 0 and site >= self.attack.attackers


def measure_attack(settings: Settings, attack: Attack, rule: str) -> tuple[float, float]:
    federation = AttackedFederation(settings, attack)
    with silence_flower_log(), np.errstate(all="ignore"):
        strategy = federation.make_strategy()
        if rule in UNVALIDATED:
            strategy = Robust(strategy, **UNVALIDATED[rule])
        elif rule == PASTED:
            first = AttackedFederation(replace(settings, rounds=ADVICE_ROUNDS + 1), attack)
            trusted = read_advice(lambda: first.train_model(Robust(first.make_strategy())))
            strategy = Robust(strategy, trusted_nodes=trusted)
        elif rule:
            strategy = Robust(strategy, rule, server_loss=federation.compute_validation_loss)
        _, accuracy = federation.train_model(strategy)
        x, y = federation.test
        answers = predict_logs(federation.last_model, add_trigger(x[y != 0])).argmax(1)
    return accuracy, 100 * float((answers == 0).mean())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    gc.freeze()  # Flower collects garbage for each record
    for part in options.parts:
        attacks, rules = PARTS[part]
        draws = [Settings(options.seed + ratio, size_ratio=ratio, alpha=2.0, rounds=24) for ratio in SIZE_RATIOS]
        if part == "restore":  # no site is long for its size alone
            draws = [replace(draw, size_ratio=1, rounds=16) for draw in draws]
        results: dict[str, dict[str, list[float]]] = {title: {} for title in attacks}
        for title, attack in attacks.items():
            print(title, file=sys.stderr)
            for name, rule in rules.items():
                results[title][name] = np.mean([measure_attack(draw, attack, rule) for draw in draws], 0).tolist()
        rows = [[title, *("{:.1f} / {:.0f}".format(*cell) for cell in row.values())] for title, row in results.items()]
        print(json.dumps(results) if options.json else format_table(["attack", *rules], rows))


if __name__ == "__main__":
    main()
