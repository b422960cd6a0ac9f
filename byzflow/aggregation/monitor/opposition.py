"""Find the senders that oppose the majority, whatever the f of the aggregator.

An aggregator compares each sender with the (f + 1)-th worst, so f + 1 faulty ones hide each other. The median does not.
"""

from collections.abc import Collection, Sequence
from statistics import median
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.aggregation.monitor.changes import SenderState
from byzflow.aggregation.monitor.comparison import TINY, Floats
from byzflow.gram import matmul
from byzflow.rows import MAX_MAGNITUDE

# This keeps the time linear in n.
MAX_PARTNERS = 31
MIN_SHORTFALL = 0.15
NON_IID_AGREEMENT = 0.04
# If senders agree less, wrong labels look like other data.
MIN_TELLING_AGREEMENT = 0.15
MIN_REVERSED_SHARE = 0.75  # of the usual absolute cosine; a reversed update has about all of it
MIN_USUAL_SENDERS = 2  # one alone has no spread
MIN_COSINE_WITH_LINE = 0.2  # with more classes, wrong labels mostly stay below it
MIN_HARMFUL_COSINE_WITH_LINE = 0.5  # a rise of the validation loss needs a clearer explanation
MIN_SHARES_ON_LINE = 0.5  # of the norms and of their spread together; with more classes, less lies on one line
MIN_SPREAD_RATIO = 0.7  # the usual senders hardly differ on a line that only attackers form
MIN_PROGRESS_COSINE = -0.3  # off the line, most sites with flipped labels or reversed updates fall below it


def measure_agreements(directions: Floats) -> list[float]:
    """Return the mean cosine of each row with the majority that is least like it, and so without its accomplices."""
    directions = directions.astype(np.float64, copy=False)
    units = directions / np.maximum(np.linalg.norm(directions, axis=1, keepdims=True), TINY)
    partners = _select_partners(units)
    agreements: list[float] = np.sort(matmul(units, partners.T))[:, : len(partners) // 2 + 1].mean(1).tolist()
    return agreements


def measure_supports(sample: NDArray[Any], lengths: Sequence[float]) -> list[float]:
    """Return the cosine of each row with the sum of the others, in which the rows have these lengths."""
    rows = sample.astype(np.float64).clip(-MAX_MAGNITUDE, MAX_MAGNITUDE)
    units = [_normalize(row) for row in rows]
    total = np.asarray(lengths) @ np.array(units)
    return [float(unit @ _normalize(total - length * unit)) for unit, length in zip(units, lengths, strict=True)]


def find_opponents(agreements: Sequence[float]) -> set[int]:
    limit = min(median(agreements), NON_IID_AGREEMENT) - MIN_SHORTFALL
    return {row for row, agreement in enumerate(agreements) if agreement < limit}


def mark_reversed_starts(states: Sequence[SenderState], agreements: Sequence[float]) -> None:
    """Mark each new sender that is about as opposed as the others are aligned. A prevalence takes effect gradually."""
    limit = -MIN_REVERSED_SHARE * median(state["overlap"] for state in states)
    for state, agreement in zip(states, agreements, strict=True):
        if not state["rounds"] and agreement < limit:
            state["has reversed"] = True


def resembles_other_prevalence(
    directions: Floats, progress: Floats, row: int, doubted: Collection[int], raises_loss: bool, has_reversed: bool
) -> bool:
    """Return whether a sender is opposed only on the line along which the others differ most from each other.

    With two classes, the prevalence decides a site's place on that line. A faulty site also undoes the progress off
    the line. `doubted` are the rows that may be faulty, with this one. Senders that reverse their updates form such
    a line by themselves, so one that `has_reversed` is only explained if the usual senders differ on it too.
    """
    others = _select_partners(np.delete(np.arange(len(directions)), row))
    usual = directions[[other for other in others if other not in doubted]]
    if len(usual) < MIN_USUAL_SENDERS:
        return False
    deviations = directions[others] - directions[others].mean(0)
    line = _normalize(np.linalg.eigh(matmul(deviations, deviations.T))[1][:, -1] @ deviations)
    own = _normalize(directions[row])
    min_cosine = MIN_HARMFUL_COSINE_WITH_LINE if raises_loss else MIN_COSINE_WITH_LINE
    if abs(own @ line) <= min_cosine:
        return False
    places = usual @ line
    share_of_norm = places @ places / max(np.square(usual).sum(), TINY)
    share_of_spread = places.var() / max(usual.var(0).sum(), TINY)
    differ_on_line = share_of_spread > MIN_SPREAD_RATIO * share_of_norm
    lie_near_line = share_of_norm + share_of_spread > MIN_SHARES_ON_LINE
    if not differ_on_line and (has_reversed or not lie_near_line):
        return False
    progress_off_line = _normalize(progress - (progress @ line) * line)
    return bool(own @ progress_off_line > MIN_PROGRESS_COSINE)


def _normalize(vector: Floats) -> Floats:
    return vector / max(float(np.linalg.norm(vector)), TINY)


def _select_partners(rows: NDArray[Any]) -> NDArray[Any]:
    return rows[:: len(rows) // (MAX_PARTNERS + 1) + 1]
