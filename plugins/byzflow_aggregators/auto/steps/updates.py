"""The updates of a server's round with their votes, from which any factors k give the weights of the mean M(k)."""

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
from torch import Tensor

from byzflow.gram import Floats, Indices
from byzflow.passes import ArrayNorms, ArrayPasses
from byzflow_aggregators.auto.steps.notation import TINY, Mask, find_reference, limit_ratios
from byzflow_aggregators.clamped_mean import FADING_NORM_RATIO, compute_absent_share, compute_shares, estimate_work


def scale_trusted(squares: Floats, trusted_norms: Tensor | None) -> Floats | float:
    """Return the factors, at most 1, that keep the trusted updates within their L2 norms."""
    if trusted_norms is None:
        return 1.0
    lengths = np.sqrt(squares)
    max_lengths = trusted_norms.double().numpy()
    factors: Floats = np.divide(max_lengths, lengths, out=np.ones_like(lengths), where=lengths > max_lengths)
    return factors


@dataclass
class Updates:
    """The arguments of a rule's call, and what follows from them alone. Each array of values is (n,).

    Attributes
    ----------
    full_votes, votes : each update's share, before and after `fadings`, the factors for extreme norms.
    sizes : the declared ones, relative to the largest.
    work : the factor by which a larger site's update is divided before the clipping, and multiplied in the mean.
    is_reply : False for the zero updates that stand for missing senders.
    """

    rule: Any
    arrays: ArrayPasses
    sample_weights: Tensor | None = None
    declared_sizes: Tensor | None = None
    absent_size: float = 0.0
    trusted: Tensor | None = None
    trusted_norms: Tensor | None = None
    reported_examples: Tensor | None = None
    neutral_votes: int = 0

    def __post_init__(self) -> None:
        self.n = self.arrays.n
        self.f: int = self.rule.f
        self.squares = self.arrays.norms.row_squares
        self.is_reply = np.arange(self.n) < self.n - self.neutral_votes
        self.full_votes, self._min_total = compute_shares(self.rule, self.n, self.sample_weights, self.declared_sizes)
        self._absent_share = compute_absent_share(self.absent_size, self.declared_sizes)
        self.is_trusted: Mask | None = None
        self.sizes: Floats | None = None
        self.work: Floats | float = 1.0
        self.fadings: Floats | float = 1.0
        if self.f:
            self._fade_extreme_norms()
        else:  # this is the plain mean
            self._min_total = self._absent_share = 0.0
        self.votes: Floats = self.full_votes * self.fadings * self.arrays.is_finite

    def _fade_extreme_norms(self) -> None:
        squares = np.maximum(self.squares, TINY)
        if self.trusted is not None:
            self.is_trusted = (self.trusted.numpy() > 0) & self.arrays.is_finite
        if self.declared_sizes is not None:
            self.sizes = self.full_votes
            self.work = estimate_work(self.sizes, squares)
        fadings = limit_ratios(squares / self.work**2, FADING_NORM_RATIO**2, self.f, self.is_trusted)
        self.fadings = self.spare_trusted(fadings)

    def with_f(self, f: int) -> Updates:
        """Return them for a larger f, without `sample_weights`, whose claims are capped for the smaller one."""
        return replace(self, rule=replace(self.rule, f=f), sample_weights=None)

    @cached_property
    def norms(self) -> ArrayNorms:
        """The norms of each array, for one unit of work."""
        return ArrayNorms(*(values / self.work for values in self.arrays.norms))

    @cached_property
    def examples(self) -> Floats:
        """The weights of FedAvg's step: the declared sizes, else the reported ones, else equal ones."""
        if self.sizes is not None:
            return self.sizes
        if self.reported_examples is None:
            return np.ones(self.n)
        examples: Floats = np.nan_to_num(self.reported_examples.double().numpy()).clip(min=0)
        return examples

    @cached_property
    def judged(self) -> Indices:
        """The rows that are neither trusted nor zero, like those of absent clients."""
        return np.flatnonzero(self.squares if self.is_trusted is None else np.where(self.is_trusted, 0, self.squares))

    @cached_property
    def has_majority(self) -> bool:
        """Whether more than f updates are nonzero. A trusted one counts as the smallest."""
        return bool(find_reference(self.squares, self.f, self.is_trusted).any())

    def spare_trusted(self, factors: Floats) -> Floats:
        """Return the factors with 1 for each trusted update."""
        return factors if self.is_trusted is None else np.where(self.is_trusted, 1, factors)

    def unclip_trusted(self, scales: Floats, limits: Floats) -> tuple[Floats, Floats]:
        """Return scales and limits that leave the trusted updates unclipped, up to their `trusted_norms`."""
        if self.is_trusted is None:
            return scales, limits
        trusted_scales = scale_trusted(self.squares, self.trusted_norms) / self.work
        return np.where(self.is_trusted, trusted_scales, scales), np.where(self.is_trusted, np.inf, limits)

    def compute_total(self, factors: Floats) -> float:
        return max(float((self.votes * factors).sum()), self._min_total, TINY) + self._absent_share

    def compute_weights(self, factors: Floats) -> Floats:
        """Return the weights of the mean in which each vote is multiplied by a factor from 0 to 1."""
        weights: Floats = self.votes * factors * self.work / self.compute_total(factors)
        return weights
