"""One round of the server of the model "linear": its step, and the facts that it keeps for the coefficients."""

from collections.abc import Mapping

import torch
from torch import Tensor

from byzflow.learning.description.schema import Description
from byzflow.learning.linear.missing_levels import find_missing_levels
from byzflow.learning.linear.robust_fit import (
    FIT,
    SEARCH,
    SHORT_STEP_ROUNDS,
    Shape,
    read_fit,
    start_plain_probes,
    take_fit_step,
    take_probe_step,
)
from byzflow.learning.linear_solver import CONVERGED, LinearSolver, State, compute_ridge

MISSING_LEVELS = "missing levels"
"""The key of the state of `find_missing_levels` in the solver's state."""
NEAR_POOLED = "near pooled"
"""The key of the last "point" of the search for the pooled fit, accepted or not, and the summed "gradient" there."""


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
    shape = Shape(len(aggregate), 0 if table is None else table.outputs)
    is_last = round_index + 1 == solver.rounds
    if is_fitting:
        max_attackers = f or (len(names) - 1) // 2  # a rule without an f, such as the median, withstands a minority
        step, next_state = take_fit_step(_stack(by_sender), senders, state, max_attackers, shape.outputs, is_last)
    elif FIT in state and CONVERGED not in state:
        step, next_state = take_probe_step(_stack(by_sender), senders, state, shape, is_last)
    else:
        step, next_state = solver.compute_step(aggregate, senders, state)
        if CONVERGED in next_state and FIT in state:
            next_state = {**next_state, FIT: state[FIT]}
        elif CONVERGED in next_state and CONVERGED not in state and _can_probe(solver, shape, round_index):
            next_state = start_plain_probes(shape.length, senders)
    fit = read_fit(state)
    if fit is not None and (fit.phase, fit.searches, fit.senders) == (SEARCH, 1, senders):
        next_state = {**next_state, NEAR_POOLED: {"point": fit.position, "gradient": _stack(by_sender).sum(0)}}
    elif NEAR_POOLED in state:
        next_state = {**next_state, NEAR_POOLED: state[NEAR_POOLED]}
    if table is not None and any(column.kind == "word" for column in table.columns):
        ridge = compute_ridge(table.outputs, solver.sites)
        before = state.get(MISSING_LEVELS, {})
        levels = find_missing_levels(table, _stack(by_sender), step.cpu().double(), senders, ridge, before)
        next_state = {**next_state, MISSING_LEVELS: levels}
    return step.to(aggregate), next_state


def _can_probe(solver: LinearSolver, shape: Shape, round_index: int) -> bool:
    """Return whether the run has a round left for the gradient at its fit, and one for each probe."""
    if not solver.probes_plain_fit or not shape.probes:
        return False
    return solver.rounds is None or round_index + 2 + len(shape.probes) <= solver.rounds


def _stack(by_sender: Mapping[str, Tensor]) -> Tensor:
    return torch.stack([by_sender[name].detach().cpu().double() for name in sorted(by_sender)])
