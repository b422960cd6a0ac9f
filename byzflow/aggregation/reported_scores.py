"""One figure from the scores that participants report of themselves."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import ArrayLike, NDArray

from byzflow.aggregation.participation import cap_weights


def summarize_scores(scores: Sequence[float], counts: Sequence[float], f: int) -> float:
    """Return the clipped mean of the scores that participants report, weighted by their capped numbers of examples.

    Whatever f participants report, it lies between the scores of the others. The `counts` must be finite.
    """
    weights = cap_counts(np.maximum(counts, 1), f)
    return float(compute_clipped_mean([[score] for score in scores], weights, f)[0])


@np.errstate(all="ignore")
def compute_clipped_mean(scores: ArrayLike, weights: ArrayLike, f: int) -> NDArray[np.float64]:
    """Return the weighted mean of each column of (n, k) scores, clipped to the range without the f lowest and highest.

    Whatever f participants report, the result lies between the scores of the others. NaN marks a missing score. With at
    most 2f scores, only their middle is left of the range. The n weights are finite and above zero.
    """
    numbers = np.asarray(scores, np.float64)
    is_reported = ~np.isnan(numbers)
    last = np.maximum(is_reported.sum(0) - 1, 0)
    trim = np.minimum(f, last // 2)
    ordered = np.sort(numbers, axis=0)  # NaN comes last
    columns = np.arange(numbers.shape[1])
    low = ordered[trim, columns]
    high = ordered[last - trim, columns]
    shares = np.asarray(weights, np.float64)[:, None] * is_reported
    shares /= shares.max(0)  # their sum may overflow
    mean = np.nansum(numbers.clip(low, high) * (shares / shares.sum(0)), axis=0)
    result: NDArray[np.float64] = mean.clip(low, high)  # equal scores keep their digits
    return result


def cap_counts(counts: ArrayLike, f: int, declared: ArrayLike = 0.0) -> NDArray[np.float64]:
    """Return self-reported numbers of examples, capped until any f of them hold less than half.

    A count up to the `declared` size of its participant stays. With at most 2f counts, the smallest one is the cap.
    """
    claims = np.asarray(counts, np.float64)
    cap = cap_weights(claims, f).max() if len(claims) > 2 * f else claims.min()
    capped: NDArray[np.float64] = np.minimum(claims, np.maximum(cap, declared))
    return capped
