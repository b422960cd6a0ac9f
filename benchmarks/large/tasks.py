"""The large federations."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from torch import nn

from benchmarks.backdoors.tasks import Arrays
from benchmarks.large import data, models


@dataclass(frozen=True)
class Task:
    """A federation. Under attack, its first f clients are malicious, and take part in each round."""

    title: str
    load_data: Callable[[], Arrays]
    make_model: Callable[[], nn.Module]
    optimizer: Literal["Adam", "AdamW", "SGD"]
    """Of the clients, which make it anew in each round. SGD has a momentum of 0.9."""
    lr: float
    clients: int = 5
    f: int = 1
    alpha: float = 0.5
    """Of the Dirichlet shares of each class: a smaller one gives more unlike clients."""
    size_spread: float = 0.0
    """The standard deviation of the logarithm of a factor on each client's size."""
    sampled: int | None = None
    """Clients in a round. The default is all."""
    steps: int | None = 4
    """Local steps of each client. None is one epoch, so a large client takes more steps."""
    batch_size: int = 32
    rounds: int = 25
    server_lr: float | None = None
    """Of FedAdam at the server. The default is to add the aggregate."""

    @property
    def n(self) -> int:
        """The number of clients in a round."""
        return self.sampled or self.clients


FOR_CHOICE = {
    "mlp": Task("MLP, Fashion", data.load_fashion, models.make_mlp, "Adam", 1e-3),
    "words": Task(
        "language model, sparse embedding", data.load_source_words, models.LanguageModel, "Adam", 3e-3, batch_size=8
    ),
    "bert": Task(
        "pretrained BERT, whole", data.load_docstring_tokens, models.SmallBert, "AdamW", 1e-3,
        alpha=2.0, steps=3, batch_size=8, rounds=20,
    ),
    "batch-norm": Task(
        "CNN with BatchNorm, Fashion", data.load_fashion, models.make_batch_norm_cnn, "SGD", 0.03,
        clients=10, f=2, steps=3, rounds=20,
    ),
    "fedadam": Task(
        "MLP, Fashion, FedAdam", data.load_fashion, models.make_deep_mlp, "SGD", 0.03,
        clients=7, alpha=0.3, steps=3, server_lr=3e-3,
    ),
    "sampled": Task(
        "MLP, Fashion, unequal clients", data.load_fashion, models.make_deep_mlp, "Adam", 5e-4,
        clients=100, f=2, alpha=0.3, size_spread=0.8, sampled=10, steps=None, rounds=20,
    ),
}  # fmt: skip
UNUSED = {
    "lora": Task(
        "pretrained MiniLM, LoRA", data.load_docstring_states, models.LowRankMiniLM, "AdamW", 2e-3,
        alpha=1.0, steps=2, batch_size=6, rounds=20,
    ),
    "cnn": Task("CNN, MNIST", data.load_mnist, models.make_cnn, "AdamW", 1e-3, clients=10, f=2, steps=2, rounds=20),
    "unequal": Task(
        "MLP, MNIST, unequal clients", data.load_mnist, models.make_mlp, "Adam", 5e-4,
        clients=50, alpha=0.3, size_spread=0.8, sampled=6, steps=None, rounds=20,
    ),
}  # fmt: skip
"""Never choose a rule or a parameter with these. They have other data than the federations above."""
TASKS = FOR_CHOICE | UNUSED


def list_seeds(name: str) -> range:
    """Return the seeds of a task."""
    return range(100, 103) if name in UNUSED else range(100, 101)
