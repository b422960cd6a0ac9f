"""`vetted_mean` in plain NumPy, in the steps of docs/method.md."""

from math import ceil

import numpy as np
from numpy.linalg import norm

from tests.reference.screened import ScreenedMeanReference, divide_safely


def compute_deviation_cosines(sample):
    """Return the cosines of the deviations from the median, and each one's cosine with its near neighbour."""
    deviations = sample - np.median(sample, 0)
    deviations = divide_safely(deviations, norm(deviations, axis=0))
    units = divide_safely(deviations, norm(deviations, axis=1, keepdims=True))
    cosines = units @ units.T
    return cosines, np.sort(cosines)[:, -1 - ceil(len(sample) / 20)]


def extend_selection(chosen, values, count):
    """Add the rows with the largest positive values, until there are `count`."""
    others = [row for row in np.argsort(-values, kind="stable") if values[row] > 0 and not chosen[row]]
    return chosen | np.isin(range(len(values)), others[: max(count - chosen.sum(), 0)])


class VettedMeanReference(ScreenedMeanReference):
    memory = (
        *ScreenedMeanReference.memory,
        "harm_score",
        "recent_rise",
        "harmful_rounds",
        "is_harmful",
        "opposes",
        "waited",
    )
    memory += ("recent_gain", "slowness")
    min_progress = 0
    early_allowance = 0
    max_measured = 22
    first_loss = None
    spread = 0.0
    median_rises = ()

    def decide_exclusions(self, loss):
        self.loss = lambda weights: loss(weights @ self.terms)
        self.judged = np.flatnonzero(~self.is_trusted & self.raw.any(1))
        rises = self.score_harms(self.choose_rows_to_measure())

        is_doubtful = (self.streak > 0) | ((self.agreement < 0) & (self.recent_rise > 0))
        places = min(self.f, max(is_doubtful.sum(), round(self.n / 5)))
        is_excluded = self.exclude_clients(places)
        is_in_group = self.find_group()

        usual = self.compute_damping() * ~(is_excluded | is_in_group)
        other = self.compute_damping() * ~(extend_selection(self.is_harmful, rises, places) | is_in_group)
        usual_loss = self.loss(self.compute_weights(usual))
        min_gain = 0.25 * abs(self.loss_before - usual_loss) + 0.002 * usual_loss + self.allowance
        factors = other if usual_loss - self.loss(self.compute_weights(other)) > min_gain else usual
        return factors, (usual == 0) & (factors == 0), is_excluded & self.has_strong_evidence()

    def compute_damping(self):
        return 1

    def choose_rows_to_measure(self):
        priority = (1 + self.waited) * (1 + np.maximum(self.harm_score, 0) / 0.3)
        rows = sorted(self.judged, key=lambda row: -priority[row])[: self.max_measured]
        self.waited[self.judged] += 1
        self.waited[rows] = 0
        return rows

    def score_harms(self, rows):
        n = self.n
        self.loss_before = self.loss(np.zeros(n))
        half = self.loss(self.compute_weights(np.ones(n)) / 2)
        without = np.array([self.compute_weights(np.arange(n) != row) / 2 for row in rows])
        losses = np.array([self.loss(weights) for weights in without])
        rises, progress = 2 * (half - losses), 2 * (self.loss_before - half)

        self.measured, self.effects = rows, (n - 1) * rises - progress
        self.first_loss = self.first_loss or self.loss_before
        self.largest = max(self.first_loss, self.loss_before)
        learned = 1 - self.loss_before / self.largest
        early = min(learned, self.early_allowance) - 10 * max(progress, 0) / self.loss_before
        self.allowance = 0.3 * max(learned**3, early) * self.loss_before / n
        lengths = norm(self.sample[rows], axis=1)
        excused = (1 - self.min_progress * np.minimum(lengths / lengths.mean(), 1)) * max(progress, 0) / (n - 1)
        unit = max(np.median(abs(rises)), 1e-6 * half)
        harms = (rises - excused - self.allowance) / unit
        self.harm_score[rows] = np.maximum(0.8 * self.harm_score[rows] + 0.2 * harms.clip(-3, 3), -0.3)
        self.recent_rise[rows] = 0.8 * self.recent_rise[rows] + 0.2 * (n * rises / self.largest).clip(-3, 3)
        gains = n * (min(progress, 0) / (n - 1) - rises) / self.loss_before
        self.recent_gain[rows] = 0.8 * self.recent_gain[rows] + 0.2 * gains.clip(-3, 3)
        gap = 4 * (n - 1) ** 2 * (losses.mean() - self.loss(without.mean(0)))
        self.spread = 0.8 * self.spread + 0.2 * np.clip(gap / self.loss_before, 0, 3)

        # These serve only the report.
        own_harms = (rises - max(progress, 0) / (n - 1) - self.allowance) / unit
        self.slowness[rows] = 0.8 * self.slowness[rows] + 0.2 * (harms.clip(-3, 3) - own_harms.clip(-3, 3))
        self.harmful_rounds[rows] += harms > 0
        self.harmful_rounds *= self.harm_score > 0
        self.check_objective(((n - 1) * np.median(rises) - progress) / self.largest, learned)
        return np.bincount(rows, rises, n)

    def exclude_clients(self, places):
        self.opposes = (self.streak > 0) & ((self.score > 0.21) | (self.opposes > 0)) & (self.recent_rise > 0)
        min_score = np.maximum(np.where(self.is_harmful, 0, 0.3), np.sort(self.harm_score)[-1 - places])
        self.is_harmful = extend_selection(self.opposes, self.harm_score * (self.harm_score > min_score), self.f)
        is_cleared = ~self.is_misshapen & (self.harm_score <= -0.3)
        return extend_selection(self.is_harmful, self.score * (self.streak > 0) * ~is_cleared, self.f)

    def find_group(self):
        sample, m = self.sample[self.judged], len(self.judged)
        if self.f < 2 or m < 4:
            return np.zeros(self.n, bool)
        centres = np.random.default_rng(self.seed).choice(m, 101, replace=False) if m > 101 else np.arange(m)
        cosines, near = (values[centres] for values in compute_deviation_cosines(sample))
        threshold = (1 + max(np.median(near), 0)) / 2
        _, near_others = compute_deviation_cosines(sample[centres][near <= threshold])
        threshold = max(threshold, np.median(near_others) + 0.3)
        for row in sorted(cosines, key=lambda row: -row[row > threshold].sum()):
            group = self.judged[np.argsort(-row)[: (row > threshold).sum()]]
            measured = [gain for gain in self.recent_gain[group] if gain] or [0]
            gain = np.mean(measured) * len(group) / self.n
            if 2 <= len(group) <= m / 2 and gain <= 0.01 * self.spread**0.5:
                return np.isin(range(self.n), group[: self.f])
        return np.zeros(self.n, bool)

    def has_strong_evidence(self):
        min_rise = max(0.02, 0.6 * self.spread**0.5 * np.clip(self.spread, self.loss_before / self.largest, 1))
        is_material = (self.harm_score > 1.3) & (self.recent_rise > min_rise) & (self.spread < 1.5)
        is_confirmed = (self.harmful_rounds >= 5) & (self.recent_rise > 0.02) & (self.score > 0.05)
        is_confirmed &= self.harm_score - self.slowness > 0.3
        is_long = (self.harmful_rounds >= 6) & (self.recent_rise > 0.3 * self.spread**0.5)
        is_long &= self.harm_score > np.where(self.recent_rise > 0.02, 0.75, 1.3)
        is_confirmed |= is_long & (self.score > 0.05)
        opposes = self.opposes & ((self.recent_rise > 0.1 * self.spread**0.5) | (self.streak >= 8))
        is_opposed = self.is_strong & (opposes | self.is_misshapen | (self.harm_score == 0))
        return is_opposed | (self.is_harmful & (is_material | is_confirmed))

    def check_objective(self, median_rise, learned):
        self.median_rises = np.append(self.median_rises, np.clip(median_rise, -3, 3))
        rounds = len(self.median_rises)
        in_a_row = np.cumprod(self.median_rises[::-1] > 0).sum()
        is_steady = in_a_row >= 5 + (rounds - in_a_row)
        excess = self.median_rises.mean() - 0.02
        self.doubts_loss = excess > 0 and (self.doubts_loss or (is_steady and excess > learned))
