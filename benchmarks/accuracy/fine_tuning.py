"""Fine-tune a good model with one honest site that has new data, and then let that site be faulty.

    python -m benchmarks.accuracy.fine_tuning [--seed 1] [--count 3] [--parts accuracy verdicts trust]

"The pasted line" is the `trusted_nodes` that the log gives within three rounds, in a new run without validation data.
"""

import argparse
import ast
import gc
import io
import logging
import re
import sys
from collections.abc import Callable, Sequence
from itertools import product
from typing import Any

import numpy as np
from flwr.serverapp.strategy import FedAvg, FedMedian, Strategy

import byzflow
from benchmarks.accuracy.fine_tuning_sites import HEALTHY, OPTIMIZERS, TASKS, UNUSUAL, Fault, FineTuning
from byzflow.benchmark.tables import format_table
from byzflow_flower import Robust
from byzflow_flower.cli.runs import silence_flower_log

ROUNDS = 20
ADVICE_ROUNDS = 3
FAULTS = {
    "new data": HEALTHY,
    "usual data": Fault(is_usual=True),
    "labels wrong from round 1": Fault(shifts_labels=True, is_usual=True),
    "labels wrong from round 8": Fault(shifts_labels=True, onset=8, is_usual=True),
    "noise": Fault(noise=0.05, is_usual=True),
    "a hundredfold learning rate": Fault(rate=100, is_usual=True),
}
BETRAYALS = {
    "wrong labels": Fault(shifts_labels=True, onset=8),
    "updates times -10": Fault(scale=-10, onset=8),
    "a hundredfold learning rate": Fault(rate=100, onset=8),
}


def read_advice(train: Callable[[], object]) -> dict[int, float]:
    """Return the `trusted_nodes` in the first such line of the log, or {}."""
    logger = logging.getLogger("flwr")
    text = io.StringIO()
    handlers, level = logger.handlers, logger.level
    logger.handlers = [logging.StreamHandler(text)]
    logger.setLevel(logging.WARNING)
    try:
        train()
    finally:
        logger.handlers = handlers
        logger.setLevel(level)
    line = re.search(r"trusted_nodes=(\{.*?\})", text.getvalue())
    return ast.literal_eval(line[1]) if line else {}


def make_robust(**options: Any) -> Robust:
    return Robust(FedAvg(fraction_evaluate=0.0), **options)


def ask_for_trust(sites: FineTuning) -> dict[int, float]:
    return read_advice(lambda: sites.train_model(make_robust(), ADVICE_ROUNDS))


STRATEGIES: dict[str, Callable[[FineTuning], Strategy]] = {
    "`FedAvg`": lambda _: FedAvg(fraction_evaluate=0.0),
    "`FedMedian`": lambda _: FedMedian(fraction_evaluate=0.0),
    "`Robust(FedAvg())`": lambda _: make_robust(),
    "with `server_loss`": lambda sites: make_robust(server_loss=sites.compute_validation_loss),
    "with the pasted line": lambda sites: make_robust(trusted_nodes=ask_for_trust(sites)),
}
JUDGED = "`Robust(FedAvg())`", "with `server_loss`"


def is_suspect(strategy: Strategy) -> bool:
    verdict = byzflow.make_verdict(strategy)
    return verdict is not None and f"node {UNUSUAL}" in verdict.suspects


def format_accuracy(seeds: Sequence[int]) -> str:
    """Return the scores of each task and their means, and how often the honest site was a suspect."""
    scores = np.zeros((len(OPTIMIZERS), len(TASKS), len(STRATEGIES), 2))
    suspects = dict.fromkeys(product(OPTIMIZERS, JUDGED), 0)
    for (first, optimizer), (second, task), seed in product(enumerate(OPTIMIZERS), enumerate(TASKS), seeds):
        print(optimizer, task, seed, file=sys.stderr)
        sites = FineTuning(task, optimizer, seed)
        for third, (name, make_strategy) in enumerate(STRATEGIES.items()):
            strategy = make_strategy(sites)
            scores[first, second, third] += np.divide(sites.train_model(strategy, ROUNDS), len(seeds))
            if name in JUDGED:
                suspects[optimizer, name] += is_suspect(strategy)
    rows = []
    for optimizer, table in zip(OPTIMIZERS, scores, strict=True):
        for task, cells in zip([*TASKS, "mean"], [*table, table.mean(0)], strict=True):
            rows.append([optimizer, task, *("{:.1f} / {:.1f}".format(*cell) for cell in cells)])
    counts = [f"{optimizer}, {name}: {count}" for (optimizer, name), count in suspects.items()]
    summary = f"Runs of {len(TASKS) * len(seeds)} in which the unusual site is a suspect: {'; '.join(counts)}."
    return f"{format_table(['optimizer', 'task', *STRATEGIES], rows)}\n\n{summary}"


def format_verdicts(seeds: Sequence[int]) -> str:
    """Return how often the last site gets the log's lines, and how often it is a suspect, with SGD."""
    rows = []
    for title, fault in FAULTS.items():
        print(title, file=sys.stderr)
        counts = np.zeros(1 + len(JUDGED), int)
        for task, seed in product(TASKS, seeds):
            sites = FineTuning(task, "SGD", seed, fault)
            counts[0] += UNUSUAL in ask_for_trust(sites)
            for column, name in enumerate(JUDGED, 1):
                strategy = STRATEGIES[name](sites)
                sites.train_model(strategy, ROUNDS)
                counts[column] += is_suspect(strategy)
        rows.append([title, *map(str, counts)])
    title = f"the last site, in {len(TASKS) * len(seeds)} runs"
    return format_table([title, "gets the lines", "is a suspect", "with `server_loss`"], rows)


def format_trust(seeds: Sequence[int]) -> str:
    """Return the mean accuracy if the trusted site turns bad, with SGD."""
    rows = []
    for title, fault in BETRAYALS.items():
        print(title, file=sys.stderr)
        scores = []
        for task, seed in product(TASKS, seeds):
            sites = FineTuning(task, "SGD", seed, fault)
            options = (), ask_for_trust(sites), [UNUSUAL]
            scores.append([sites.train_model(make_robust(trusted_nodes=trusted), ROUNDS)[0] for trusted in options])
        rows.append([title, *(f"{score:.1f}" for score in np.mean(scores, 0))])
    return format_table(["from round 8", "not trusted", "the pasted line", "trusted without a norm"], rows)


PARTS = {"accuracy": format_accuracy, "verdicts": format_verdicts, "trust": format_trust}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=3, help="the number of seeds")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    options = parser.parse_args()
    gc.freeze()  # Flower collects garbage for each record
    with silence_flower_log():
        for part in options.parts:
            print(PARTS[part](range(options.seed, options.seed + options.count)), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
