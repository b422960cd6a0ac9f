"""Which coefficients of the model "linear" are not those of the plain fit of the pooled training rows.

The server knows the summed gradient at its last model, and the curvature there. One step of Newton's method then
estimates the pooled fit without the ridge term, and the inverse curvature gives its standard errors.

A model here is (outputs, inputs + 1): one row for each output, with its intercept last. `fit.curvature` is square, and
its row i is the change of the gradient with parameter i. It has the order of a flat model: the weights output by
output, then all intercepts. With several outputs it omits the first, which is the reference class.
"""

from ast import literal_eval
from collections.abc import Collection

import torch
from torch import Tensor

from byzflow.learning.description.schema import Description
from byzflow.learning.linear.coefficients import EARLY, MOVED, SHRUNK, UNFINISHED, compute_contrasts, name_estimates
from byzflow.learning.linear.linear_rounds import NEAR_POOLED
from byzflow.learning.linear.missing_levels import stack_by_output
from byzflow.learning.linear.robust_fit import RobustFit, read_fit
from byzflow.learning.linear_solver import CONVERGED, LinearSolver, State, compute_ridge

# It is below 1, because one step of Newton's method is an estimate.
MAX_STANDARD_ERRORS = 0.8
REMAINING_RIDGE = 0.05  # words and the intercept depend on each other, so the curvature alone has no inverse
MIN_NOISE_VARIANCE = 1e-3


def mark_lines(
    description: Description,
    with_missing: Collection[str],
    kept: Tensor,
    last: Tensor,
    solver: LinearSolver,
    state: State,
    test_loss: float | None,
) -> dict[str, str]:
    """Return the mark of each line of the coefficients that needs one.

    `kept` is the printed model and `last` that of the last round, both (outputs, inputs + 1). `state` is the solver's
    after that round.
    """
    lines = name_estimates(description, with_missing)
    if CONVERGED not in state:
        return dict.fromkeys(lines, UNFINISHED)
    fit = read_fit(state)
    is_pooled = fit is None or fit.is_pooled
    if not torch.allclose(kept, last, atol=1e-3):
        mark = EARLY
    elif is_pooled:
        mark = SHRUNK
    else:
        mark = MOVED
    if mark == EARLY and not solver.is_robust:  # with the plain mean, any other model than the pooled fit is marked
        return dict.fromkeys(lines, mark)
    if fit is None or not len(fit.curvature):  # without standard errors, only the pooled fit itself is beyond doubt
        return {} if mark == SHRUNK else dict.fromkeys(lines, mark)
    distances = _measure_distances(compute_contrasts(description, with_missing), kept, last, solver, fit, test_loss)
    return {name: mark for name, distance in zip(lines, distances, strict=True) if not distance <= MAX_STANDARD_ERRORS}


def estimate_pooled_fit(last: Tensor, state: State) -> Tensor | None:
    """Return the model in which all sites count in full, with the ridge term; None if the gradients do not show it.

    This is one step of Newton's method from the end of the search for that fit, and exact for a regression.
    """
    fit = read_fit(state)
    if fit is None or CONVERGED not in state or not len(fit.curvature):
        return None
    outputs, width = last.shape
    first = min(1, outputs - 1)
    if first and NEAR_POOLED not in state:  # from the result, one step could be far off
        return None
    near = state.get(NEAR_POOLED, {"point": fit.result, "gradient": fit.gradient})
    offset = stack_by_output(near["point"] - fit.result, outputs)
    gradient = stack_by_output(near["gradient"], outputs)[first:].flatten()
    curvature = _order_curvature(fit, outputs - first)
    # Classes have another curvature there than at the result. The gradients at both show its factor.
    path = (offset[first:] - offset[0] if first else offset).flatten()
    change = stack_by_output(near["gradient"] - fit.gradient, outputs)[first:].flatten()
    factor = float(path @ change / (path @ curvature @ path))
    step, singular = torch.linalg.solve_ex(curvature * (factor if factor > 0 else 1.0), gradient)
    pooled = last + offset
    pooled[first:] -= step.view(-1, width)
    if first:  # the ridge term centres the classes' scores, and the step has left the first class alone
        pooled += step.view(-1, width).sum(0) / outputs
    return None if singular or not pooled.isfinite().all() else pooled


def list_limited_senders(state: State) -> list[str]:
    """Return the ids, as texts, of the sites that count less in the fit. The one that counts least is first."""
    fit = read_fit(state)
    if fit is None or not len(fit.weights):
        return []
    weights = dict(zip(literal_eval(fit.senders), fit.weights.tolist(), strict=False))
    return sorted((sender for sender in weights if weights[sender] < 1), key=weights.__getitem__)


def _order_curvature(fit: RobustFit, free_outputs: int) -> Tensor:
    """Return the curvature in the order of a flattened model, with the change of the gradient in each column."""
    order = stack_by_output(torch.arange(len(fit.curvature), device="cpu"), free_outputs).flatten()
    return fit.curvature.T[order][:, order]


def _measure_distances(
    lines: Tensor, kept: Tensor, last: Tensor, solver: LinearSolver, fit: RobustFit, test_loss: float | None
) -> list[float]:
    """Return how many standard errors each line is from the pooled fit, for its worst class. NaN if that is unknown."""
    outputs, width = last.shape
    first = min(1, outputs - 1)  # the scores of the other classes are compared with that of the first
    ridge = compute_ridge(outputs, solver.sites) * len(fit.first_gradients)
    is_weight = torch.ones_like(last)
    is_weight[:, -1] = 0
    gradient = (stack_by_output(fit.gradient, outputs) - ridge * is_weight * last)[first:].flatten()
    curvature = (
        _order_curvature(fit, outputs - first) - (1 - REMAINING_RIDGE) * ridge * is_weight[first:].flatten().diag()
    )
    covariance, singular = torch.linalg.inv_ex(curvature)
    if singular:
        return [torch.nan] * len(lines)
    newton_step = covariance @ gradient
    offsets = kept - last
    if outputs > 1:
        offsets = offsets[1:] - offsets[0]
    else:
        covariance = covariance * _estimate_noise_variance(last[0] - newton_step, curvature, test_loss)
    gaps = (offsets + newton_step.view(-1, width)) @ lines.T
    blocks = covariance.view(len(gaps), width, len(gaps), width).diagonal(dim1=0, dim2=2)
    variances = torch.einsum("li,ijk,lj->kl", lines, blocks, lines)
    distances: list[float] = (gaps.abs() / variances.sqrt()).amax(0).tolist()
    return distances


def _estimate_noise_variance(model: Tensor, curvature: Tensor, test_loss: float | None) -> float:
    """Return the variance of the residuals of a regression. Its target is scaled to a variance of about 1."""
    if test_loss is not None:
        return 2 * test_loss
    explained = float(model @ curvature @ model / curvature[-1, -1])
    return max(1 - explained, MIN_NOISE_VARIANCE)
