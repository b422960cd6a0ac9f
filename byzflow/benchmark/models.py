"""Small models as functions of their parameters. All tensors have one axis in front, with one entry for each client."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from itertools import pairwise

import torch
from torch import Tensor, nn

from byzflow.benchmark.sites import MAX_TRAIN_SAMPLES, load_images, turn_images

Parameters = Sequence[Tensor]
BASE_WIDTH, BASE_STEPS, BASE_BATCH_SIZE = 48, 300, 64


def draw_layer(inputs: int, outputs: int, generator: torch.Generator) -> list[Tensor]:
    """Return a weight and a bias with the distribution of `nn.Linear`."""
    shapes = (inputs, outputs), (1, outputs)
    return [(2 * torch.rand(shape, generator=generator) - 1) / inputs**0.5 for shape in shapes]


@dataclass(frozen=True)
class Dense:
    """A linear model, or a multilayer perceptron (MLP) with these hidden layers."""

    hidden: tuple[int, ...] = ()

    def __str__(self) -> str:
        return "MLP" if self.hidden else "linear"

    def draw_parameters(self, inputs: int, classes: int, generator: torch.Generator) -> list[Tensor]:
        return [part for widths in pairwise([inputs, *self.hidden, classes]) for part in draw_layer(*widths, generator)]

    def compute_scores(self, parameters: Parameters, x: Tensor) -> Tensor:
        """Return the scores, (clients, samples, classes), of the samples x, (clients, samples, inputs)."""
        for index in range(0, len(parameters), 2):
            x = torch.baddbmm(parameters[index + 1], x.relu() if index else x, parameters[index])
        return x


@dataclass(frozen=True)
class Convolutional(Dense):
    """A small CNN for 14 x 14 pixels. Its convolutions are products with patches."""

    def __str__(self) -> str:
        return "CNN"

    def draw_parameters(self, inputs: int, classes: int, generator: torch.Generator) -> list[Tensor]:
        return [part for widths in ((16, 8), (32, 16), (144, classes)) for part in draw_layer(*widths, generator)]

    def compute_scores(self, parameters: Parameters, x: Tensor) -> Tensor:
        clients, samples = x.shape[:2]
        patches = x.view(-1, 14, 14).unfold(1, 4, 2).unfold(2, 4, 2)
        x = patches.view(-1, 3, 2, 3, 2, 4, 4).transpose(2, 3)  # the second layer's patches side by side
        x = torch.baddbmm(parameters[1], x.reshape(clients, -1, 16), parameters[0]).relu_()
        x = torch.baddbmm(parameters[3], x.view(clients, -1, 32), parameters[2]).relu_()
        return torch.baddbmm(parameters[5], x.view(clients, samples, 144), parameters[4])


@dataclass(frozen=True)
class LowRank(Dense):
    """A frozen MLP that has learned other samples, turned by 90 degrees. Clients train LoRA adapters and the head."""

    data: str = ""
    rank: int = 4

    def __str__(self) -> str:
        return "LoRA"

    def draw_parameters(self, inputs: int, classes: int, generator: torch.Generator) -> list[Tensor]:
        down = draw_layer(inputs, self.rank, generator)[0]
        return [down, torch.zeros(self.rank, BASE_WIDTH), *draw_layer(BASE_WIDTH, classes, generator)]

    def compute_scores(self, parameters: Parameters, x: Tensor) -> Tensor:
        down, up, head, bias = parameters
        features = torch.baddbmm(pretrain_base(self.data)(x), x @ down, up).relu_()
        return torch.baddbmm(bias, features, head)


@cache
def pretrain_base(data: str) -> nn.Module:
    """Return the frozen first layer, trained on samples that no site has."""
    x, y = (part[MAX_TRAIN_SAMPLES:] for part in load_images(data)[:2])
    x = turn_images(x, 0)
    with torch.random.fork_rng(), torch.enable_grad():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(x.shape[1], BASE_WIDTH), nn.ReLU(), nn.Linear(BASE_WIDTH, 10))
        parameters = list(model.parameters())
        for batch in torch.randint(len(y), (BASE_STEPS, BASE_BATCH_SIZE)):
            gradients = torch.autograd.grad(nn.functional.cross_entropy(model(x[batch]), y[batch]), parameters)
            for parameter, gradient in zip(parameters, gradients, strict=True):
                parameter.data -= 0.2 * gradient
    return model[0].requires_grad_(False)
