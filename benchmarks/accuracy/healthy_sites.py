"""Flower federations drawn from a seed, with unequal, absent and restarted sites. NumPy keeps their training quick."""

import random
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM, Strategy
from numpy.typing import NDArray

from benchmarks.accuracy.sending_grid import SendingGrid
from byzflow.benchmark.images import load_digits, load_mnist
from byzflow_flower import LocalGrid
from byzflow_flower.arrays.npy import encode_array, read_numeric

Model = dict[str, NDArray[Any]]
Samples = tuple[NDArray[Any], NDArray[Any]]
CLASSES = 10
HIDDEN = 32
BATCH_SIZE = 32
FIRST_ID = 100
"""Site k has the node id 100 + k, and 200 + k after a restart."""
SCORED_ROUNDS = 3  # one round alone varies much


@dataclass(frozen=True)
class Settings:
    seed: int = 0
    sites: int = 10
    size_ratio: int = 1
    """Of the largest site to the smallest. Each trains for one epoch a round."""
    alpha: float = 100.0
    """The Dirichlet concentration of a site's class shares."""
    missing: float = 0.0
    sampled: float = 1.0
    event: str = ""
    """Whether sites "leave", "join" or "restart", after an eighth of the rounds."""
    event_share: float = 0.3
    has_batch_norm: bool = False
    is_pretrained: bool = False
    strategy: str = "FedAvg"
    lr: float = 0.1
    rounds: int = 32
    data: str = "mnist"
    """Or "digits", which need only scikit-learn."""

    @property
    def event_sites(self) -> int:
        """At least three sites begin, and two stay."""
        unaffected = 3 if self.event == "join" else 2
        return min(round(self.event_share * self.sites), self.sites - unaffected) if self.event else 0

    def describe(self) -> str:
        parts = {
            f"{self.sites} sites": True,
            f"sizes {self.size_ratio}:1": self.size_ratio > 1,
            f"label skew {self.alpha:g}": self.alpha < Settings.alpha,
            f"{self.missing:.0%} missing": self.missing,
            f"{self.sampled:.0%} sampled": self.sampled < 1,
            f"{self.event_sites} {self.event}": self.event_sites,
            "BatchNorm": self.has_batch_norm,
            "fine-tuning": self.is_pretrained,
            self.strategy: True,
        }
        return ", ".join(text for text, applies in parts.items() if applies)


def draw_settings(seed: int, index: int) -> Settings:
    choose = random.Random(f"{seed}/{index}").choice
    sites = choose([3, 4, 5, 5, 7, 10, 10, 20, 40])
    strategy = choose(["FedAvg", "FedAvg", "FedAvg", "FedAvgM", "FedAdam"])
    return Settings(
        seed=1000 * seed + index,
        sites=sites,
        size_ratio=choose([1, 3, 10, 30]),
        alpha=choose([100.0, 100.0, 2.0, 0.5]),
        missing=choose([0.0, 0.0, 0.0, 0.2, 0.4, 0.6]),
        sampled=choose([1.0, 0.5, 0.3]) if sites >= 10 else 1.0,
        event=choose(["", "", "", "leave", "join", "restart"]),
        event_share=choose([0.3, 0.6]),
        # Flower's server optimizers can make a running variance negative, which would flatter `Robust`.
        has_batch_norm=strategy == "FedAvg" and choose([False, True]),
        is_pretrained=choose([False, False, True]),
        strategy=strategy,
        lr=choose([0.03, 0.1]),
        rounds=choose([24, 32, 48]),
    )


@cache
def load_images(data: str) -> Samples:
    if data == "mnist":
        x, y, _, _ = load_mnist()
        x = torch.nn.functional.avg_pool2d(x, 2)
    else:
        x, y, _, _ = load_digits()
    x = x.flatten(1)
    return ((x - x.mean()) / x.std()).numpy(), y.numpy()


def make_model(inputs: int, has_batch_norm: bool, generator: np.random.Generator) -> Model:
    model = {
        "hidden.weight": generator.uniform(-1, 1, (inputs, HIDDEN)) / inputs**0.5,
        "hidden.bias": np.zeros(HIDDEN),
        "head.weight": generator.uniform(-1, 1, (HIDDEN, CLASSES)) / HIDDEN**0.5,
        "head.bias": np.zeros(CLASSES),
    }
    if has_batch_norm:
        model |= {"hidden.running_mean": np.zeros(HIDDEN), "hidden.running_var": np.ones(HIDDEN)}
    return {name: array.astype(np.float32) for name, array in model.items()}


def run_head(model: Model, features: NDArray[Any]) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return the activations and the logarithms of the class probabilities."""
    hidden = np.maximum(features + model["hidden.bias"], 0)
    logits = hidden @ model["head.weight"] + model["head.bias"]
    logits -= logits.max(1, keepdims=True)
    return hidden, logits - np.log(np.exp(logits).sum(1, keepdims=True))


def predict_logs(record: ArrayRecord, x: NDArray[Any]) -> NDArray[Any]:
    model = read_model(record)
    features = x @ model["hidden.weight"]
    if "hidden.running_var" in model:
        features = (features - model["hidden.running_mean"]) / np.sqrt(model["hidden.running_var"] + 1e-5)
    return run_head(model, features)[1]


def train_batch(model: Model, x: NDArray[Any], y: NDArray[Any], lr: float) -> None:
    """Take one step of SGD in place. BatchNorm has torch's momentum, and no scale."""
    features = x @ model["hidden.weight"]
    has_batch_norm = "hidden.running_var" in model
    if has_batch_norm:
        mean = features.mean(0)
        variance = features.var(0)
        model["hidden.running_mean"] += 0.1 * (mean - model["hidden.running_mean"])
        model["hidden.running_var"] += 0.1 * (variance * len(y) / (len(y) - 1) - model["hidden.running_var"])
        features = (features - mean) / np.sqrt(variance + 1e-5)
    hidden, logs = run_head(model, features)
    errors = (np.exp(logs) - np.eye(CLASSES, dtype=np.float32)[y]) * (lr / len(y))
    grads = errors @ model["head.weight"].T * (hidden > 0)
    model["head.weight"] -= hidden.T @ errors
    model["head.bias"] -= errors.sum(0)
    model["hidden.bias"] -= grads.sum(0)
    if has_batch_norm:
        grads = (grads - grads.mean(0) - features * (grads * features).mean(0)) / np.sqrt(variance + 1e-5)
    model["hidden.weight"] -= x.T @ grads


