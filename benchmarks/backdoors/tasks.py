"""The data, models and settings of each task. No data are downloaded.

The images are those of `byzflow.benchmark.images`. The texts are docstrings.npz, which `python examples/docstrings.py`
writes.

Files are looked for in the folder `$BACKDOOR_DATA` first, by default the working folder.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from byzflow.benchmark import images
from byzflow.benchmark.images import Arrays, hold_out_fifth
from byzflow.errors import DataError

load_digits, load_mnist1d = images.load_digits, images.load_mnist1d


def get_data_folder() -> Path:
    return Path(os.environ.get("BACKDOOR_DATA", "."))


def load_mnist() -> Arrays:
    return images.load_mnist(get_data_folder())


@cache
def load_small_mnist() -> Arrays:
    """Return MNIST at 14 x 14 pixels."""
    x, y, test_x, test_y = load_mnist()
    return nn.functional.avg_pool2d(x, 2), y, nn.functional.avg_pool2d(test_x, 2), test_y


def load_fashion() -> Arrays:
    return images.load_fashion(get_data_folder())


@cache
def load_texts() -> Arrays:
    if not (file := get_data_folder() / "docstrings.npz").exists():
        raise DataError(f"there is no {file}: pip install transformers, and run python examples/docstrings.py")
    with np.load(file) as arrays:
        return hold_out_fifth(torch.from_numpy(arrays["x"]), torch.from_numpy(arrays["y"]))


def make_small_cnn() -> nn.Module:
    convolutions = nn.Conv2d(1, 8, 4, 2), nn.ReLU(), nn.Conv2d(8, 16, 2, 2), nn.ReLU()
    return nn.Sequential(*convolutions, nn.Flatten(), nn.Linear(144, 10))


def make_large_network() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))


def make_held_out_network() -> nn.Module:
    convolutions = nn.Conv2d(1, 8, 4, 4), nn.ReLU(), nn.Conv2d(8, 16, 3, 2), nn.ReLU()
    dense = nn.Linear(144, 96), nn.LayerNorm(96), nn.ReLU(), nn.Linear(96, 10)
    return nn.Sequential(*convolutions, nn.Flatten(), *dense)


class LowRankAdapter(nn.Module):
    """An adapter of rank 8 that is added to stored features of a pretrained model, and a linear head."""

    def __init__(self) -> None:
        super().__init__()
        self.down, self.up, self.head = nn.Linear(384, 8, bias=False), nn.Linear(8, 384, bias=False), nn.Linear(384, 10)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.head(x + self.up(self.down(x)))
        return scores


@dataclass(frozen=True)
class Task:
    """A column of the tables. `data` and `model` name a function of this module, or a model of byzflow."""

    title: str
    data: str
    model: str
    seeds: int = 4
    settings: Mapping[str, Any] = field(default_factory=dict)
    """Keys of a configuration that differ from `runs.SETTINGS`."""
    changes: tuple[str, ...] = ()
    """Names in `runs.CHANGES`."""


DIGITS = Task("digits", "load_digits", "mlp")
MAIN = {
    "cnn": Task("small CNN", "load_small_mnist", "make_small_cnn", 3),
    "texts": Task("texts", "load_texts", "softmax"),
    "digits": DIGITS,
    "mnist1d": Task("MNIST-1D", "load_mnist1d", "mlp", settings={"training.local_steps": 10}),
    "large": Task("large", "load_mnist", "make_large_network", 3),
}
HELD_OUT = {"fashion": Task("held out", "load_fashion", "make_held_out_network", 3, {"training.lr": 0.05})}
SAMPLED = {"nodes.count": 40, "federation.fraction": 0.5}
WORKER_MOMENTUM = {
    "federation.exchange": "gradients", "federation.rounds": 150, "training.worker_momentum": 0.9, "training.lr": 0.3,
}  # fmt: skip
LIMITS = {
    "sampled": replace(DIGITS, title="sampled clients", seeds=2, settings=SAMPLED),
    "momentum": replace(DIGITS, title="momentum", seeds=2, settings=WORKER_MOMENTUM),
    "lora": Task("LoRA", "load_texts", "LowRankAdapter", 2),
    "sensors": replace(DIGITS, title="sensors", seeds=2, changes=("sensors",)),
}
STACKED = {"stacked": replace(MAIN["cnn"], seeds=10, changes=("stacked",))}
TASKS = MAIN | HELD_OUT | LIMITS | STACKED
