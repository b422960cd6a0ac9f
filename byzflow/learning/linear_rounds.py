"""One round of the server of the model "linear": its step, and the facts that it keeps for the coefficients."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from byzflow.learning.description.schema import Description
from byzflow.learning.linear_solver import LinearSolver, State, compute_ridge
from byzflow.learning.missing_levels import find_missing_levels
from byzflow.learning.robust_fit import SHORT_STEP_ROUNDS, take_fit_step

MISSING_LEVELS = "missing levels"
"""The key of the state of `find_missing_levels` in the solver's state."""


def take_server_step(
    solver: LinearSolver,
    aggregate: Tensor,
    by_sender: Mapping[str, Tensor],
    state: State,
    f: int,
    round_index: int,
    description: Description | None,
) -> tuple[Tensor, State]:
    """Return the step (d,) and the next state, for the sites' finite gradients and their aggregate."""
    names = sorted(by_sender)
    senders = str(names)
    table = description if description is not None and description.columns else None
    is_fitting = solver.is_robust and round_index >= SHORT_STEP_ROUNDS
    if is_fitting:
        max_attackers = f or (len(names) - 1) // 2  # a rule without an f, such as the median, withstands a minority
        outputs = 0 if table is None else table.outputs
        is_last = round_index + 1 == solver.rounds
        step, next_state = take_fit_step(_stack(by_sender), senders, state, max_attackers, outputs, is_last)
    else:
        step, next_state = solver.compute_step(aggregate, senders, state)
    if table is not None and any(column.kind == "word" for column in table.columns):
        ridge = compute_ridge(table.outputs, solver.sites)
        before = state.get(MISSING_LEVELS, {})
        levels = find_missing_levels(table, _stack(by_sender), step.cpu().double(), senders, ridge, before)
        next_state = {**next_state, MISSING_LEVELS: levels}
    return step.to(aggregate), next_state


def _stack(by_sender: Mapping[str, Tensor]) -> Tensor:
    return torch.stack([by_sender[name].detach().cpu().double() for name in sorted(by_sender)])
