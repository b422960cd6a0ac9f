"""Which columns of words have missing cells, as the server of the model "linear" sees it in the gradients.

Without missing cells, the inputs of a column's words sum to 1 in each row, as the input of the intercept does. Their
gradients then have the same sum, but for the ridge term. So no site needs to send anything further.
"""

import math

import torch
from torch import Tensor

from byzflow.learning.description.schema import Description
from byzflow.learning.linear_solver import State

MIN_EXCESS = 0.02  # one missing cell adds about 0.1 in the first rounds
MAX_ROUNDING = 1e-3


def find_missing_levels(
    description: Description, gradients: Tensor, step: Tensor, senders: str, ridge: float, state: State
) -> State:
    """Return the next state, for the sites' gradients (n, d) and the step (d,) that follows them.

    `ridge` is the factor of one site's ridge term. "found" has a 1 for each column of words with missing cells.
    """
    excess = _sum_words(description, stack_by_output(gradients, description.outputs))
    largest = gradients.abs().amax(1)
    found = state.get("found", excess.new_zeros(excess.shape[-1]))
    if state.get("senders") == senders:
        limits = MIN_EXCESS + MAX_ROUNDING * torch.maximum(largest, state["largest"])
        is_unexpected = (excess - state["expected"]).abs().amax(1) > limits[:, None]
        found = torch.maximum(found, is_unexpected.any(0).double())
    ridge_change = ridge * stack_by_output(step, description.outputs)
    ridge_change[:, -1] = 0  # the intercepts have no ridge term
    expected = excess - _sum_words(description, ridge_change)
    return {"found": found, "senders": senders, "expected": expected, "largest": largest}


def name_missing_levels(description: Description, state: State) -> set[str]:
    """Return the columns that `find_missing_levels` has found."""
    if "found" not in state:
        return set()
    names = [column.name for column in description.columns if column.kind == "word"]
    return {name for name, is_found in zip(names, state["found"].tolist(), strict=True) if is_found}


def stack_by_output(vectors: Tensor, outputs: int) -> Tensor:
    """Return flat models (..., d) as (..., outputs, inputs + 1), with the intercept at the end of each row."""
    weights = torch.unflatten(vectors[..., :-outputs], -1, (outputs, -1))
    return torch.cat([weights, vectors[..., -outputs:, None]], dim=-1)


def _sum_words(description: Description, vectors: Tensor) -> Tensor:
    """Return (..., columns of words) for (..., inputs + 1). An encoded row gives -1 for a missing cell, else 0."""
    sums, start = [], 0
    for column in description.columns:
        if column.kind == "word":
            shares = column.shares or (0.0,) * column.width
            deviations = vectors.new_tensor([math.sqrt(share * (1 - share)) or 1.0 for share in shares])
            sums.append(vectors[..., start : start + column.width] @ deviations + (sum(shares) - 1) * vectors[..., -1])
        start += column.width
    return torch.stack(sums, dim=-1)
