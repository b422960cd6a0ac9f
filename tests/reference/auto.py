"""The steps that "auto" adds to `screened_mean` and `vetted_mean`, in plain NumPy: the drift test, and the stretch."""

import numpy as np
from numpy.linalg import norm

from tests.reference.screened import Result, Screened, divide
from tests.reference.vetted import Vetted


class DriftTest:
    drift = 0.0

    def damp_drivers(self):
        is_present = self.raw.any(1)
        lengths = norm(self.sample, axis=1)
        lengths = np.maximum(lengths, np.median(lengths[is_present]))
        cosines = divide((self.sample * self.drift).sum(1), lengths * norm(self.drift))
        median = np.median(cosines[is_present])
        spread = np.median(abs(cosines[is_present] - median))
        sizes = np.maximum(self.declared / np.median(self.declared[is_present]), 1)
        limits = max(2.5 * spread, 2 * median, 0.15) * sizes
        return np.where(is_present & ~self.is_trusted, np.maximum((cosines - median) / limits, 1) ** -4, 1)

    def finish(self, factors):
        self.drift = 0.99 * self.drift + self.weigh(factors) * self.work @ self.sample
        return self.weigh(factors)


class WithoutValidation(DriftTest, Screened):
    def damp_outliers(self):
        return super().damp_outliers() * self.damp_drivers()


class WithValidation(DriftTest, Vetted):
    min_progress = 0.5

    def damp(self):
        return np.where(self.recent_gain / self.n > 0.01 * self.spread**0.5, 1, self.damp_drivers())


class WithoutF(WithValidation):
    """A round without a majority is written for equal sizes, and without trust."""

    max_measured = 21
    limits = ()

    def aggregate(self, updates, loss=None):
        replies = {sender: update for sender, update in sorted(updates.items()) if update is not None}
        arrays = [np.array(rows) for rows in zip(*replies.values(), strict=True)]
        if len(replies) <= self.f:
            self.present = list(replies)
            return self.aggregate_minority(arrays, loss)
        result = super().aggregate(updates, loss)
        self.limits = [self.find_limits(self.pad(array)) for array in arrays]
        for sender in replies:
            self.senders[sender]["exclusion"] = result.excluded.get(sender)
        return result

    def damp(self):
        return super().damp() * (np.arange(self.n) < len(self.present))

    def finish(self, factors):
        return self.stretch(super().finish(factors), factors)

    def stretch(self, weights, factors):
        examples = self.sizes or dict.fromkeys(self.present, 1)
        examples = factors * self.pad([examples[sender] for sender in self.present])
        fedavg = divide(examples, examples.sum()) @ self.raw
        factor = min(divide(norm(fedavg[self.coordinates]), norm((weights @ self.terms)[self.coordinates])), 6)
        usual_loss = self.loss(weights)
        min_gain = 0.25 * abs(self.before - usual_loss) + 0.002 * usual_loss
        if factor > 1.25 and usual_loss - self.loss(factor * weights) > min_gain:
            return factor * weights
        return weights

    def find_limits(self, array):
        l1, l2 = (1.5 * self.find_usual(norm(array, order, axis=1)) for order in (1, 2))
        return l1, l2, 1.5 * self.find_usual(abs(clip_array(array, l1, l2, np.inf)).max(1))

    def aggregate_minority(self, arrays, loss):
        self.n = len(self.present)
        self.raw = np.hstack(arrays)
        if not self.limits:
            return Result(0 * self.raw[0], dict.fromkeys(self.present, 0), {})
        self.terms = np.hstack([clip_array(array, *limits) for array, limits in zip(arrays, self.limits, strict=True)])
        self.before = loss(0 * self.raw[0])
        exclusions = {sender: self.senders[sender].get("exclusion") for sender in self.present}
        excluded = {sender: is_strong for sender, is_strong in exclusions.items() if is_strong is not None}
        factors = np.array([sender not in excluded for sender in self.present])
        weights = self.stretch(factors / (self.f + 1), factors)
        weights *= self.loss(weights) < self.before
        unclipped = (self.terms * self.raw).sum(1) / (self.raw * self.raw).sum(1)
        return Result(weights @ self.terms, dict(zip(self.present, weights * unclipped, strict=True)), excluded)


def clip_array(array, max_l1, max_l2, max_entry):
    excess = np.maximum(norm(array, 1, axis=1) / max_l1, norm(array, 2, axis=1) / max_l2)
    return (array / np.maximum(excess, 1)[:, None]).clip(-max_entry, max_entry)
