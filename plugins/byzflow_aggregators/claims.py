"""Limits for sample weights, which clients only claim."""

from torch import Tensor

from byzflow.errors import ExtraError
from byzflow.operators import Operator


def check_heaviest_weights(operator: Operator, f: int, weights: Tensor) -> float:
    """Return the weight of the f heaviest rows together.

    Raises ExtraError if it is half of all weight or more, because these rows could then decide alone. This is the
    weighted form of 2f < n.
    """
    top_weight, total = float(weights.topk(f).values.sum()), float(weights.sum())
    if 2 * top_weight >= total * (1 - 1e-12):
        share = f"the {f} largest sample_weights are {top_weight / total:.0%} of all"
        raise ExtraError(f"{operator}: {share}, so {f} Byzantine rows could decide alone: cap them below 50%")
    return top_weight


def cap_at_twice_median(weights: Tensor) -> Tensor:
    """Return the weights, cut at twice the median of the positive ones. That limits an attacker's gain."""
    return weights.clamp(max=2 * float(weights[weights > 0].median()))
