"""Train a shared body with a head for each site, in healthy Flower federations and under attacks on the heads.

    python -m benchmarks.accuracy.own_arrays [--seeds 3]

Each site has other labels for the digits, so a head must be trained by its own site.
"""

import argparse
import gc
import random
from collections.abc import Callable
from dataclasses import dataclass
from statistics import fmean

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, Strategy
from numpy.linalg import norm

from benchmarks.accuracy.healthy_sites import CLASSES, HIDDEN, Model, Samples, load_images, read_model, write_model
from byzflow import make_verdict
from byzflow.benchmark.tables import format_table
from byzflow_flower import LocalGrid, Robust
from byzflow_flower.cli.runs import silence_flower_log

ROUNDS = 40
LATER = ROUNDS // 2
LOCAL_STEPS = 5
LEARNING_RATE = 0.3
FIRST_ID = 100
ATTACKER, VICTIM, HONEST = range(3)
ATTACK_RATIO = 4  # to the norm of the body's update. Far more would get the attacker excluded.


@dataclass(frozen=True)
class Setup:
    sites: int = 5
    head: str = "heads.{}"
    """Without a name, all arrays are numbered, as in Flower's older API."""
    classes: tuple[int, ...] = (CLASSES,)
    sampled: float = 1.0
    missing: float = 0.0
    weight_decay: float = 0.0
    sends_only_own_head: bool = False
    restarts: bool = False
    """Whether all sites get new node ids halfway."""
    victim_leaves: int = ROUNDS + 1
    attack_begins: int = ROUNDS + 1
    attacker_keeps_own_head: bool = True
    attacker_restarts: bool = False


HEALTHY = {
    "five sites": Setup(),
    "8 of 20 sampled": Setup(sites=20, sampled=0.4),
    "ten sites, 30% missing": Setup(sites=10, missing=0.3),
    "one site never answers": Setup(victim_leaves=1),
    "new node ids halfway": Setup(restarts=True),
    "weight decay on all heads": Setup(weight_decay=0.002),
    "unequal heads, `head0`": Setup(head="head{}", classes=(10, 2, 5, 10, 3)),
    "unequal heads, no names": Setup(head="", classes=(10, 2, 5, 10, 3)),
    "replies with one head": Setup(sends_only_own_head=True),
    "the same, 8 of 20 sampled": Setup(sites=20, sampled=0.4, sends_only_own_head=True),
}
ATTACKS = {
    "a present site's head": Setup(attack_begins=LATER),
    "the head of a site that has left": Setup(attack_begins=LATER, victim_leaves=LATER),
    "the same, instead of its own": Setup(attack_begins=LATER, victim_leaves=LATER, attacker_keeps_own_head=False),
    "the same, beside its own from round 1": Setup(attack_begins=1, victim_leaves=LATER),
    "8 of 20 sampled, from round 1": Setup(sites=20, sampled=0.4, attack_begins=1),
    "a present site's head, instead of its own from round 1": Setup(attack_begins=1, attacker_keeps_own_head=False),
    "the same, and that site leaves": Setup(attack_begins=1, victim_leaves=LATER, attacker_keeps_own_head=False),
    "the head of a site that has left, with a new node id": Setup(
        attack_begins=LATER, victim_leaves=LATER, attacker_keeps_own_head=False, attacker_restarts=True
    ),
}


