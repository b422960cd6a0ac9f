"""Small models by name, for configurations. Equal seeds give equal weights."""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import nn

from byzflow.errors import ModelError, SpecError, suggest_names
from byzflow.layout import create_on_cpu
from byzflow.learning.linear_solver import LINEAR
from byzflow.learning.randomness import seed_global_rngs


def make_model(name: str, shape: tuple[int, ...], classes: int, seed: int = 0) -> nn.Sequential:
    """Return a model from samples of this shape to (batch, classes) scores: "softmax", "mlp" or "cnn".

    The initial weights depend on the seed alone. Raises SpecError for an unknown name, and ModelError for a bad shape.
    """
    if name not in MODELS:
        raise SpecError(f"unknown model {name!r}; {suggest_names(name, MODELS)}")
    if classes < 1 or not shape or min(shape) < 1:
        raise ModelError(f"model {name} needs samples of a shape and one class at least, got {shape} and {classes}")
    with seed_global_rngs(seed):
        module = create_on_cpu(MODELS[name])(shape, classes)  # a GPU draws other numbers
    return module.to(torch.get_default_device())


def softmax(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return one linear layer that starts at zero. With cross entropy the problem is convex."""
    linear = nn.Linear(math.prod(shape), classes)
    nn.init.zeros_(linear.weight)
    nn.init.zeros_(linear.bias)
    return nn.Sequential(nn.Flatten(), linear)


def mlp(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return a network with one hidden layer of 64 units and ReLU."""
    return nn.Sequential(nn.Flatten(), nn.Linear(math.prod(shape), 64), nn.ReLU(), nn.Linear(64, classes))


def cnn(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return two convolutions with max pooling and a linear layer. The shape is (channels, h, w) with h, w >= 4."""
    if len(shape) != 3 or min(shape[1:]) < 4:
        raise ModelError(f"model cnn needs images (channels, height, width) of 4 x 4 or more, got {shape}")
    channels, height, width = shape
    return nn.Sequential(
        nn.Conv2d(channels, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(32 * (height // 4) * (width // 4), classes),
    )  # fmt: skip


MODELS: dict[str, Callable[[tuple[int, ...], int], nn.Sequential]] = {
    "softmax": softmax,
    "mlp": mlp,
    "cnn": cnn,
    LINEAR: softmax,  # a configuration trains it in another way
}
