"""The sizes and losses that senders report, relative to their medians."""

import math
from collections.abc import Sequence
from statistics import median, median_low

from byzflow.aggregation.monitor.changes import add_to_mean
from byzflow.rows import MAX_MAGNITUDE

# The least median of signed losses, in their median deviations. A jump then needs 1.5 times as many.
MIN_LOSS_SPREADS = 6.0


def find_median_claim(claims: Sequence[float]) -> float:
    """Return the lower median of the claims that are positive and finite; 0 unless most claims are so."""
    valid = [claim for claim in claims if 0 < claim < math.inf]
    return median_low(valid) if 2 * len(valid) > len(claims) else 0.0


def compare_claim(claim: float, median_claim: float) -> float:
    """Return a claim relative to the median, as a finite number; 1 for an invalid claim."""
    return min(claim / median_claim, MAX_MAGNITUDE) if claim > 0 else 1.0


def shift_losses(losses: Sequence[float], spread: float | None) -> tuple[Sequence[float], float | None]:
    """Return losses whose ratios have a meaning, and the recent mean of their median deviation.

    That `spread` is None until a loss is negative, as with Dice. From then on, a median near 0 is chance. A loss far
    below the others does not count, since it may be false, or stand for a missing value.
    """
    finite = [loss for loss in losses if abs(loss) < MAX_MAGNITUDE]
    if 2 * len(finite) <= len(losses):
        return losses, spread
    middle = median_low(finite)
    deviation = median(abs(loss - middle) for loss in finite)
    lowest_usual_loss = middle - MIN_LOSS_SPREADS * deviation
    if spread is None and not any(lowest_usual_loss <= loss < 0 for loss in finite):
        return losses, spread
    spread = deviation if spread is None else add_to_mean(spread, deviation)
    shifted_middle = max(abs(middle), MIN_LOSS_SPREADS * spread)
    return [loss - middle + shifted_middle for loss in losses], spread
