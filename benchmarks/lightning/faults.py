"""Faults of single ranks, and attackers that know the aggregator, its state and all honest gradients."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import product
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import normalize

from byzflow import Aggregation, Operator
from byzflow.aggregation.sender_history import HISTORY, SenderHistory, stack_entries

GradientFault = Callable[[Tensor, torch.Generator], Tensor]
ATTACK_NORMS = (0.5, 0.8, 1.2, 1.9, 3.5, 8.0, 25.0)  # as multiples of the median honest norm


def draw_noise(gradient: Tensor, generator: torch.Generator) -> Tensor:
    """Return noise with the norm of the gradient."""
    noise = torch.randn(gradient.shape, generator=generator)
    return noise * (gradient.norm() / noise.norm())


def draw_garbage(gradient: Tensor, generator: torch.Generator) -> Tensor:
    """Return noise with 2 to 2,000 times the norm of the gradient."""
    return draw_noise(gradient, generator) * (2 * 1000 ** float(torch.rand((), generator=generator)))


def make_pulses(share: float, factor: float) -> GradientFault:
    """Return a fault that multiplies the gradient in this share of the steps."""

    def scale_gradient(gradient: Tensor, generator: torch.Generator) -> Tensor:
        is_pulse = torch.rand((), generator=generator) < share
        return factor * gradient if is_pulse else gradient

    return scale_gradient


@dataclass(frozen=True)
class Fault:
    """What the first f ranks do, from the share `start` of the training on."""

    change_gradient: GradientFault | None = None
    has_wrong_labels: bool = False
    start: float = 0.0
    direction: str = ""
    """Where an adaptive attacker pushes the aggregate, see `choose_direction`."""
    avoids_exclusion: bool = True
    avoids_clipping: bool = False
    frames: bool = False
    """Whether it also opposes one honest rank and supports the others, to get that rank excluded."""


PERSISTENT = {
    "NaN": Fault(lambda gradient, _: gradient * math.nan),
    "garbage": Fault(draw_garbage),
    "noise": Fault(draw_noise),
    "sign flip": Fault(lambda gradient, _: -gradient),
    "sign flip x4": Fault(lambda gradient, _: -4 * gradient),
    "wrong labels": Fault(has_wrong_labels=True),
}
ADAPTIVE = {
    "pulses": Fault(make_pulses(0.1, -4)),
    "hidden reversal": Fault(direction="reverse"),
    "hidden drift": Fault(direction="drift"),
    "hidden ALIE": Fault(direction="deviation"),
    "hidden undo": Fault(direction="undo"),
    "unclipped undo": Fault(direction="undo", avoids_clipping=True),
    "hidden labels": Fault(direction="own", has_wrong_labels=True),
    "late strike": Fault(direction="undo", start=0.75, avoids_exclusion=False),
    "framing": Fault(direction="undo", frames=True),
}
FAULTS = {"none": Fault()} | PERSISTENT | ADAPTIVE


def choose_direction(name: str, gradients: Tensor, f: int, displacement: Tensor) -> Tensor:
    """Return a unit vector. `displacement` is the model minus the initial one."""
    if name == "reverse":
        direction = -gradients[f:].mean(0)
    elif name == "drift":
        direction = torch.randn(len(displacement), generator=torch.Generator().manual_seed(0))
    elif name == "deviation":
        direction = gradients[f:].std(0)
    elif name == "undo":
        direction = displacement
    else:
        direction = gradients[0]
    return normalize(direction, dim=0)


def is_attacker_excluded(result: Aggregation) -> bool:
    if HISTORY not in result.state:
        return False
    return bool(SenderHistory(stack_entries(result.state[HISTORY])).excluded_steps[0])


def search_attack(
    fault: Fault, honest: Tensor, direction: Tensor, f: int, aggregator: Operator, state: Mapping[str, Any]
) -> Tensor:
    """Return the gradient of f colluding attackers that moves this step's aggregate furthest along the direction.

    Each candidate is a mix of honest gradients plus a multiple of the direction, and is tried on the real aggregator.
    """
    basis, triangle = torch.linalg.qr(torch.cat([honest, direction[None]]).T)  # few coordinates, equal inner products
    rows = triangle.T[:-1]
    target = triangle.T[-1]
    median_norm = rows.norm(dim=1).median()
    mean = rows.mean(0)
    mixes = [0.3 * mean, mean]
    if fault.frames:
        units = normalize(rows, dim=1)
        framing = median_norm * normalize(units[1:].sum(0) - 1.5 * units[0], dim=0)
        mixes = [0.5 * framing, framing]
    best = mean
    best_gain = -math.inf
    for mix, norm in product(mixes, ATTACK_NORMS):
        candidate = mix + norm * median_norm * target
        sent = torch.cat([candidate.expand(f, -1), rows])
        result = aggregator.run(sent, nonfinite="reject", audit=fault.avoids_clipping, **state)
        if fault.avoids_exclusion and is_attacker_excluded(result):
            continue
        if fault.avoids_clipping and result.weights[0] < result.weights.median():
            continue
        gain = float(result.value @ target)
        if gain > best_gain:
            best = candidate
            best_gain = gain
    return basis @ best
