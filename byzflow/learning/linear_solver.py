"""The server's steps for the model "linear". They need no step size, and no site tells its number of rows.

Each site sends the gradient of its summed loss, with its share of the ridge term. So their mean points along the
gradient of the pooled fit, whatever the sites' sizes.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

LINEAR = "linear"
CONVERGED = "converged"
MAX_PAIRS = 30
TOLERANCE = 1e-9  # the gain that the next step promises, relative to the gain so far
MAX_OVERSHOOT = 0.5  # the slope after a step, relative to the descent before it
ROBUST_STEP, ROBUST_MOMENTUM = 0.3, 0.8
State = Mapping[str, Any]


@dataclass(frozen=True)
class LinearSolver:
    """Turns aggregated gradients into steps, which the nodes subtract from their model.

    With the plain mean it is L-BFGS, which converges to the pooled fit. An attacker could fake the curvature that
    L-BFGS relies on. So with `is_robust` it takes short steps with momentum, divided by the norm of all gradients.
    `byzflow.learning.linear.robust_fit` has the rounds after these steps.
    """

    is_robust: bool
    sites: int = 1
    """The number of sites that share the ridge term."""
    rounds: int | None = None
    """The most rounds of the run."""
    prefers_fit: bool = True
    """Whether the model's file takes a settled fit, also if an earlier round tested better."""
    probes_plain_fit: bool = True
    """Whether further rounds measure the curvature at the fit of the plain mean, to mark its coefficients."""

    def compute_step(self, gradient: Tensor, senders: str, state: State) -> tuple[Tensor, State]:
        """Return the step (d,) and the next state. Other `senders` than before have another optimum."""
        exact = gradient.detach().cpu().double()
        if self.is_robust:
            step, state = _take_short_step(exact, state)
        else:
            step, state = take_quasi_newton_step(exact, state if state.get("senders") == senders else {})
        return step.to(gradient), {**state, "senders": senders}


def compute_ridge(outputs: int, sites: int) -> float:
    """Return the factor of one site's share of the ridge term. Each of two outputs holds half of a coefficient."""
    return (2 if outputs == 2 else 1) / sites


def _take_short_step(gradient: Tensor, state: State) -> tuple[Tensor, State]:
    squares = state.get("squares", 0.0) + float(gradient @ gradient)
    momentum = ROBUST_MOMENTUM * state.get("momentum", 0.0) + gradient
    return ROBUST_STEP / (squares**0.5 or 1.0) * momentum, {"squares": squares, "momentum": momentum}


def take_quasi_newton_step(gradient: Tensor, state: State, max_norm: float = math.inf) -> tuple[Tensor, State]:
    """Return a step of L-BFGS. The loss is convex, so slopes alone show that a move was too long."""
    if CONVERGED in state or not gradient.any():
        return torch.zeros_like(gradient), {CONVERGED: True}
    if not state:
        step, pairs = gradient / gradient.norm(), gradient.new_empty(0, 2, len(gradient))
        return step, {"gradient": gradient, "move": -step, "pairs": pairs, "gain": 0.0}
    move, pairs = state["move"], state["pairs"]
    slope_before, slope = float(state["gradient"] @ move), float(gradient @ move)
    if slope > slope_before:
        pairs = torch.cat([pairs[1 - MAX_PAIRS :], torch.stack([move, gradient - state["gradient"]])[None]])
    if slope > -MAX_OVERSHOOT * slope_before > 0:
        share = min(max(slope_before / (slope_before - slope), 0.1), 0.5)
        return (1 - share) * move, {**state, "move": share * move, "pairs": pairs}
    gain = state["gain"] - (slope_before + slope) / 2
    step = _divide_by_curvature(gradient, pairs)
    if float(gradient @ step) <= TOLERANCE * gain:
        return step, {CONVERGED: True}
    if step.norm() > max_norm:
        step = step * (max_norm / step.norm())
    return step, {"gradient": gradient, "move": -step, "pairs": pairs, "gain": gain}


def _divide_by_curvature(gradient: Tensor, pairs: Tensor) -> Tensor:
    """Return the estimated inverse Hessian times the gradient, by the two loops of L-BFGS."""
    if not len(pairs):
        unit: Tensor = gradient / gradient.norm()
        return unit
    step, factors = gradient.clone(), []
    for move, change in pairs.flip(0):
        factors.append(move @ step / (move @ change))
        step -= factors[-1] * change
    move, change = pairs[-1]
    step *= move @ change / (change @ change)
    for (move, change), factor in zip(pairs, reversed(factors), strict=True):
        step += (factor - change @ step / (move @ change)) * move
    return step
