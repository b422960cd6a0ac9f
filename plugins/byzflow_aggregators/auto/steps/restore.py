"""Restore the share of a long update, if that keeps lowering a validation loss which the usual step no longer lowers.

Converged or tiny sites set the clipping limit, although they have the least to say.
"""

import numpy as np

from byzflow.gram import Floats, Indices
from byzflow.operators import sender_state
from byzflow.passes import ClippedSum
from byzflow_aggregators.auto.steps.exclude import Decision
from byzflow_aggregators.auto.steps.notation import MAX_NORM_RATIO, TINY, limit_ratios
from byzflow_aggregators.auto.steps.stretch import StretchState
from byzflow_aggregators.auto.steps.updates import Updates
from byzflow_aggregators.auto.steps.validation import MAX_CHANGE, MIN_RELATIVE_GAIN, Validation

MAX_RESTORATION = 36.0  # the bound on one attacker's term grows by this factor
# While the usual step gains more, any site with more epochs would pass, and could carry a backdoor.
MAX_STALLED_GAIN = 0.01
NEEDED_TRIALS = 3


class RestoreState(StretchState):
    passed_trials: Floats = sender_state()  # in a row


def restore_shares(validation: Validation, result: ClippedSum, measured: Indices, state: RestoreState) -> ClippedSum:
    """Try FedAvg's term for each measured update that is long, the longest first. At most f are long."""
    updates = validation.updates
    loss_before = validation.loss_before
    loss = state.result_validation_loss
    assert loss is not None
    if loss_before - loss >= MAX_STALLED_GAIN * abs(loss_before):
        return result
    examples = updates.examples * updates.is_reply
    examples = examples / max(examples.max(), TINY)  # the sum of the claims themselves may overflow
    shares = examples / max(examples.sum(), TINY)
    lengths = shares * np.sqrt(updates.squares)
    is_long = limit_ratios(lengths, MAX_NORM_RATIO, updates.f, updates.is_trusted) < 1
    state.passed_trials[measured] *= is_long[measured]
    for row in sorted(measured[is_long[measured]], key=lambda row: (-lengths[row], row)):
        trial = _replace_term(result, updates, row, shares[row])
        trial_loss = validation.compute_sum_loss(trial)
        # A scaled attacker that only speeds up the others' step gains less than that step.
        has_passed = loss - trial_loss > abs(loss_before - loss) + MIN_RELATIVE_GAIN * abs(loss)
        state.passed_trials[row] = state.passed_trials[row] + 1 if has_passed else 0
        if state.passed_trials[row] >= NEEDED_TRIALS:
            result = trial
            state.result_validation_loss = loss = trial_loss
            state.decision[row] = Decision.INCLUDED
            # The shares may now sum to more than 1, which can push a nonnegative array below 0, as a stretch can.
            state.latest_stretch = max(state.latest_stretch or 1.0, float((result.weights / updates.work).sum()))
    return result


def _replace_term(result: ClippedSum, updates: Updates, row: int, share: float) -> ClippedSum:
    """Give one update this share, and limits that false `examples` cannot raise."""
    scales, limits, weights = (np.array(part) for part in result)
    work = np.broadcast_to(updates.work, updates.n)[row]
    max_share = MAX_RESTORATION * updates.full_votes[row] / updates.compute_total(np.zeros(updates.n))
    widening = min(max_share / max(share, TINY), MAX_CHANGE)
    scales[:, row] = np.minimum(widening * scales[:, row], 1 / work)
    limits[:, row] *= widening
    weights[row] = share * work
    return ClippedSum(scales, limits, weights)
