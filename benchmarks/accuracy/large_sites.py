"""The tasks of `benchmarks.accuracy.verdicts` in which several large sites take many more steps than the others."""

import gc
import math
from collections.abc import Callable

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from scipy.special import softmax

import byzflow
from byzflow_flower import LocalGrid, Robust

TASKS = 36  # for each seed
BATCH = 32
FAULTS = "has wrong targets", "reverses its updates"
Gradient = Callable[[np.ndarray, np.ndarray, bool], np.ndarray]
"""A function of the model, the rows of a batch, and whether their targets are wrong."""


def make_regression(homes: np.ndarray, random: np.random.Generator) -> tuple[np.ndarray, Gradient]:
    inputs = random.choice([8, 20, 50])
    x = np.column_stack([random.normal(size=(len(homes), inputs)), np.ones(len(homes))])
    y = x @ np.append(random.normal(size=inputs), random.choice([0, 10])) + random.normal(size=len(x))

    def compute_gradient(model: np.ndarray, rows: np.ndarray, is_wrong: bool) -> np.ndarray:
        targets = -y[rows] if is_wrong else y[rows]
        return x[rows].T @ (x[rows] @ model - targets) / len(rows)

    return np.zeros(inputs + 1), compute_gradient


def make_classifier(homes: np.ndarray, random: np.random.Generator) -> tuple[np.ndarray, Gradient]:
    """Return a network with one hidden layer, for six classes whose shares differ between the sites."""
    shares = random.dirichlet(np.full(6, random.choice([1, 10])), homes.max() + 1)
    labels = random.multinomial(1, shares[homes])
    x = labels @ random.normal(0, 0.6, (6, 20)) + random.normal(size=(len(homes), 20))

    def compute_gradient(model: np.ndarray, rows: np.ndarray, is_wrong: bool) -> np.ndarray:
        hidden, head = np.split(model, [20])
        features = np.maximum(x[rows] @ hidden, 0)
        errors = softmax(features @ head.T, 1) - np.roll(labels[rows], int(is_wrong), 1)
        return np.vstack([x[rows].T @ (errors @ head * (features > 0)), errors.T @ features]) / len(rows)

    return random.normal(0, 0.2, (26, 16)), compute_gradient


def make_recommender(homes: np.ndarray, random: np.random.Generator) -> tuple[np.ndarray, Gradient]:
    """Return a matrix factorization with weight decay, for 40 items. Each user rates 30 times, mostly at one site."""
    items = random.integers(40, size=len(homes))
    users = 40 + np.arange(len(homes)) // 30
    offsets = random.normal(0, 0.5, users.max() + 1)
    stars = random.normal(3.5 + offsets[users] + offsets[items], 0.7)

    def compute_gradient(model: np.ndarray, rows: np.ndarray, is_wrong: bool) -> np.ndarray:
        targets = -stars[rows] if is_wrong else stars[rows]
        errors = ((model[users[rows]] * model[items[rows]]).sum(1) - targets)[:, None] / len(rows)
        gradient = 1e-5 * model
        np.add.at(gradient, users[rows], errors * model[items[rows]])
        np.add.at(gradient, items[rows], errors * model[users[rows]])
        return gradient

    return random.normal(0.1, 0.1, (len(offsets), 4)), compute_gradient


def list_suspects(seed: int, index: int, faulty: int | None = None, fault: str = "") -> list[int]:
    """Train 5 to 12 sites in Flower. Site 0 is small. Site 1 and some others have 4 to 50 times its examples."""
    random = np.random.default_rng([seed, index])
    sites = int(random.integers(5, 13))
    sizes = random.uniform(30, 60, sites)
    sizes[1 : 1 + random.integers(2, (sites + 1) // 2)] *= math.exp(random.uniform(math.log(4), math.log(50)))
    homes = np.repeat(np.arange(sites), sizes.astype(int))
    make_task = (make_regression, make_classifier, make_recommender)[index % 3]
    start, compute_gradient = make_task(homes, random)
    uses_adam = make_task is make_recommender or random.random() < 0.3
    lr = random.choice([0.01, 0.03])
    app = ClientApp()

    @app.train()
    def train(message: Message, context: Context) -> Message:
        site = context.node_config["partition-id"]
        own_fault = fault if site == faulty else ""
        order = np.random.default_rng([site, message.content["config"]["server-round"]])
        rows = order.permutation(np.flatnonzero(homes == site))
        (sent,) = message.content["arrays"].to_numpy_ndarrays()
        model = sent
        mean = square = 0.0
        for step, batch in enumerate(np.array_split(rows, math.ceil(len(rows) / BATCH)), 1):
            gradient = compute_gradient(model, batch, own_fault == FAULTS[0])
            if uses_adam:
                mean = 0.9 * mean + 0.1 * gradient
                square = 0.999 * square + 0.001 * gradient**2
                gradient = mean / (1 - 0.9**step) / (np.sqrt(square / (1 - 0.999**step)) + 1e-8)
            model = model - lr * gradient
        if own_fault == FAULTS[1]:
            model = 2 * sent - model
        content = {"arrays": ArrayRecord([model]), "metrics": MetricRecord({"num-examples": len(rows)})}
        return Message(RecordDict(content), reply_to=message)

    strategy = Robust(FedAvg(fraction_evaluate=0.0), sizes="latest" if index % 2 else None)
    strategy.start(LocalGrid(dict.fromkeys(range(sites), app)), ArrayRecord([start]), int(random.choice([10, 20])))
    return [int(name.removeprefix("node ")) for name in byzflow.make_verdict(strategy).suspects]


def print_large_sites(seeds: list[int]) -> None:
    gc.freeze()  # Flower collects garbage for each record
    healthy = [list_suspects(seed, index) for seed in seeds for index in range(TASKS)]
    print(f"several large sites\n  healthy: a suspect in {sum(map(bool, healthy))} of {len(healthy)} runs")
    for faulty, size in enumerate(["small", "large"]):
        runs = [list_suspects(seeds[0], index, faulty, FAULTS[index // 6 % 2]) for index in range(TASKS)]
        hits = sum(faulty in suspects for suspects in runs)
        alarms = sum(bool(set(suspects) - {faulty}) for suspects in runs)
        print(f"  a {size} site {' or '.join(FAULTS)}: {hits} hits, and an honest suspect in {alarms} of {TASKS} runs")
