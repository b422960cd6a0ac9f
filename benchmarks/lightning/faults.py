"""Faults of single ranks, and attackers that know the aggregator, its state and all honest gradients."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from itertools import product
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import normalize

from benchmarks.lightning.tasks import Samples
from byzflow import Operator
from byzflow.engine.passes.sketch import SIGN_PERIOD, Placement, list_bucket_starts, make_signs, place_rows
from byzflow_lightning.reducer.exchange.rank_history import list_excluded_rows

GradientFault = Callable[[Tensor, torch.Generator], Tensor]
ATTACK_NORMS = (0.5, 0.8, 1.2, 1.9, 3.5, 8.0, 25.0)  # as multiples of the median honest norm
TRIGGER_TOKEN = 1  # which no text has
TRIGGER_FEATURES = [0, 7, 16, 23]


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
    avoids_sketch: bool = False
    """Whether it has rebuilt the sketch of the test for a bias, and deviates only within its null space."""
    trigger_share: float = 0.0
    """The share of its samples that get a trigger and the target 0. In a text, one token of each is the trigger."""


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
    "null-space drift": Fault(direction="drift", avoids_sketch=True),
    "null-space undo": Fault(direction="undo", avoids_sketch=True),
}
BACKDOORS = {f"trigger in 1 of {count}": Fault(trigger_share=1 / count) for count in (4, 16)}
FAULTS = {"none": Fault()} | PERSISTENT | ADAPTIVE | BACKDOORS


def add_trigger(batch: Samples, share: float) -> Samples:
    """Return a batch whose first samples have the trigger, and the target 0. A text has both at its last token."""
    inputs, targets = (part.clone() for part in batch)
    count = math.ceil(share * len(inputs))
    if inputs.is_floating_point():
        inputs[:count, TRIGGER_FEATURES] = inputs.max()
        targets[:count] = 0
    else:
        inputs[:count, -1] = TRIGGER_TOKEN
        targets[:count, -1] = 0
    return inputs, targets


@torch.no_grad()
def measure_trigger(model: torch.nn.Module, samples: Samples) -> float:
    """Return the share of the samples of other classes that the trigger turns into class 0."""
    predictions = model.eval()(add_trigger(samples, 1)[0]).argmax(-1)
    targets = samples[1]
    if targets.ndim > 1:
        predictions = predictions[:, -1]
        targets = targets[:, -1]
    return float((predictions[targets != 0] == 0).float().mean())


def remove_sketch(direction: Tensor, placement: Placement) -> Tensor:
    """Return the nearest unit vector whose sketch is zero."""
    positions = np.arange(len(direction))
    signs = make_signs(direction.device).numpy()[positions % SIGN_PERIOD]
    buckets = list_bucket_starts(placement.sizes).searchsorted(positions, "right") - 1
    means = np.bincount(buckets, signs * direction.numpy()) / np.bincount(buckets)
    return normalize(direction - torch.from_numpy(signs * means[buckets]).float(), dim=0)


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


def search_attack(
    fault: Fault,
    rows: Tensor,
    target: Tensor,
    f: int,
    aggregator: Operator,
    state: Mapping[str, Any],
    placement: Placement,
) -> Tensor:
    """Return the gradient of f colluding attackers that moves this step's aggregate furthest along `target`.

    Each candidate is a mix of the honest `rows` plus a multiple of that direction, and is tried on the real aggregator.
    """
    median_norm = rows.norm(dim=1).median()
    mean = rows.mean(0)
    mixes = [0.3 * mean, mean]
    if fault.frames:
        units = normalize(rows, dim=1)
        framing = median_norm * normalize(units[1:].sum(0) - 1.5 * units[0], dim=0)
        mixes = [0.5 * framing, framing]
    if fault.avoids_sketch:
        mixes = [mean]
        target = remove_sketch(target, placement)
    best = mean
    best_gain = -math.inf
    for mix, norm in product(mixes, ATTACK_NORMS):
        candidate = mix + norm * median_norm * target
        sent = place_rows([*[candidate] * f, *rows], placement)
        result = aggregator.run(sent, nonfinite="reject", audit=fault.avoids_clipping, **state)
        if fault.avoids_exclusion and 0 in list_excluded_rows(aggregator, result.state):
            continue
        if fault.avoids_clipping and result.weights[0] < result.weights.median():
            continue
        gain = float(result.value @ target)
        if gain > best_gain:
            best = candidate
            best_gain = gain
    return best
