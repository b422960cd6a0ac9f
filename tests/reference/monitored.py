"""The symptoms, exclusions and clipping of `monitored_mean` in plain NumPy, with loops over senders."""

import math

import numpy as np
from numpy.linalg import norm


class MonitoredMeanReference:
    """`bias` is a `BiasReference`, or None."""

    def __init__(self, n, f, bias=None):
        self.n, self.f, self.bias = n, f, bias
        self.mean_norms, self.peak_norms, self.peak_ratios, self.excess, self.steps, self.exclusions = np.zeros((6, n))
        self.evidence = np.zeros((3, n))
        self.threshold = math.log(1e5 * n)

    def find_reference(self, values):
        return np.sort(values)[-1 - self.f]

    def mark_excluded(self):
        return (self.steps > 0) | (self.bias is not None and self.bias.steps > 0)

    def compute_weights(self, rows, senders):
        """The rows from `senders` on are zero, and stand for missing senders."""
        was_faulty = self.steps > 0
        self.exclude_senders(self.score_symptoms(rows[:senders]))
        shares, factors = self.limit_norms(norm(rows, axis=1))
        if self.bias is not None:
            self.bias.add_step(rows, shares, was_faulty, self.steps > 0)
        shares = shares * ~self.mark_excluded() * (np.arange(self.n) < senders)
        return shares * factors / max(shares.sum(), self.n - self.f)

    def score_symptoms(self, rows):
        """Return how large, opposed and unrelated each update is, from 0 to 1."""
        m = len(rows)
        ratios = norm(rows, axis=1) / np.sort(norm(rows, axis=1))[(m - 1) // 2]
        units = rows / norm(rows, axis=1, keepdims=True) * (ratios > 1e-3)[:, None]
        oppositions, sizes = np.zeros((2, m))
        for i in range(m):
            is_partner = ~self.mark_excluded()[:m] & (np.arange(m) != i)
            cosines = np.sort(is_partner * (units @ units[i]))
            colluders = self.f - 1
            partners = max(is_partner.sum() - colluders, 1)
            oppositions[i] = -max(cosines[: m - colluders].sum() / partners, cosines[self.f])
            sizes[i] = math.sqrt((cosines[: m - colluders] ** 2).sum() / partners + 1e-12)
        usual = math.sqrt(np.mean(sizes**2))
        return np.clip([np.log2(ratios / 1.5), oppositions / usual, 2 - 10 * sizes / usual], 0, 1)

    def exclude_senders(self, scores):
        gains = np.zeros((3, self.n))
        for symptom, likelihoods in enumerate(np.exp(3 * scores)):
            log_ratios = np.log(likelihoods / likelihoods.mean())
            gains[symptom, : len(log_ratios)] = self.bias.discount(log_ratios) if self.bias else log_ratios - 0.05
        surplus = np.maximum(self.evidence - self.threshold, 0)
        self.evidence = np.maximum(self.evidence - 0.1 * surplus + gains, 0)
        is_confirmed = ((gains > 0) & (self.evidence > self.threshold)).any(0)
        was_excluded = self.steps > 0
        steps = np.where(is_confirmed, 100 * 2 ** np.minimum(self.exclusions, 4), self.steps - was_excluded)
        candidates = sorted(np.flatnonzero(steps), key=lambda i: -self.evidence[:, i].max() - 2 * was_excluded[i])
        steps[candidates[self.f :]] = 0
        self.steps = steps
        self.exclusions += was_excluded & (steps == 0)

    def limit_norms(self, norms):
        """Return each update's share of a vote, and the factor that clips it."""
        reference = self.find_reference(norms)
        recorded = np.where(norms > 1e4 * max(reference, self.find_reference(self.peak_norms)), reference, norms)
        self.mean_norms = 0.9 * self.mean_norms + 0.1 * recorded
        self.peak_norms = np.maximum(0.999 * self.peak_norms, recorded)
        peak = self.find_reference(self.peak_norms)
        usual = min(peak, max(reference, self.find_reference(self.mean_norms)))
        self.peak_ratios = np.maximum(0.999 * self.peak_ratios, recorded / usual)
        peak_ratio = self.find_reference(self.peak_ratios)
        for i in np.flatnonzero(self.steps):
            self.peak_norms[i] = min(self.peak_norms[i], peak)
            self.peak_ratios[i] = min(self.peak_ratios[i], peak_ratio)
        ratios = np.maximum(norms / usual, 1e-100)
        max_ratio = 3 * max(1, min(peak_ratio, peak / usual))
        self.excess *= 0.995
        limits = np.clip(max_ratio + 2 * self.find_reference(self.excess) - self.excess, 1.1, max_ratio)
        self.excess += (ratios.clip(1.1, max_ratio) - 1.1) * (self.steps == 0)
        return np.minimum(max_ratio / ratios, 1), np.minimum(limits / ratios, 1)
