"""How a peer follows others of which f may lie: the round that the run has reached, and its model."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from byzflow.aggregation.arrays.common_numbers import compute_median_numbers, find_majority, restore_numbers
from byzflow.aggregation.participation import resolve_aggregator
from byzflow.common.arrays.numerics import is_finite
from byzflow.peers.module_state import State
from byzflow.peers.vector_aggregator import is_valid_vector


def find_run_progress(claimed_rounds: Iterable[int], f: int) -> int:
    """Return the latest round that f + 1 peers have reached, so at least one honest peer; 0 if there is none."""
    latest_first = sorted(claimed_rounds, reverse=True)
    return latest_first[f] if len(latest_first) > f else 0


def find_agreed_round(claimed_rounds: Iterable[int], f: int, own: int) -> int:
    """Return the latest round that more than f peers claim, so at least one honest peer; `own` if there is none."""
    return max((round for round, count in Counter(claimed_rounds).items() if count > f), default=own)


def compute_median_state(states: Sequence[State], own: State, f: int) -> State:
    models = [state.parameters for state in states if is_finite(state.parameters)]
    models += [own.parameters] * (2 * f + 1 - len(models))
    parameters = compute_median_model(models, own.parameters, f)
    common, has_majority = find_majority(models)
    restore_numbers(parameters, common, has_majority.numpy())
    return State(parameters, *compute_median_buffers(states, own, f))


def compute_median_buffers(states: Sequence[State], last: State, f: int) -> tuple[Tensor, Tensor]:
    """Return the two vectors of buffers. The NaN and Inf of a failed training never count, even if most peers fail."""
    claims = []
    for state in states:
        has_failed = not is_finite(state.buffers) and not is_finite(state.parameters)
        claims.append(state.buffers.where(state.buffers.isfinite(), last.buffers) if has_failed else state.buffers)
    integers = compute_median_numbers(last.integers, [state.integers for state in states], f)
    return compute_median_numbers(last.buffers, claims, f), integers


def compute_median_model(models: Iterable[Any], own: Tensor, f: int) -> Tensor:
    """Return the median of the finite models. Copies of `own` fill them up to 2f + 1, so that honest ones bound it."""
    rows = [model.to(own) for model in models if is_valid_vector(model, own)]
    rows += [own] * (2 * f + 1 - len(rows))
    median: Tensor = resolve_aggregator("median", f)(rows)
    return median


def compute_median_buffer(last: Tensor, claims: Sequence[Tensor], f: int) -> Tensor:
    """Return the median, element by element; the lower one for integers. A claim with new NaN or Inf does not count.

    The last value fills the places up to 2f + 1, so f workers cannot choose the result, however many others are late.
    """
    rows = [claim for claim in claims if (claim.isfinite() | (claim == last)).all()]
    rows += [last] * (2 * f + 1 - len(rows))
    ordered = torch.stack(rows).sort(0).values
    low, high = ordered[(len(rows) - 1) // 2], ordered[len(rows) // 2]
    return torch.where(low == high, low, low / 2 + high / 2) if last.is_floating_point() else low.clone()
