"""`screened_mean(readmission=0.5)` at a server in plain NumPy.

It imports nothing from byzflow, and repeats each number on purpose. An update is a list of flat, finite arrays.
"""

import zlib
from collections import defaultdict
from typing import NamedTuple

import numpy as np
from numpy.linalg import norm


class RoundResult(NamedTuple):
    step: np.ndarray
    weights: dict
    excluded: dict
    """By sender: whether the evidence is strong."""


def divide_safely(a, b):
    return a / np.maximum(b, 1e-300)


class ScreenedMeanReference:
    memory = ("direction", "score", "streak", "is_strong", "is_misshapen")
    doubts_loss = False

    def __init__(self, f, sizes=None, trusted=()):
        self.f, self.sizes, self.trusted = f, sizes, trusted
        self.senders = defaultdict(dict)
        self.seed = None

    def aggregate(self, updates, loss=None):
        """Run a round. An absent sender has None. `loss` maps a flat step to a number."""
        self.present = [sender for sender in sorted(updates) if updates[sender] is not None]
        self.n = max(len(self.present), 2 * self.f + 1)
        self.is_trusted = self.pad_rows([sender in self.trusted for sender in self.present]) > 0
        arrays = [self.pad_rows(rows) for rows in zip(*(updates[sender] for sender in self.present), strict=True)]
        raw = self.raw = np.hstack(arrays)

        self.count_votes(raw, updates)
        arrays = self.arrays = [array / self.work[:, None] for array in arrays]
        clipped = np.hstack([self.clip_norms_and_entries(array) for array in arrays])
        self.terms = np.where(self.is_trusted[:, None], self.limit_trusted(raw), clipped * self.work[:, None])
        self.coordinates = self.choose_coordinates(arrays)
        self.sample = clipped[:, self.coordinates]

        self.load_memory()
        self.measure_agreement()
        self.exclude_opposed(np.hstack(arrays))
        factors, is_excluded, is_strong = self.decide_exclusions(loss)
        weights = self.finalize_weights(factors)
        is_excluded = is_excluded & (weights == 0)  # a restored share ends an exclusion
        self.save_memory()

        unclipped = np.where(raw.any(1), divide_safely((self.terms * raw).sum(1), (raw * raw).sum(1)), 1)
        excluded = {sender: bool(is_strong[row]) for row, sender in enumerate(self.present) if is_excluded[row]}
        return RoundResult(weights @ self.terms, dict(zip(self.present, weights * unclipped, strict=False)), excluded)

    def limit_trusted(self, raw):
        if not isinstance(self.trusted, dict):
            return raw
        limits = self.pad_rows([self.trusted.get(sender, 0) for sender in self.present])
        return raw * np.minimum(divide_safely(limits, norm(raw, axis=1)), 1)[:, None]

    def decide_exclusions(self, loss):
        """Return the factor of each vote, who is excluded, and against whom the evidence is strong."""
        return self.damp_outliers() * (self.streak == 0), self.streak > 0, self.is_strong

    def finalize_weights(self, factors):
        return self.compute_weights(factors)

    def count_votes(self, raw, asked):
        """Each update has one vote, or its declared size. An extreme norm lowers it."""
        sizes = self.sizes or dict.fromkeys(asked, 1)
        votes = self.declared = self.pad_rows([sizes[sender] for sender in self.present])
        votes[votes == 0] = votes[votes > 0].min()
        smallest = min(sizes[sender] for sender in asked)
        self.absent_votes = sum(sizes[sender] - smallest for sender in asked if sender not in self.present)
        self.min_votes = votes.sum() - self.f * votes.min()
        self.size_bonus = np.maximum(votes - votes.mean(), 0) / votes.sum()

        lengths = norm(raw, axis=1)
        log_sizes = np.log(votes) - np.median(np.log(votes))
        differs = (lengths > 0) & (abs(log_sizes) > np.log(1.5))
        exponent = 0  # with which the norm grows with the size
        if differs.any():
            slopes = (np.log(lengths[differs]) - np.median(np.log(lengths[lengths > 0]))) / log_sizes[differs]
            groups = [group for group in (slopes, slopes[log_sizes[differs] > 0]) if len(group)]
            exponent = max(np.quantile(group, 0.5, method="lower") for group in groups).clip(0, 1)
        self.work = np.exp(exponent * np.maximum(log_sizes, 0))
        self.votes = votes * np.where(self.is_trusted, 1, self.compute_cap_factors(lengths / self.work, 20) ** 2)

    def compute_weights(self, factors):
        return self.votes * factors / (max(self.votes @ factors, self.min_votes) + self.absent_votes)

    def clip_norms_and_entries(self, array):
        scales = np.minimum(
            self.compute_cap_factors(norm(array, 1, axis=1), 1.5), self.compute_cap_factors(norm(array, 2, axis=1), 1.5)
        )
        array = scales[:, None] * array
        limit = 1.5 * self.find_robust_maximum(abs(array).max(1))
        return array.clip(-limit, limit)

    def choose_coordinates(self, arrays):
        """Return one coordinate from each of up to 1,024 stretches. The first round's norms are the seed."""
        if self.seed is None:
            levels = np.round(64 * np.log2(np.maximum([norm(array, axis=1) for array in arrays[:8]], 1e-300)))
            self.seed = zlib.crc32(np.sort(levels).astype("<i8").tobytes())
        self.generator = np.random.default_rng(self.seed)
        d = sum(array.shape[1] for array in arrays)
        count = min(d, 1024)
        borders = np.arange(count + 1) * d // count
        return borders[:-1] + (self.generator.random(count) * np.diff(borders)).astype(int)

    def measure_agreement(self):
        self.direction = 0.7 * self.direction + divide_safely(self.sample, norm(self.sample, axis=0))
        units = divide_safely(self.direction, norm(self.direction, axis=1, keepdims=True))
        partners = units[self.generator.choice(self.n, 101, replace=False)] if self.n > 101 else units
        lowest = np.sort(units @ partners.T)[:, : len(partners) * (self.n - self.f) // self.n]
        self.agreement = np.where(self.is_trusted, 1, lowest.mean(1) + self.size_bonus)
        self.chance = 0.08 - partners.any(0).sum() ** -0.5

    def exclude_opposed(self, updates):
        lengths, peaks = norm(updates, axis=1), abs(updates).max(1)
        is_concentrated = (self.compute_cap_factors(peaks, 2.5) < 1) & (
            self.compute_cap_factors(divide_safely(peaks, lengths), 2.5) < 1
        )
        is_misshapen = (is_concentrated | (self.compute_cap_factors(lengths, 20) < 1)) & ~self.is_trusted

        was_excluded = self.streak > 0
        majority = np.sort(self.agreement)[self.f]
        expected = np.full(self.n, min(majority, self.chance))
        if majority > self.chance:
            expected[was_excluded] = max(self.chance, 0.5 * majority + 0.05)
        evidence = np.where(is_misshapen, 0.27, (expected - self.agreement).clip(-0.27, 0.27))
        score = 0.6 * self.score + 0.4 * evidence
        is_excluded = score > np.maximum(np.where(was_excluded, 0.05, 0.11), np.sort(score)[-1 - self.f])

        self.streak = (self.streak + 1) * is_excluded
        self.is_strong = is_excluded & ((self.is_strong > 0) | (score > 0.21) | (self.streak >= 8))
        self.is_misshapen = np.where(evidence > self.score / 2, is_misshapen, self.is_misshapen > 0) & (score >= 1e-3)
        self.score = score * (score >= 1e-3)

    def damp_outliers(self):
        x = self.sample
        is_majority = self.agreement >= np.sort(self.agreement)[self.f] - 1e-9
        others = np.array([x[is_majority & (np.arange(self.n) != row)].mean(0) for row in range(self.n)])
        unit = self.find_robust_maximum(norm(x, axis=1))
        opposition = np.maximum(divide_safely(-(x * others).sum(1), norm(others, axis=1)), 0.5 * unit)
        distance = np.maximum(norm(x - others, axis=1), 0.3 * unit)
        return np.where(
            self.is_trusted, 1, self.compute_cap_factors(opposition, 1) * self.compute_cap_factors(distance, 2) ** 4
        )

    def find_robust_maximum(self, values):
        """Return the (f + 1)-th largest value, which f attackers cannot inflate. Trusted senders do not raise it."""
        return np.sort(np.where(self.is_trusted, values.min(), values))[-1 - self.f]

    def compute_cap_factors(self, values, ratio):
        limit = ratio * self.find_robust_maximum(values)
        return np.where(values > limit, divide_safely(limit, values), 1)

    def pad_rows(self, rows):
        """Add zeros for absent senders, until there are 2f + 1 rows."""
        rows = np.array(rows, float)
        return np.concatenate([rows, np.zeros((self.n - len(rows), *rows.shape[1:]))])

    def load_memory(self):
        for name in self.memory:
            default = np.zeros(self.sample.shape[1]) if name == "direction" else 0
            setattr(self, name, self.pad_rows([self.senders[sender].get(name, default) for sender in self.present]))

    def save_memory(self):
        for row, sender in enumerate(self.present):
            self.senders[sender] = {name: np.float32(getattr(self, name)[row]) for name in self.memory}
