"""Data, model and private training on scikit-learn's handwritten digits."""

from __future__ import annotations

import math
import secrets
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, fields
from functools import cache
from typing import Any

import torch
from opacus import GradSampleModule
from opacus.optimizers import DPOptimizer
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from byzflow.learning.datasets import digits
from byzflow.learning.partitions import partition

Samples = tuple[Tensor, Tensor]


@dataclass(frozen=True)
class Training:
    """The settings of one round of DP-SGD."""

    local_steps: int
    sample_rate: float
    batch_size: int
    noise_multiplier: float
    max_grad_norm: float
    learning_rate: float

    @classmethod
    def from_run_config(cls, config: Mapping[str, Any]) -> Training:
        """Return the settings that the server chose. Raises ValueError for one that an accountant cannot count."""
        values = {field.name: config[field.name.replace("_", "-")] for field in fields(cls)}
        for name, value in values.items():
            if not 0 < value < math.inf:
                raise ValueError(f"{name.replace('_', '-')} must be a finite number > 0, got {value}")
        training = cls(**values)
        if training.sample_rate > 1 or not isinstance(training.local_steps, int):
            raise ValueError(f"sample-rate must be at most 1 and local-steps an integer, got {training}")
        return training


def make_model() -> nn.Linear:
    """Return a softmax regression that starts at zero. It has no BatchNorm, whose statistics would get no noise."""
    model = nn.Linear(64, 10)
    for parameter in model.parameters():
        nn.init.zeros_(parameter)
    return model


@cache
def load_site(site: int, sites: int) -> Samples:
    """Return the records of a site. Half of all records are dealt out evenly, and half by their label."""
    data = digits()
    indices = partition("gamma", data.train_y.numpy(), sites, seed=0, gamma=0.5)[site]
    return _scale(data.train_x[indices]), data.train_y[indices]


@cache
def load_test() -> Samples:
    """Return the server's test records, which are public."""
    data = digits()
    return _scale(data.test_x), data.test_y


def _scale(pixels: Tensor) -> Tensor:
    return (pixels - 0.3) * 2  # constants: the mean of a site's own records would reveal them


def train(model: nn.Module, samples: Samples, training: Training) -> None:
    """Train the model in place with DP-SGD."""
    x, y = samples
    generator = torch.Generator().manual_seed(secrets.randbits(63))  # a known seed would reveal the noise
    private_model = GradSampleModule(model)
    optimizer = DPOptimizer(
        torch.optim.SGD(model.parameters(), training.learning_rate),
        noise_multiplier=training.noise_multiplier,
        max_grad_norm=training.max_grad_norm,
        expected_batch_size=training.batch_size,
        generator=generator,
    )
    for _ in range(training.local_steps):
        batch = torch.rand(len(y), generator=generator) < training.sample_rate  # as the accountant assumes
        optimizer.zero_grad()
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Full backward hook")  # torch's note on the hooks of Opacus
            cross_entropy(private_model(x[batch]), y[batch]).backward()
        for gradients in optimizer.grad_samples:
            gradients.nan_to_num_(0, 0, 0)  # the server could send weights that overflow for one record alone
        optimizer.step()
    private_model.to_standard_module()


@torch.no_grad()
def accuracy(model: nn.Module, samples: Samples) -> float:
    """Return the share of correct predictions."""
    x, y = samples
    return float((model(x).argmax(1) == y).float().mean())