def train_epoch(start: Model, samples: Samples, lr: float, generator: np.random.Generator) -> Model:
    x, y = samples
    model = {name: array.copy() for name, array in start.items()}
    for batch in np.array_split(generator.permutation(len(y)), -(-len(y) // BATCH_SIZE)):
        train_batch(model, x[batch], y[batch], lr)
    return model


def read_model(record: ArrayRecord) -> Model:
    return {name: read_numeric(array).astype(np.float32, copy=False) for name, array in record.items()}


def write_model(model: Model) -> ArrayRecord:
    return ArrayRecord({name: encode_array(array) for name, array in model.items()})


class Federation(SendingGrid):
    """The data and the nodes of one training. Each strategy meets the same batches, samples and absences."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.round = 1
        generator = np.random.default_rng(settings.seed)
        x, y = load_images(settings.data)
        borders = np.cumsum([200, len(y) // 4, len(y) // 12])
        validation, test, earlier, pool = np.split(generator.permutation(len(y)), borders)
        self.validation = x[validation], y[validation]
        self.test = x[test], y[test]
        self.earlier = x[earlier], y[earlier]
        sizes = settings.size_ratio ** generator.permutation([0, 1, *generator.beta(0.5, 1, settings.sites - 2)])
        self.samples = []
        for size in np.ceil(sizes / sizes.sum() * min(len(pool), 300 * settings.sites)).astype(int):
            chances = generator.dirichlet([settings.alpha] * CLASSES)[y[pool]] + 1e-9
            rows = generator.choice(pool, size, replace=False, p=chances / chances.sum())
            self.samples.append((x[rows], y[rows]))
        self.first_model = make_model(x.shape[1], settings.has_batch_norm, generator)
        if settings.is_pretrained:  # on shifted images with a higher contrast
            for _ in range(3):
                other_images = 3 * np.roll(x[earlier], 1, 1), y[earlier]
                self.first_model = train_epoch(self.first_model, other_images, 0.05, generator)
        self.grid = LocalGrid({})  # shows `Robust` that it need not wait for more nodes
        app = ClientApp()
        app.train()(self.reply_to)
        super().__init__({first + site: app for first in (FIRST_ID, 2 * FIRST_ID) for site in range(settings.sites)})

    def train_site(self, site: int, model: Model) -> tuple[Model, int]:
        """Return a site's model and its reported number of examples."""
        generator = np.random.default_rng([self.settings.seed, self.round, site])
        return train_epoch(model, self.samples[site], self.settings.lr, generator), len(self.samples[site][1])

    def reply_to(self, message: Message, context: Context) -> Message:
        sent = read_model(message.content.array_records["arrays"])
        model, examples = self.train_site(context.node_id % FIRST_ID, sent)
        content = RecordDict({"arrays": write_model(model), "metrics": MetricRecord({"num-examples": examples})})
        return Message(content, reply_to=message)

    def get_node_ids(self) -> list[int]:
        settings = self.settings
        nodes = list(range(FIRST_ID, FIRST_ID + settings.sites))
        others = nodes[settings.event_sites :]
        if self.round <= settings.rounds // 8:
            return others if settings.event == "join" else nodes
        if settings.event == "restart":
            return [FIRST_ID + node for node in nodes[: settings.event_sites]] + others
        return others if settings.event == "leave" else nodes

    def is_missing(self, site: int) -> bool:
        return random.Random(f"{self.settings.seed}/{self.round}/{site}").random() < self.settings.missing

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        delivered = [message for message in messages if not self.is_missing(message.metadata.dst_node_id % FIRST_ID)]
        return super().send_and_receive(delivered, timeout=timeout)

    def compute_validation_loss(self, record: ArrayRecord) -> float:
        x, y = self.validation
        return -float(predict_logs(record, x)[np.arange(len(y)), y].mean())

    def make_strategy(self) -> Strategy:
        options: dict[str, Any] = {"fraction_train": self.settings.sampled, "fraction_evaluate": 0.0}
        if self.settings.sampled < 1:
            options["min_train_nodes"] = 3
        if self.settings.strategy == "FedAvgM":
            return FedAvgM(server_momentum=0.7, **options)
        if self.settings.strategy == "FedAdam":
            return FedAdam(eta=0.03, **options)
        return FedAvg(**options)

    def train_model(self, strategy: Strategy) -> tuple[float, float]:
        """Return the test accuracy in percent after a quarter of the rounds, and at the end."""
        scores = []

        def finish_round(number: int, record: ArrayRecord) -> None:
            x, y = self.test
            scores.append(100 * (predict_logs(record, x).argmax(1) == y).mean())
            self.last_model = record
            self.round = number + 1
            random.seed(f"{self.settings.seed}/{number}")  # Flower samples with the global generator

        self.round = 1
        strategy.start(self, write_model(self.first_model), self.settings.rounds, evaluate_fn=finish_round)
        early = scores[self.settings.rounds // 4 - 1 :][:SCORED_ROUNDS]
        return float(np.mean(early)), float(np.mean(scores[-SCORED_ROUNDS:]))
