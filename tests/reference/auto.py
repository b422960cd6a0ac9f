"""The steps that "auto" adds to `screened_mean` and `vetted_mean`, in plain NumPy."""

from copy import deepcopy

import numpy as np
from numpy.linalg import norm

from tests.reference.screened import RoundResult, ScreenedMeanReference, divide_safely
from tests.reference.vetted import VettedMeanReference


class DriftDampingMixin:
    drift = 0.0

    def damp_drift_drivers(self):
        is_present = self.raw.any(1)
        lengths = norm(self.sample, axis=1)
        lengths = np.maximum(lengths, np.median(lengths[is_present]))
        cosines = divide_safely((self.sample * self.drift).sum(1), lengths * norm(self.drift))
        median = np.median(cosines[is_present])
        spread = np.median(abs(cosines[is_present] - median))
        sizes = np.maximum(self.declared / np.median(self.declared[is_present]), 1)
        limits = max(2.5 * spread, 2 * median, 0.15) * sizes
        return np.where(is_present & ~self.is_trusted, np.maximum((cosines - median) / limits, 1) ** -4, 1)

    def finalize_weights(self, factors):
        self.drift = 0.99 * self.drift + self.compute_weights(factors) * self.work @ self.sample
        return self.compute_weights(factors)


class AutoReferenceWithoutValidation(DriftDampingMixin, ScreenedMeanReference):
    def damp_outliers(self):
        return super().damp_outliers() * self.damp_drift_drivers()


class AutoReferenceWithValidation(DriftDampingMixin, VettedMeanReference):
    min_progress = 0.5
    early_allowance = 0.05

    def compute_damping(self):
        return np.where(self.recent_gain / self.n > 0.01 * self.spread**0.5, 1, self.damp_drift_drivers())


class AutoReferenceWithoutF(AutoReferenceWithValidation):
    """A round without a majority is written for equal sizes, and without trust."""

    memory = (*AutoReferenceWithValidation.memory, "passed_trials")
    max_measured = 21
    is_outvoted = False
    restorations = 0
    limits = ()

    def aggregate(self, updates, loss=None):
        replies = {sender: update for sender, update in sorted(updates.items()) if update is not None}
        arrays = [np.array(rows) for rows in zip(*replies.values(), strict=True)]
        if len(replies) <= self.f:
            self.present = list(replies)
            return self.aggregate_minority(arrays, loss)
        result = super().aggregate(updates, loss)
        self.limits = [self.find_clipping_limits(self.pad_rows(array)) for array in arrays]
        for sender in replies:
            self.senders[sender]["exclusion"] = result.excluded.get(sender)
        return result

    def compute_damping(self):
        return super().compute_damping() * (np.arange(self.n) < len(self.present))

    def finalize_weights(self, factors):
        weights = self.stretch_weights(super().finalize_weights(factors), factors)
        is_stalled = self.loss_before - self.loss(weights) < 0.01 * self.loss_before
        return self.restore_shares(weights) if is_stalled and not self.is_outvoted else weights

    def restore_shares(self, weights):
        examples = self.pad_rows([self.sizes[sender] if self.sizes else 1 for sender in self.present])
        shares = examples / examples.sum()
        lengths = shares * norm(self.raw, axis=1)
        for row in sorted(self.measured, key=lambda row: -lengths[row]):
            if lengths[row] <= 1.5 * self.find_robust_maximum(lengths):
                self.passed_trials[row] = 0
                continue
            widening = 36 * self.declared[row] / (self.min_votes + self.absent_votes) / shares[row]
            limits = [np.multiply(widening, self.find_clipping_limits(array)) for array in self.arrays]
            term = np.hstack([clip_array(array, *own)[row] for array, own in zip(self.arrays, limits, strict=True)])
            loss = self.loss(weights)
            usual_term = self.terms[row].copy()
            self.terms[row] = term * self.work[row]
            trial = np.where(np.arange(self.n) == row, shares, weights)
            has_passed = loss - self.loss(trial) > abs(self.loss_before - loss) + 0.002 * loss
            self.passed_trials[row] = self.passed_trials[row] + 1 if has_passed else 0
            if self.passed_trials[row] >= 3:
                weights = trial
                self.is_harmful[row] = False
                self.restorations += 1
            else:
                self.terms[row] = usual_term
        return weights

    def stretch_weights(self, weights, factors):
        examples = self.sizes or dict.fromkeys(self.present, 1)
        examples = factors * self.pad_rows([examples[sender] for sender in self.present])
        fedavg = divide_safely(examples, examples.sum()) @ self.raw
        factor = min(divide_safely(norm(fedavg[self.coordinates]), norm((weights @ self.terms)[self.coordinates])), 6)
        usual_loss = self.loss(weights)
        min_gain = 0.25 * abs(self.loss_before - usual_loss) + 0.002 * usual_loss
        if factor > 1.25 and usual_loss - self.loss(factor * weights) > min_gain:
            return factor * weights
        return weights

    def find_clipping_limits(self, array):
        l1, l2 = (1.5 * self.find_robust_maximum(norm(array, order, axis=1)) for order in (1, 2))
        return l1, l2, 1.5 * self.find_robust_maximum(abs(clip_array(array, l1, l2, np.inf)).max(1))

    def aggregate_minority(self, arrays, loss):
        self.n = len(self.present)
        self.raw = np.hstack(arrays)
        if not self.limits:
            return RoundResult(0 * self.raw[0], dict.fromkeys(self.present, 0), {})
        self.terms = np.hstack([clip_array(array, *limits) for array, limits in zip(arrays, self.limits, strict=True)])
        self.loss_before = loss(0 * self.raw[0])
        exclusions = {sender: self.senders[sender].get("exclusion") for sender in self.present}
        excluded = {sender: is_strong for sender, is_strong in exclusions.items() if is_strong is not None}
        factors = np.array([sender not in excluded for sender in self.present])
        weights = self.stretch_weights(factors / (self.f + 1), factors)
        weights *= self.loss(weights) < self.loss_before
        unclipped = (self.terms * self.raw).sum(1) / (self.raw * self.raw).sum(1)
        return RoundResult(weights @ self.terms, dict(zip(self.present, weights * unclipped, strict=True)), excluded)


