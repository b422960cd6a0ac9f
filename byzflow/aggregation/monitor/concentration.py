"""Warn if one update spends its length on few coordinates, in a run whose aggregator only compares whole updates.

Under Adam, an honest update changes all weights about equally, so its norm grows with the root of the model's size.
An attacker can spend that norm on the few weights that decide the answers. No aggregator depends on the result.

The measures are the sums of x^2 and x^4, from which `clamped_mean` takes its fences. A sample of the coordinates
would miss the few large ones, so whole updates are read, but only in some rounds.
"""

import math
from collections.abc import Callable, Sequence

import numpy as np
import torch

from byzflow.engine.clamping import measure_rows
from byzflow.errors import sanitize_line
from byzflow.gram import Floats, Gram
from byzflow.operators import Operator
from byzflow.rows import AnyRows

# The cost of inner products grows with the square of the rows that are read together.
GROUP_ROWS = 8
MIN_USUAL_SUPPORT = 3_000  # coordinates; with fewer, the norm limits attackers
# Honest sites with non-IID data reach 4.
MIN_SUPPORT_RATIO = 20.0
# A site that changes a few rows of an embedding by the usual amount is no danger.
MIN_MAGNITUDE_RATIO = 3.0


def describe_concentration(operator: Operator, senders: Sequence[object], view_rows: Callable[[], AnyRows]) -> str:
    """Return the warning for a round, or "". `view_rows` returns the finite update of each sender."""
    if not _weighs_whole_updates(operator):
        return ""
    rows = view_rows()
    if rows.layout.d < MIN_USUAL_SUPPORT:
        return ""
    supports, magnitudes = _measure_concentration(rows)
    usual_support = np.median(supports)
    is_narrow = MIN_SUPPORT_RATIO * supports < usual_support
    is_large = magnitudes > MIN_MAGNITUDE_RATIO * np.median(magnitudes)
    if usual_support < MIN_USUAL_SUPPORT or not (is_narrow & is_large).any():
        return ""
    row = int(np.where(is_narrow & is_large, magnitudes, 0).argmax())
    return (
        f"the update of node {sanitize_line(str(senders[row]))} is concentrated on about "
        f"{math.ceil(supports[row]):,} parameters, a typical one on {usual_support:,.0f}. Such an update can "
        f'control the model under {operator}: use the aggregator "auto"'
    )


def _weighs_whole_updates(operator: Operator) -> bool:
    """Return whether a robust aggregator gives one weight to a whole update, or to a whole layer of it."""
    last = operator.parts[-1]
    if getattr(last, "by_leaf", False) and isinstance(rule := getattr(last, "rule", None), Operator):
        return _weighs_whole_updates(rule)
    return last.kind == "span"


def _measure_concentration(rows: AnyRows) -> tuple[Floats, Floats]:
    """Return the support and the magnitude of each row, (n,). A row of k values ±m and zeros has k and m."""
    squares, fourths = [], []
    for start in range(0, rows.n, GROUP_ROWS):
        group = rows.take(range(start, min(start + GROUP_ROWS, rows.n)))
        measures = measure_rows(group)
        squares.append(Gram(measures.inner, group.n).squared_norms)
        fourths.append(measures.powers[:, 1])
    square_sums, fourth_sums = torch.cat(squares).numpy(), torch.cat(fourths).numpy()
    with np.errstate(all="ignore"):
        squared_magnitudes = fourth_sums / square_sums
        supports = square_sums / squared_magnitudes
        magnitudes = np.sqrt(squared_magnitudes)
    is_measured = np.isfinite(supports) & np.isfinite(magnitudes)  # not a row of zeros, or one that overflows
    return np.where(is_measured, supports, 0), np.where(is_measured, magnitudes, 0)
