"""Hits and false suspects of the verdict when sites train a head on embeddings, with validation data and without f.

python -m benchmarks.accuracy.misnumbered_classes SEED [SEED ...]

Each seed draws 20 tasks. In each case, the first site or the server's validation data differ from the rest.
"""

import logging
import sys
from typing import NamedTuple

import numpy as np
from scipy.special import log_softmax, softmax

import byzflow

TASKS = 20  # for each seed
MISNUMBERED = "one site numbers its classes in another order"
HEALTHY = "healthy"
OTHER_INPUTS = "healthy, and one site has other inputs"
SKEWED_VALIDATION = "healthy, with validation data in one site's class shares"
CASES = MISNUMBERED, HEALTHY, OTHER_INPUTS, SKEWED_VALIDATION
FEATURES = 64
BATCH_SIZE = 16
Samples = tuple[np.ndarray, np.ndarray]


class Outcome(NamedTuple):
    suspects: list[str]
    unused_share: float
    """Of the rounds, for the first site."""


def train_head(head: np.ndarray, samples: Samples, lr: float, uses_adam: bool) -> np.ndarray:
    """Return the update of one epoch."""
    local = head.copy()
    mean = squares = np.zeros_like(head)
    for step, start in enumerate(range(0, len(samples[1]), BATCH_SIZE), 1):
        x, y = (part[start : start + BATCH_SIZE] for part in samples)
        gradient = x.T @ (softmax(x @ local, 1) - np.eye(head.shape[1])[y]) / len(y)
        if uses_adam:
            mean = 0.9 * mean + 0.1 * gradient
            squares = 0.999 * squares + 0.001 * gradient**2
            gradient = mean / (1 - 0.9**step) / (np.sqrt(squares / (1 - 0.999**step)) + 1e-8)
        local -= lr * gradient
    return local - head


def run_task(seed: int, index: int, case: str) -> Outcome:
    random = np.random.default_rng([seed, index])
    num_sites = int(random.integers(5, 9))
    classes = int(random.integers(3, 9))
    centres = random.normal(size=(classes, FEATURES)) + random.normal(size=FEATURES)
    noise = random.uniform(1.5, 3.5)
    shares = random.dirichlet([random.choice([0.5, 2.0, 10.0])] * classes, num_sites)
    uses_adam = bool(index % 2)
    lr = random.choice([0.3, 1, 3]) * (0.005 if uses_adam else 0.15)
    rounds = int(random.choice([15, 25]))

    def draw_samples(count: int, class_shares: np.ndarray) -> Samples:
        y = random.choice(classes, count, p=class_shares)
        x = (centres[y] + noise * random.normal(size=(count, FEATURES))) / 8
        return np.c_[x, np.ones(count)], y

    sites = [draw_samples(128, site_shares) for site_shares in shares]
    validation_shares = shares[-1] if case == SKEWED_VALIDATION else np.full(classes, 1 / classes)
    held_x, held_y = draw_samples(200, validation_shares)
    x, y = sites[0]
    if case == MISNUMBERED:
        labels = np.arange(classes)
        moved = random.permutation(classes)[: max(2, round(0.8 * classes))]
        labels[moved] = np.roll(moved, 1)
        sites[0] = x, labels[y]
    elif case == OTHER_INPUTS:
        sites[0] = x * np.r_[random.uniform(0.5, 1.5, FEATURES), 1] + np.r_[random.normal(size=FEATURES) / 8, 0], y
    head = np.zeros((FEATURES + 1, classes))

    def compute_loss(step: dict[str, np.ndarray]) -> float:
        return float(-log_softmax(held_x @ (head + step["head"]), 1)[np.arange(len(held_y)), held_y].mean())

    server = byzflow.RobustServer(server_loss=compute_loss)
    unused_rounds = 0
    for _ in range(rounds):
        updates = {site: {"head": train_head(head, samples, lr, uses_adam)} for site, samples in enumerate(sites)}
        result = server.aggregate(updates, start=0)
        head = head + result.value["head"]
        unused_rounds += result.weights[0] == 0
    return Outcome(byzflow.make_verdict(server).suspects, unused_rounds / rounds)


def print_rates(seeds: list[int]) -> None:
    for case in CASES:
        runs = [run_task(seed, index, case) for seed in seeds for index in range(TASKS)]
        faulty = {"node 0"} if case == MISNUMBERED else set()
        alarms = sum(not faulty.issuperset(run.suspects) for run in runs)
        print(f"{case}: an honest suspect in {alarms} of {len(runs)} runs", flush=True)
        if faulty:
            dropped = [run for run in runs if run.unused_share >= 0.8]
            for title, group in ("all runs", runs), ("runs that drop it in 80% of the rounds or more", dropped):
                print(f"  it is suspect in {sum('node 0' in run.suspects for run in group)} of {len(group)} {title}")


if __name__ == "__main__":
    if len(sys.argv) < 2 or not "".join(sys.argv[1:]).isdecimal():
        sys.exit(__doc__)
    logging.disable(logging.WARNING)
    print_rates(list(map(int, sys.argv[1:])))
