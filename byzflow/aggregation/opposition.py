"""Find the senders that oppose the majority, whatever the f of the aggregator.

An aggregator compares each sender with the (f + 1)-th worst, so f + 1 faulty ones hide each other. The median does not.
"""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

import numpy as np

from byzflow.aggregation.comparison import TINY, Floats
from byzflow.gram import matmul

# This keeps the time linear in n.
MAX_PARTNERS = 31
MIN_SHORTFALL = 0.15
NON_IID_AGREEMENT = 0.04
# If senders agree less, wrong labels look like other data.
MIN_TELLING_AGREEMENT = 0.15
MIN_LINE_OVERLAP = 0.25  # the mean absolute cosine of updates that lie near one line
MIN_OPPOSED_SHARE = 0.8


def measure_agreements(directions: Floats) -> list[float]:
    """Return the mean cosine of each row with the majority that is least like it, and so without its accomplices."""
    directions = directions.astype(np.float64, copy=False)
    units = directions / np.maximum(np.linalg.norm(directions, axis=1, keepdims=True), TINY)
    partners = units[:: len(units) // (MAX_PARTNERS + 1) + 1]
    agreements: list[float] = np.sort(matmul(units, partners.T))[:, : len(partners) // 2 + 1].mean(1).tolist()
    return agreements


def find_opponents(agreements: Sequence[float], overlaps: Sequence[float]) -> set[int]:
    limit = min(median(agreements), NON_IID_AGREEMENT) - MIN_SHORTFALL
    rows = [row for row, agreement in enumerate(agreements) if agreement < limit]
    return {row for row in rows if not resembles_label_skew(agreements[row], overlaps[row])}


def resembles_label_skew(agreement: float | None, overlap: float) -> bool:
    """Return whether a sender's cosines are large, but of both signs, as with two classes in different shares."""
    return agreement is not None and overlap > MIN_LINE_OVERLAP and -agreement < MIN_OPPOSED_SHARE * overlap
