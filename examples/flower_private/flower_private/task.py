"""Data, model and private training on scikit-learn's handwritten digits."""

import math
import os
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, fields
from functools import cache
from typing import Any

import numpy as np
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


def draw_uniform(count: int) -> Tensor:
    """Return numbers between 0 and 1 from the system's generator. That of torch keeps only 32 bits of a seed."""
    words = np.frombuffer(os.urandom(8 * count), np.uint64)
    return torch.from_numpy(((words >> 12) + 0.5) / 2**52)


class SystemNoiseOptimizer(DPOptimizer):
    """The optimizer of Opacus, with noise from the system's generator."""

    def add_noise(self) -> None:
        """Set each gradient to the sum of the clipped ones plus Gaussian noise."""
        for parameter in self.params:
            total = parameter.summed_grad
            normals = torch.special.ndtri(draw_uniform(4 * total.numel())).view(4, *total.shape)
            noise = normals.sum(0) / 2  # a sum hides the gaps between floats, as in the secure_mode of Opacus
            noisy = total.cpu().double() + self.noise_multiplier * self.max_grad_norm * noise
            parameter.grad = noisy.to(total).view_as(parameter)


def train(model: nn.Module, samples: Samples, training: Training) -> None:
    """Train the model in place with DP-SGD."""
    x, y = samples
    private_model = GradSampleModule(model)
    optimizer = SystemNoiseOptimizer(
        torch.optim.SGD(model.parameters(), training.learning_rate),
        noise_multiplier=training.noise_multiplier,
        max_grad_norm=training.max_grad_norm,
        expected_batch_size=training.batch_size,
    )
    for _ in range(training.local_steps):
        batch = draw_uniform(len(y)) < training.sample_rate  # as the accountant assumes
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
