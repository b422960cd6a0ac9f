"""Unequal sites beside the pooled model: `python -m benchmarks.sites.site_sizes DATA [--label COLUMN] [--sizes ...]`.

A `Federation` with the default aggregator and f = 1 trains a logistic regression. The largest site has random rows.
Each other site has its own mix of classes, drawn from a Dirichlet distribution. The second largest site may attack.
"""

import argparse
import json
import logging
from collections.abc import Sequence
from statistics import fmean

import numpy as np
from numpy.typing import NDArray
from sklearn.linear_model import LogisticRegression

from byzflow import AttackNode, Federation, LearnerNode
from byzflow.federation import Rounds
from byzflow.learning import load, make_model
from byzflow.learning.datasets import Split
from byzflow.learning.splits.data_files import load_file

ATTACKS = ("sign_flip(scale=10)", "alie(z=1.5)", "min_max", "opt_ipm")
SEEDS = (0, 1, 2)
Sites = Sequence[NDArray[np.int64]]


def draw_sites(data: Split, sizes: Sequence[int], seed: int) -> Sites:
    """Return the rows of each site, for sizes in descending order."""
    random, labels = np.random.default_rng(seed), data.train_y.numpy()
    rows = random.permutation(len(labels))
    sites, rest = [rows[: sizes[0]]], rows[sizes[0] :]
    for size in sizes[1:]:
        odds = random.dirichlet(np.ones(data.classes))[labels[rest]]
        sites.append(random.choice(rest, size, replace=False, p=odds / odds.sum()))
        rest = np.setdiff1d(rest, sites[-1])
    return sites


def pooled_accuracy(data: Split, sites: Sites) -> float:
    """Return the test accuracy of scikit-learn on the rows of all sites, in per cent."""
    rows = np.concatenate(sites)
    model = LogisticRegression(max_iter=1000).fit(data.train_x[rows].flatten(1), data.train_y[rows])
    return 100 * float(model.score(data.test_x.flatten(1), data.test_y))


def federated_accuracy(data: Split, sites: Sites, declared: bool, attack: str | None, rounds: int, lr: float) -> float:
    """Return the test accuracy after the last round, in per cent."""
    models = [make_model("softmax", data.shape, data.classes) for _ in sites]
    nodes: list[AttackNode | LearnerNode] = [
        LearnerNode(model, (data.train_x[rows], data.train_y[rows]), lr=lr, batch_size=128, seed=site)
        for site, (model, rows) in enumerate(zip(models, sites, strict=True))
    ]
    if attack is not None:
        nodes[1] = AttackNode(attack)
    sizes = dict(enumerate(map(len, sites))) if declared else None
    Federation(nodes, "star", "arc | caf", f=1, rounds=Rounds(sizes=sizes)).train(rounds)
    return 100 * float((models[0](data.test_x).argmax(1) == data.test_y).float().mean())


def main() -> None:
    """Print the mean accuracies over three seeds."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", help="a table, or 'digits'")
    parser.add_argument("--label", default="", help="the table's column with the classes")
    parser.add_argument("--sizes", type=int, nargs="+", default=[20_000, 600, 100, 40])
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--lr", type=float, default=0.3)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    data = load("digits") if options.data == "digits" else load_file(options.data, label=options.label)
    if sum(options.sizes) > len(data.train_y):
        parser.error(f"--sizes need {sum(options.sizes)} rows, and the data have {len(data.train_y)} for training")
    draws = [draw_sites(data, sorted(options.sizes, reverse=True), seed) for seed in SEEDS]
    results = {"pooled": fmean(pooled_accuracy(data, sites) for sites in draws)}
    for declared in (False, True):
        accuracies = [
            fmean(federated_accuracy(data, sites, declared, attack, options.rounds, options.lr) for sites in draws)
            for attack in (None, *ATTACKS)
        ]
        name = "declared sizes" if declared else "no sizes"
        results |= {f"{name}, no attack": accuracies[0], f"{name}, worst attack": min(accuracies[1:])}
    print(
        json.dumps(results) if options.json else "\n".join(f"{name:29} {value:.1f}" for name, value in results.items())
    )


if __name__ == "__main__":
    main()
