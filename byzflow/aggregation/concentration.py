"""Warn if one update spends its length on few coordinates, in a run whose aggregator only compares whole updates.

Under Adam, an honest update changes all weights about equally, so its norm grows with the root of the model's size.
An attacker can spend that norm on the few weights that decide the answers. No aggregator depends on the result.

The measures are the sums of x^2 and x^4, from which `clamped_mean` takes its fences. A sample of the coordinates
would miss the few large ones, so whole updates are read, but only in some rounds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import numpy as np
import torch

from byzflow.engine.clamping import measure_rows
from byzflow.errors import sanitize_line
from byzflow.gram import Floats, Gram
from byzflow.operators import Operator
from byzflow.rows import AnyRows

ROUNDS_BETWEEN_CHECKS = 5  # odd, so that an attack in each second round is found
GROUP_ROWS = 8  # that are read together: the cost of their inner products grows with the square
MIN_USUAL_SUPPORT = 3_000  # coordinates; with fewer, the norm limits attackers
MIN_SUPPORT_RATIO = 20.0  # of the usual support to that of a concentrated update; unlike honest sites reach 4
MIN_MAGNITUDE_RATIO = 3.0  # to the usual magnitude: a site that changes few rows of an embedding is no danger


class ConcentrationMonitor:
    """Checks the updates of each fifth round, beginning with the first, until it has warned once."""

    def __init__(self) -> None:
        self._rounds = 0
        self._has_warned = False

    def check_round(
        self, operator: Operator, f: int, senders: Sequence[object], view_rows: Callable[[], AnyRows]
    ) -> str:
        """Return the warning after this round, or "". `view_rows` returns the finite update of each sender."""
        if self._has_warned or not f or len(senders) <= 2 * f or not _weighs_whole_updates(operator):
            return ""
        self._rounds += 1
        if self._rounds % ROUNDS_BETWEEN_CHECKS != 1:
            return ""
        rows = view_rows()
        if rows.layout.d < MIN_USUAL_SUPPORT:
            return ""
        supports, magnitudes = _measure_concentration(rows)
        usual_support, usual_magnitude = np.median(supports), np.median(magnitudes)
        is_narrow = MIN_SUPPORT_RATIO * supports < usual_support
        is_large = magnitudes > MIN_MAGNITUDE_RATIO * usual_magnitude
        if usual_support < MIN_USUAL_SUPPORT or not (is_narrow & is_large).any():
            return ""
        self._has_warned = True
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
