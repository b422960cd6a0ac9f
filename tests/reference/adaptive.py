"""`adaptive_mean` in plain NumPy, for one small array, and without declared sizes or trust."""

import numpy as np
from numpy.linalg import norm

from tests.reference.auto import AutoReferenceWithoutValidation
from tests.reference.screened import divide_safely


def find_top(values, place):
    return np.sort(values)[-1 - place]


def compute_cosine(a, b):
    return divide_safely(a @ b, norm(a) * norm(b))


def are_aligned(a, b):
    return compute_cosine(a, b) > max(0.15, np.tanh(2.5 / len(a) ** 0.5))


class AdaptiveMeanReference(AutoReferenceWithoutValidation):
    has_raised = False
    usual_norm = peak_median = 0.0
    last_step = None
    limit = 1.0
    ceiling = 3.0

    def run_round(self, f, updates, examples, statistics, model_norm):
        self.f = f
        self.examples = examples
        self.is_trusted = False
        self.is_gross = self.find_gross_faults(updates, statistics, model_norm)
        if self.is_gross.any():
            self.f = (len(updates) - 1) // 2
        return self.aggregate({sender: [update] for sender, update in enumerate(updates)})

    def find_gross_faults(self, u, statistics, model_norm):
        minority = (len(u) - 1) // 2
        lengths = norm(u, axis=1)
        median = find_top(lengths, minority)
        allowances = (self.examples / find_top(self.examples, minority)).clip(1, 6)
        is_copy = ((u[:, None] == u).all(2).sum(1) > 1) & (lengths > 1.5 * median)
        is_gross = is_copy | (statistics > 100 * allowances * find_top(statistics, minority))
        if self.f < is_gross.sum() <= minority:
            return is_gross

        work = (lengths / median).clip(1, allowances)
        gaps = lengths / median / work
        gap = find_top(gaps, self.f)
        is_long = gaps > gap**0.5
        z = self.clip_norms_and_entries(u / work[:, None])
        long = z[is_long].sum(0)
        short = z[~is_long].sum(0)
        if self.last_step is None or not are_aligned(-short, self.last_step):
            self.peak_median = max(self.peak_median, median)
        may_excuse = not self.has_raised and median <= 2 * self.peak_median
        is_harmless = gap <= 1.5 or find_top(norm(z - z.mean(0), axis=1) / norm(z, axis=1), minority) <= 1.2
        is_group = not is_harmless and all(are_aligned(row, long - row) for row in z[is_long])
        agrees = compute_cosine(long, short) > 0.15 if is_group else are_aligned(long, short)
        if gap <= 50 and (is_harmless or (may_excuse and agrees)):
            self.usual_norm = max(self.usual_norm, gap * median)
        elif may_excuse and gap * median <= 6 * self.usual_norm:
            pass
        elif may_excuse and is_group and not are_aligned(-long, short) and gap * median <= 0.5 * model_norm:
            self.usual_norm = self.peak_median = gap * median
        else:
            self.has_raised = True
            return is_long
        return np.zeros(len(u), bool)

    def damp_outliers(self):
        return super().damp_outliers() * self.pad_rows(~self.is_gross)

    def finalize_weights(self, factors):
        weights = super().finalize_weights(factors)
        step = weights @ self.sample
        replies = len(self.present)
        if self.last_step is not None:
            cosine = np.median([compute_cosine(row, self.last_step) for row in self.sample[:replies]])
            self.ceiling = max(1, self.ceiling * (1 + min(cosine, 0) ** 3))
            gain = 4 ** (min(cosine, compute_cosine(step, self.last_step)) - 0.3)
            self.limit = np.clip(gain * self.limit, 1, self.ceiling)
        self.last_step = step
        counts = factors * self.votes * self.pad_rows(self.examples)
        justified = self.examples.max() / np.median(self.examples) * self.n / replies
        shortening = norm(counts @ self.raw) / counts.sum() / norm(step)
        return max(1, min(shortening, justified, self.limit)) * weights