class SampledAutoReference(AutoReferenceWithoutF):
    """Knows the senders so far, as `RobustServer` does. It is written for rounds in which all sampled clients reply."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.own_effects = {}

    def aggregate(self, updates, loss=None):
        self.own_effects = dict.fromkeys(updates, 0) | self.own_effects
        self.max_faulty = (len(self.sizes or self.own_effects) - 1) // 2
        self.is_replaced = self.is_outvoted = False
        earlier = deepcopy((self.senders, self.drift, self.spread, self.median_rises, self.doubts_loss))
        result = super().aggregate(updates, loss)
        if self.is_outvoted:
            self.senders, self.drift, self.spread, self.median_rises, self.doubts_loss = earlier
        for sender, weight in result.weights.items():
            if self.is_replaced and weight and self.senders[sender]:
                self.senders[sender]["is_harmful"] = False
        return result

    def decide_exclusions(self, loss):
        factors, is_excluded, is_strong = super().decide_exclusions(loss)
        if self.max_faulty > self.f:
            factors = self.judge_sample(factors)
        return factors, is_excluded & (factors == 0), is_strong

    def judge_sample(self, usual):
        usual_loss = self.loss(self.compute_weights(usual))
        has_risen = usual_loss > 1.002 * self.loss_before + self.allowance
        if has_risen:
            alone = np.diag(self.compute_weights(np.ones(self.n)))[self.measured]
            self.effects = self.n * (np.array([self.loss(weights) for weights in alone]) - self.loss_before)
        senders = [self.present[row] for row in self.measured]
        for sender, effect in zip(senders, self.effects / self.largest, strict=True):
            self.own_effects[sender] = 0.5 * self.own_effects[sender] + np.clip(effect, -1000, 1000)
        worst = sorted(self.own_effects, key=self.own_effects.get, reverse=True)[: self.max_faulty]
        is_kept = [sender not in worst or self.own_effects[sender] <= 0 for sender in senders]
        others = self.is_trusted + np.bincount(self.measured, is_kept, self.n)
        min_gain = 0.25 * abs(self.loss_before - usual_loss) + 0.002 * usual_loss + self.allowance
        is_better = usual_loss - self.loss(self.compute_weights(others)) > min_gain
        is_tried = has_risen or np.mean(is_kept) <= 0.5
        self.is_replaced = is_tried and usual[others == 0].any() and is_better
        self.is_outvoted = self.is_replaced and np.mean(is_kept) <= 0.5
        return others if self.is_replaced else usual


def clip_array(array, max_l1, max_l2, max_entry):
    excess = np.maximum(norm(array, 1, axis=1) / max_l1, norm(array, 2, axis=1) / max_l2)
    return (array / np.maximum(excess, 1)[:, None]).clip(-max_entry, max_entry)
