"""The sequential tests of `monitored_mean`, in plain NumPy: a matrix for the sketch, and loops over senders."""

import hashlib
import math

import numpy as np


def make_sketch_matrix(sizes):
    """Return (d, buckets). Each row has one entry, its coordinate's sign."""
    random_bytes = hashlib.shake_128(b"byzflow").digest(65521)
    total = sum(map(math.sqrt, sizes))
    buckets = []
    for size in filter(None, sizes):
        count = min(size, max(1, round(512 * math.sqrt(size) / total)))
        first = buckets[-1] + 1 if buckets else 0
        for k in range(count):
            buckets += [first + k] * ((k + 1) * size // count - k * size // count)
    matrix = np.zeros((len(buckets), buckets[-1] + 1))
    for position, bucket in enumerate(buckets):
        matrix[position, bucket] = 1 if random_bytes[position % 65521] % 2 else -1
    return matrix


class BiasReference:
    def __init__(self, n, f, sizes):
        self.n, self.f = n, f
        self.matrix = make_sketch_matrix(sizes)
        self.sums = np.zeros((n, self.matrix.shape[1]))
        self.variances = np.zeros(self.matrix.shape[1])
        self.spreads, self.walks, self.evidence, self.steps, self.exclusions = np.zeros((5, n))
        self.pair_squares, self.pair_walk = np.zeros(n), 0.0
        self.symptom_evidence = np.zeros((3, n))
        self.persistence = 0.0
        self.threshold = math.log(1e5 * n)

    def find_reference(self, values):
        return np.sort(values, axis=0)[-1 - self.f]

    def discount(self, log_ratio):
        repeats = self.persistence / 1.5 if self.persistence > 2 else 1
        return log_ratio / repeats - 0.05

    def add_scores(self, scores):
        """Advance the evidence of the three other symptoms. This comes first in a step."""
        for evidence, likelihoods in zip(self.symptom_evidence, np.exp(3 * scores), strict=True):
            for i in range(self.n):
                surplus = max(evidence[i] - self.threshold, 0)
                gain = self.discount(math.log(likelihoods[i] / likelihoods.mean()))
                evidence[i] = max(evidence[i] - 0.1 * surplus + gain, 0)

    def add_pair_steps(self, whitened):
        for i in range(self.n):
            step, direction = whitened[i] - whitened[(i + 1) % self.n], self.sums[i] - self.sums[(i + 1) % self.n]
            norms = np.linalg.norm(step) * np.linalg.norm(direction)
            cosine = step @ direction / norms if norms else 0
            length = 0.99 * math.sqrt(self.pair_squares[i])
            self.pair_squares[i] = (length + cosine) ** 2 + 1 - cosine**2
        self.pair_walk = 0.99**2 * self.pair_walk + 1

    def add_step(self, rows, shares, was_faulty, is_faulty):
        """`was_faulty` and `is_faulty` are the exclusions for other symptoms, before and after this step."""
        included = [i for i in range(self.n) if not was_faulty[i] and not self.steps[i]]
        sketches = shares[:, None] * (rows @ self.matrix)
        deviations = sketches - sketches[included].mean(0)
        scales = np.sqrt(self.variances + 0.1 * self.variances.mean() + 1e-30)
        self.add_pair_steps(rows @ self.matrix / scales)
        whitened = deviations / scales
        whitened /= self.find_reference(np.linalg.norm(whitened, axis=1))
        gains = np.array([self.compute_gain(i, whitened, included) for i in range(self.n)])
        for i in range(self.n):
            surplus = max(self.evidence[i] - self.threshold, 0)
            self.evidence[i] = max(self.evidence[i] - 0.1 * surplus + gains[i], 0)
            whitened[i] *= min(1, 3 / np.linalg.norm(whitened[i]))
        self.sums = 0.99 * self.sums + whitened
        self.walks = 0.99**2 * self.walks + self.n / (self.n - 1) * ((whitened - whitened.mean(0)) ** 2).sum(1)
        squares = self.find_reference(deviations**2)
        self.variances = 0.98 * self.variances + squares / squares.sum()
        is_confirmed = self.find_far_senders() & (self.evidence > self.threshold) & (gains > 0) & ~is_faulty
        self.evidence[is_faulty] = np.minimum(self.evidence[is_faulty], self.threshold / 2)
        self.exclude_senders(is_confirmed, is_faulty)

    def compute_gain(self, i, whitened, included):
        if not self.sums[i].any():
            return -0.05
        members = [i, *(j for j in included if j != i)]
        along = whitened[members] @ self.sums[i] / np.linalg.norm(self.sums[i])
        self.spreads[i] = 0.9 * self.spreads[i] + 0.1 * along.var() if self.spreads[i] else along.var()
        likelihoods = np.exp(along / math.sqrt(self.spreads[i]))
        return self.discount(math.log(0.3 + 0.7 * likelihoods[0] / likelihoods.mean()))

    def find_far_senders(self):
        distances, persistences = np.zeros((2, self.n))
        for i in range(self.n):
            squares = ((self.sums - self.sums[i]) ** 2).sum(1)
            distances[i] = math.sqrt(sorted(squares)[self.f])
            persistences[i] = sorted(squares / (self.walks + self.walks[i]))[self.f]
        limit = sorted(self.pair_squares)[-1 - 2 * self.f] / self.pair_walk
        self.persistence = max(0.997 * self.persistence, min(self.find_reference(persistences), limit))
        is_far = distances > 1.25 * self.find_reference(distances)
        if self.persistence > 1.5:
            return is_far & (persistences > 6 * self.persistence)
        return is_far

    def exclude_senders(self, is_confirmed, is_faulty):
        was_excluded = self.steps > 0
        steps = np.where(is_confirmed, 100 * 2 ** np.minimum(self.exclusions, 4), self.steps - was_excluded)
        candidates = [i for i in range(self.n) if steps[i] and not is_faulty[i]]
        candidates.sort(key=lambda i: -self.evidence[i] - 2 * was_excluded[i])
        steps[candidates[self.f - is_faulty.sum() :]] = 0
        self.steps = steps
        self.exclusions += was_excluded & (steps == 0)
