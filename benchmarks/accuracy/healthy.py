"""Compare `Robust` with Flower's own strategy while nobody is faulty.

    python -m benchmarks.accuracy.healthy [--seed 1] [--count 40] [--json]

The federations vary in their sites' number, sizes, labels and absences, and in model and strategy.
"""

import argparse
import gc
import json
import sys
from collections.abc import Sequence
from typing import Any

import numpy as np

from benchmarks.accuracy.healthy_sites import Federation, Settings, draw_settings
from byzflow.benchmark.tables import format_table
from byzflow.registry.auto import ADVISED
from byzflow_flower import Robust
from byzflow_flower.cli.runs import silence_flower_log

PLAIN = "Flower's strategy"
VARIANTS: dict[str, dict[str, Any]] = {
    PLAIN: {},
    "equal weights": {"aggregator": "mean"},
    "validation": {"server_loss": True},
    "validation, latest sizes": {"server_loss": True, "sizes": "latest"},
    "no arguments": {},
    "screened_mean": {"aggregator": ADVISED["fixed f"]},
    "latest sizes": {"sizes": "latest"},
}
"""The options of `Robust`. True stands for the federation's own value."""
WORST_CASES = 3


def train_variant(federation: Federation, variant: str) -> tuple[float, float]:
    """Return the early and the final accuracy."""
    options = dict(VARIANTS[variant])
    if "server_loss" in options:
        options["server_loss"] = federation.compute_validation_loss
    with silence_flower_log():
        strategy = federation.make_strategy()
        if variant != PLAIN:
            strategy = Robust(strategy, **options)
        return federation.train_model(strategy)


def format_results(draws: Sequence[Settings], scores: dict[str, list[tuple[float, float]]]) -> str:
    """Return the mean accuracies, and the federations in which a variant is furthest behind, early or at the end."""
    means = []
    for variant, values in scores.items():
        gaps = np.subtract(scores[PLAIN], values)
        cells = np.mean(values, 0), gaps.mean(0), np.median(gaps, 0), gaps.max(0)
        means.append([variant, *(f"{early:.1f} / {final:.1f}" for early, final in cells)])
    worst = set()
    for variant in scores.keys() & {"validation", "no arguments"}:
        worst.update(np.subtract(scores[variant], scores[PLAIN]).argsort(0)[:WORST_CASES].flat)
    cases = []
    for index in sorted(worst):
        cases.append([draws[index].describe(), *("{:.0f} / {:.0f}".format(*row[index]) for row in scores.values())])
    summary = format_table(["early / final", "accuracy", "mean gap", "median gap", "largest gap"], means)
    loss = np.subtract(scores["screened_mean"], scores["no arguments"])[:, 1].max()
    comparison = f"Without arguments, no federation ends more than {loss:.1f} points behind `screened_mean`."
    return f"{summary}\n\n{comparison}\n\n{format_table(['federation', *scores], cases)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=40)
    parser.add_argument("--json", action="store_true", help="print one line for each federation")
    options = parser.parse_args()
    gc.freeze()  # Flower collects garbage for each record
    draws = [draw_settings(options.seed, index) for index in range(options.count)]
    scores: dict[str, list[tuple[float, float]]] = {variant: [] for variant in VARIANTS}
    for index, settings in enumerate(draws):
        print(f"{index + 1} of {len(draws)}: {settings.describe()}", file=sys.stderr)
        for variant, values in scores.items():
            values.append(train_variant(Federation(settings), variant))
        if options.json:
            print(json.dumps(vars(settings) | {variant: values[-1] for variant, values in scores.items()}), flush=True)
    if not options.json:
        print(format_results(draws, scores))


if __name__ == "__main__":
    main()