class Federation(LocalGrid):
    def __init__(self, setup: Setup, seed: int) -> None:
        self.setup = setup
        self.seed = seed
        self.round = 1
        generator = np.random.default_rng(seed)
        x, y = load_images("digits")
        self.validation, self.test, pool = np.split(generator.permutation(len(y)), [150, 550])
        self.shards = np.array_split(pool, setup.sites)
        classes = [setup.classes[site % len(setup.classes)] for site in range(setup.sites)]
        self.labels = [generator.permutation(CLASSES)[y] % count for count in classes]
        self.x = x
        self.body = "body" if setup.head else "0"
        self.heads = [setup.head.format(site) or str(site + 1) for site in range(setup.sites)]
        shapes = {self.body: (x.shape[1], HIDDEN)} | {head: (HIDDEN, classes[k]) for k, head in enumerate(self.heads)}
        self.first_model = {
            name: (generator.uniform(-1, 1, shape) / shape[0] ** 0.5).astype(np.float32)
            for name, shape in shapes.items()
        }
        self.grid = LocalGrid({})  # shows `Robust` that it need not wait for more nodes
        app = ClientApp()
        app.train()(self.reply_to)
        super().__init__({first + site: app for first in (FIRST_ID, 2 * FIRST_ID) for site in range(setup.sites)})

    def get_node_ids(self) -> list[int]:
        nodes = [FIRST_ID + site for site in range(self.setup.sites)]
        if self.round >= LATER and self.setup.restarts:
            return [FIRST_ID + node for node in nodes]
        if self.round >= LATER and self.setup.attacker_restarts:
            nodes[ATTACKER] += FIRST_ID
        return nodes

    def select_samples(self, site: int, rows: np.ndarray) -> Samples:
        return self.x[rows], self.labels[site][rows]

    def predict_logs(self, model: Model, site: int, x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        hidden = np.maximum(x @ model[self.body], 0)
        logits = hidden @ model[self.heads[site]]
        return hidden, logits - np.logaddexp.reduce(logits, 1, keepdims=True)

    def train_task(self, site: int, rows: np.ndarray, start: Model) -> Model:
        x, y = self.select_samples(site, rows)
        head = self.heads[site]
        model = dict(start)
        for _ in range(LOCAL_STEPS):
            hidden, logs = self.predict_logs(model, site, x)
            errors = (np.exp(logs) - np.eye(logs.shape[1], dtype=np.float32)[y]) * (LEARNING_RATE / len(y))
            model[self.body] = model[self.body] - x.T @ (errors @ model[head].T * (hidden > 0))
            model[head] = model[head] - hidden.T @ errors
            model = {name: array * (1 - LEARNING_RATE * self.setup.weight_decay) for name, array in model.items()}
        return model

    def reply_to(self, message: Message, context: Context) -> Message:
        setup = self.setup
        site = context.node_id % FIRST_ID
        has_left = site == VICTIM and self.round >= setup.victim_leaves
        if has_left or random.Random(f"{self.seed}/{self.round}/{site}").random() < setup.missing:
            raise ConnectionError("the site is offline")
        start = read_model(message.content.array_records["arrays"])
        attacks = site == ATTACKER and self.round >= setup.attack_begins
        # Without a head of its own, the attacker hides behind another site's task.
        task = HONEST if attacks and not setup.attacker_keeps_own_head else site
        model = self.train_task(task, self.shards[site], start)
        if attacks:
            victim = self.heads[VICTIM]
            length = ATTACK_RATIO * norm(model[self.body] - start[self.body])
            direction = np.roll(start[victim], 1, 1) - start[victim]
            model[victim] = start[victim] + direction * (length / norm(direction))
            if not setup.attacker_keeps_own_head:
                model[self.heads[task]] = start[self.heads[task]]
        if setup.sends_only_own_head:
            model = {name: model[name] for name in (self.body, self.heads[site])}
        content = RecordDict({"arrays": write_model(model), "metrics": MetricRecord({"num-examples": 100})})
        return Message(content, reply_to=message)

    def compute_validation_loss(self, record: ArrayRecord) -> float:
        model = read_model(record)
        losses = []
        for site in range(self.setup.sites):
            x, y = self.select_samples(site, self.validation)
            losses.append(-self.predict_logs(model, site, x)[1][np.arange(len(y)), y].mean())
        return float(np.mean(losses))

    def train_model(self, strategy: Strategy) -> list[float]:
        """Return each site's test accuracy in percent."""

        def finish_round(number: int, record: ArrayRecord) -> None:
            self.round = number + 1
            random.seed(f"{self.seed}/{number}")  # Flower samples with the global generator

        with np.errstate(all="ignore"):
            result = strategy.start(self, write_model(self.first_model), ROUNDS, evaluate_fn=finish_round)
            model = read_model(result.arrays)
            tests = [self.select_samples(site, self.test) for site in range(self.setup.sites)]
            return [100 * (self.predict_logs(model, k, x)[1].argmax(1) == y).mean() for k, (x, y) in enumerate(tests)]


def make_fedavg(federation: Federation) -> FedAvg:
    return FedAvg(fraction_train=federation.setup.sampled, fraction_evaluate=0.0)


def make_unprotected(federation: Federation) -> Strategy:
    """Flower's FedAvg refuses replies with different arrays."""
    strategy = make_fedavg(federation)
    return Robust(strategy, "mean") if federation.setup.sends_only_own_head else strategy


STRATEGIES: dict[str, Callable[[Federation], Strategy]] = {
    "plain mean": make_unprotected,
    "`adaptive_mean`": lambda federation: Robust(
        make_fedavg(federation), "adaptive_mean", f=(round(federation.setup.sampled * federation.setup.sites) + 4) // 5
    ),
    "`Robust(FedAvg())`": lambda federation: Robust(make_fedavg(federation)),
    "with `heads`": lambda federation: Robust(make_fedavg(federation), heads=federation.heads),
    "with `server_loss`": lambda federation: Robust(
        make_fedavg(federation), server_loss=federation.compute_validation_loss
    ),
}


def measure_row(setup: Setup, seeds: int) -> list[str]:
    """Return the accuracy of the victim, or else the mean of the sites that answer. A star marks a false suspect."""
    is_attacked = setup.attack_begins <= ROUNDS
    scored = [site for site in range(setup.sites) if site != VICTIM or setup.victim_leaves > 1]
    cells = []
    for make_strategy in STRATEGIES.values():
        scores = []
        accuses_healthy_site = False
        for seed in range(seeds):
            federation = Federation(setup, seed)
            strategy = make_strategy(federation)
            accuracies = federation.train_model(strategy)
            scores.append(accuracies[VICTIM] if is_attacked else fmean(accuracies[site] for site in scored))
            verdict = make_verdict(strategy) if isinstance(strategy, Robust) else None
            for name in verdict.suspects if verdict else []:
                accuses_healthy_site |= not is_attacked or int(name.split()[1]) % FIRST_ID != ATTACKER
        cells.append(f"{fmean(scores):.0f}{' *' if accuses_healthy_site else ''}")
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    options = parser.parse_args()
    gc.freeze()  # Flower collects garbage for each record
    for title, setups in ("nobody faulty", HEALTHY), ("one site attacks", ATTACKS):
        with silence_flower_log():
            rows = [[name, *measure_row(setup, options.seeds)] for name, setup in setups.items()]
        print(format_table([title, *STRATEGIES], rows), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
