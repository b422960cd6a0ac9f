"""The mean for federated learning, which clips each array and excludes clients that keep opposing the others."""

from __future__ import annotations

import math
import zlib
from dataclasses import dataclass
from typing import ClassVar, NamedTuple, Self

import numpy as np
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import ExtraError, SpecError
from byzflow.gram import Floats, Indices, matmul
from byzflow.operators import Exclusion, faults, param, sender_state, shared_state
from byzflow.passes import ArrayNorms, ArrayPasses, ClippedSum, ScreenedMixing, choose_sample
from byzflow_aggregators.auto import exclusion
from byzflow_aggregators.auto.array_limits import (
    MAX_NORM_RATIO,
    TINY,
    clip_sample,
    find_abnormal_shapes,
    limit_ratios,
    list_array_keys,
)
from byzflow_aggregators.auto.drift import add_to_drift, compute_drift_factors
from byzflow_aggregators.auto.exclusion import COLUMNS, Mask, find_reference
from byzflow_aggregators.auto.own_arrays import OwnClipping, clip_own_arrays
from byzflow_aggregators.auto.states import ScreeningState
from byzflow_aggregators.clamped_mean import FADING_NORM_RATIO, compute_absent_share, compute_shares, estimate_work

# This keeps the time linear in n.
MAX_PARTNERS = 101
DIRECTION_DECAY = 0.7
MAX_OPPOSITION = 0.5  # the part of an update against the majority's mean, in (f + 1)-th largest norms
# At 1.3, a class that only one client has is lost.
MAX_DISTANCE_RATIO = 2.0
DISTANCE_POWER = 4
MIN_DISTANCE = 0.3
REPORT_DECAY = 0.8
SEED_STEPS_PER_OCTAVE = 64  # coarse, so that rounding errors rarely change the seed


class Shares(NamedTuple):
    """The vote of each update, (n,), and the least total. `work` undoes the division of larger sites' updates."""

    votes: Floats
    min_total: float
    absent: float
    work: Floats | float
    allowances: Floats | float = 0.0
    """Added to the agreements. The model fits a large site best, so all others pull away from that site."""
    is_trusted: Mask | None = None
    sizes: Floats | None = None
    """The declared ones, relative to the largest."""
    fadings: Floats | float = 1.0
    """The factors by which extreme norms have lowered the votes."""

    def compute_total(self, factors: Floats) -> float:
        return max(float((self.votes * factors).sum()), self.min_total, TINY) + self.absent

    def compute_weights(self, factors: Floats) -> Floats:
        """Return the weights of the mean in which each vote is multiplied by a factor from 0 to 1."""
        weights: Floats = self.votes * factors * self.work / self.compute_total(factors)
        return weights

    def exempt_trusted(self, scales: Floats, limits: Floats) -> tuple[Floats, Floats]:
        """Return scales and limits that leave the trusted updates unclipped."""
        if self.is_trusted is None:
            return scales, limits
        return np.where(self.is_trusted, 1 / self.work, scales), np.where(self.is_trusted, np.inf, limits)


class Screening(NamedTuple):
    """The clipping of a round, a sample of the clipped updates, their agreements, and who is excluded."""

    scales: Floats
    limits: Floats
    sample: Floats
    agreements: Floats
    is_excluded: Mask
    drift_sample: Floats | None = None
    """The clipped updates on the coordinates of the drift, if that is tested."""

    def make_sum(self, weights: Floats) -> ClippedSum:
        return ClippedSum(self.scales, self.limits, weights)


@dataclass(frozen=True)
class ScreenedMean(ScreenedMixing):
    """Average updates, clipping each array and excluding up to f clients that keep opposing others. Needs n >= 2f + 1.

    The method is original to byzflow, and designed for federated learning. Exclusion needs several rounds, so in a
    custom loop, use `byzflow.RobustServer`. Pass updates as named arrays, since a flat vector counts as one array.

    1. Each array of an update is clipped to 1.5 times the (f + 1)-th largest L1, L2 and maximum norm of that array.
    2. An update loses weight if it points against the majority's mean, or lies over twice as far from it as the
       others. Its weight also decays once its norm exceeds 20 times the (f + 1)-th largest norm.
    3. A client is excluded while its recent updates have a clearly negative mean cosine with those of the others.
       The same holds while they are concentrated on a few coordinates, or exceed that norm. The client is still scored,
       and returns once its updates are normal again.
    4. The weights are divided by their sum, but at least by n - f.

    With `damp_drift=true`, an update also loses weight if it follows the sum of the earlier results far more than the
    others do, as under Min-Max, ALIE or PoisonedFL. An attacker that knows this test evades it.

    With `own_arrays=true`, the heads, experts or prototypes that few sites train are learned if more than 2f sites have
    such arrays. All that a site owns of one family is then clipped as one array, and B below is the largest such change
    of an honest site so far. A Flower server passes `are_partial` for arrays that only some clients send.

    In each array and each of the three norms, let B be the largest honest value. The result is at most 1.5 B, of which
    f attackers contribute at most 1.5 B f / (n - f). Proof: an (f + 1)-th largest value is at most B. This also holds
    if all excluded clients are honest, because their norms still count in step 1.

    Directions are compared on 1,024 coordinates, which `sample_seed` chooses. That seed is derived from all updates of
    the first round, so that no client knows it. An attacker that learns it can evade the comparison, but not the bound.

    `sample_weights` and `declared_sizes` work as in clamped_mean. The bound is stated without them. A site with
    a large declared size is excluded only on stronger evidence.

    An update that `trusted` marks is never clipped, lowered or excluded, and counts as the smallest in step 1. The
    bound then holds only for the others' part of the result.
    """

    name: ClassVar[str] = "screened_mean"
    per_row: ClassVar[tuple[str, ...]] = ("declared_sizes", "trusted")
    _damping_state: ClassVar[str] = "recent_damping"
    _lasting_state: ClassVar[dict[str, int]] = {"sender_evidence": COLUMNS}
    sender_evidence = sender_state(vector=True)
    recent_damping = sender_state()
    sample_seed = shared_state()
    drift_values = shared_state()
    drift_arrays = shared_state()
    family_members = shared_state()
    array_claims = sender_state(vector=True)
    f: int = faults()
    readmission: float = param(
        "share of the others' mean cosine that an excluded client must reach to return; with 0, it only must stop "
        "opposing them",
        0.0,
        ge=0,
        lt=1,
        kw_only=True,
    )
    damp_drift: bool = param("whether to damp updates that keep following the earlier results", False, kw_only=True)
    own_arrays: bool = param("whether to learn the heads or prototypes of single sites", False, kw_only=True)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        note = f"no kappa; unweighted, each array's norm is at most {MAX_NORM_RATIO:g} times the largest honest one"
        return Bounds(breakdown=0.5, note=note)

    def starting_from(self, row: int) -> Self:
        """Raise SpecError: the norm of a model would allow attackers far too much."""
        raise SpecError(f"{self} needs updates, and peers mix whole models: use a server, or 'auto'")

    def weights(  # type: ignore[override]
        self,
        arrays: ArrayPasses,
        state: ScreeningState[Floats],
        *,
        sample_weights: Tensor | None = None,
        declared_sizes: Tensor | None = None,
        absent_size: float = 0.0,
        trusted: Tensor | None = None,
        are_partial: bool = False,
    ) -> ClippedSum:
        """Return the sum."""
        if are_partial:
            return self._average_own_arrays(arrays, state, sample_weights, declared_sizes, trusted)
        shares = self._compute_shares(arrays, sample_weights, declared_sizes, absent_size, trusted)
        screening = self._screen_updates(arrays, state, shares)
        factors = limit_outliers(screening, self.f, shares.is_trusted)
        factors *= damp_drivers(arrays, screening, shares, state)
        weights = shares.compute_weights(factors * ~screening.is_excluded)
        track_drift(screening, weights, state)
        return screening.make_sum(weights)

    def explain_exclusion(self, state: ScreeningState[float]) -> Exclusion | None:
        return exclusion.explain_entry(state.sender_evidence)

    def _average_own_arrays(
        self,
        arrays: ArrayPasses,
        state: ScreeningState[Floats],
        claims: Tensor | None,
        sizes: Tensor | None,
        trusted: Tensor | None,
    ) -> ClippedSum:
        """Return the mean of each own array over its owners, and zero for all other arrays. It judges nobody."""
        votes, _ = compute_shares(self, arrays.n, claims, sizes)
        is_trusted = np.zeros(arrays.n, bool) if trusted is None else trusted.numpy() > 0
        usual = OwnClipping.from_norms(arrays.norms, self.f, is_trusted)
        scales, limits, is_own = clip_own_arrays(arrays, arrays.norms, usual, self.f, is_trusted, state)
        evidence = exclusion.resize_table(state.sender_evidence, COLUMNS)
        is_counted = is_own & (evidence[:, exclusion.EXCLUDED_ROUNDS] == 0)
        is_counted |= is_trusted & (arrays.norms.l2 > 0) & is_own.any(1, keepdims=True)
        shares = votes * is_counted
        shares /= np.maximum(shares.sum(1, keepdims=True), TINY)
        limits = np.where(is_trusted, np.inf, shares * limits)
        return ClippedSum(shares * np.where(is_trusted, 1, scales), limits, np.ones(arrays.n))

    def _compute_shares(
        self, arrays: ArrayPasses, claims: Tensor | None, sizes: Tensor | None, absent: float, trusted: Tensor | None
    ) -> Shares:
        votes, min_total = compute_shares(self, arrays.n, claims, sizes)
        absent = compute_absent_share(absent, sizes)
        is_trusted = None if trusted is None else (trusted.numpy() > 0) & arrays.is_finite
        if not self.f:
            return Shares(votes * arrays.is_finite, 0.0, 0.0, 1.0)
        squares = np.maximum(arrays.norms.row_squares, TINY)
        work: Floats | float = 1.0
        allowances: Floats | float = 0.0
        if sizes is not None:
            work = estimate_work(votes, squares)
            allowances = np.maximum(votes - votes.mean(), 0) / votes.sum()
        fadings = limit_ratios(squares / work**2, FADING_NORM_RATIO**2, self.f, is_trusted)
        if is_trusted is not None:
            fadings[is_trusted] = 1
        declared = None if sizes is None else votes
        votes = votes * fadings * arrays.is_finite
        return Shares(votes, min_total, absent, work, allowances, is_trusted, declared, fadings)

    def _screen_updates(self, arrays: ArrayPasses, state: ScreeningState[Floats], shares: Shares) -> Screening:
        """Return the decisions of this round, and update the state. Trusted updates are compared as clipped ones."""
        is_trusted = shares.is_trusted
        norms = ArrayNorms(*(values / shares.work for values in arrays.norms))
        if state.sample_seed is None:
            state.sample_seed = _derive_seed(norms)
        elif not isinstance(state.sample_seed, int) or state.sample_seed < 0:
            raise ExtraError(f"{self}: sample_seed must be an int >= 0, got {state.sample_seed!r:.80}")
        generator = np.random.default_rng(state.sample_seed)
        own = usual = OwnClipping.from_norms(norms, self.f, is_trusted)
        if self.own_arrays:
            own = clip_own_arrays(arrays, norms, usual, self.f, is_trusted, state)
        clipping = shares.exempt_trusted(own.scales / shares.work, own.limits)
        limits = usual.limits
        scales = usual.scales / shares.work  # an array that one site trains says nothing about its direction

        indices, positions = choose_sample(arrays.sizes * (limits[:, 0] > 0), generator)
        sample = clip_sample(arrays.pick_values(indices, positions), indices, scales, limits[:, :1])
        drift_sample = None
        if self.damp_drift and self.f and len(indices):
            drift_sample = _sample_for_drift(arrays, scales, limits, sample, state)
        sample = sample / max(float(limits.max()), TINY)

        evidence = state.sender_evidence = exclusion.resize_table(state.sender_evidence, COLUMNS + len(indices))
        agreements, coordinates = compare_directions(evidence[:, COLUMNS:], sample, self.f, generator)
        agreements += shares.allowances
        causes = find_abnormal_shapes(ArrayNorms(*(values * ~own.is_own for values in norms)), self.f, is_trusted)
        if is_trusted is not None:
            agreements[is_trusted] = 1
            causes[is_trusted] = exclusion.Shape.NORMAL
            evidence[is_trusted, :COLUMNS] = 0
        is_excluded = exclusion.add_round(evidence, agreements, causes, coordinates, self.f, self.readmission)
        return Screening(*clipping, sample, agreements, is_excluded, drift_sample)


def _sample_for_drift(
    arrays: ArrayPasses, scales: Floats, limits: Floats, sample: Floats, state: ScreeningState[Floats]
) -> Floats:
    """Return the clipped updates on the coordinates of the drift, which are usually those of the round's `sample`.

    They stay while an array is missing or clipped to zero. Only an array that moves for the first time changes them,
    and the drift then begins anew.
    """
    keys = list_array_keys(arrays)
    moving = [keys[index] for index in np.flatnonzero(limits[:, 0])]
    known = [] if state.drift_arrays is None else list(map(tuple, state.drift_arrays.tolist()))
    needed = list(dict.fromkeys(known + moving))
    state.drift_arrays = np.array(needed, np.int64)
    if needed != moving:
        places, positions = choose_sample(state.drift_arrays[:, 1], np.random.default_rng(state.sample_seed))
        index_by_key = {key: index for index, key in enumerate(keys)}
        indices = np.array([index_by_key.get(key, -1) for key in needed])[places]
        is_sent = indices >= 0
        values = arrays.pick_values(indices[is_sent], positions[is_sent])
        sample = np.zeros((arrays.n, len(indices)))
        sample[:, is_sent] = clip_sample(values, indices[is_sent], scales, limits)
    if needed != known:
        state.drift_values = np.zeros(sample.shape[1])
    return sample


def damp_drivers(
    arrays: ArrayPasses,
    screening: Screening,
    shares: Shares,
    state: ScreeningState[Floats],
    is_useful: Mask | None = None,
) -> Floats:
    """Return the factor of each weight by the drift test, (n,). Trusted and useful senders are exempt."""
    if screening.drift_sample is None or state.drift_values is None:
        return np.ones(arrays.n)
    is_present = arrays.norms.row_squares > 0
    factors = compute_drift_factors(screening.drift_sample, state.drift_values, is_present, shares.sizes)
    for is_exempt in shares.is_trusted, is_useful:
        if is_exempt is not None:
            factors[is_exempt] = 1
    state.recent_damping = REPORT_DECAY * state.recent_damping + (1 - REPORT_DECAY) * (1 - factors)
    state.recent_damping[state.recent_damping < exclusion.MIN_SCORE] = 0
    return factors


def track_drift(screening: Screening, weights: Floats, state: ScreeningState[Floats]) -> None:
    if screening.drift_sample is not None and state.drift_values is not None:
        state.drift_values = add_to_drift(state.drift_values, weights @ screening.drift_sample)


def _derive_seed(norms: ArrayNorms) -> int:
    levels = np.round(SEED_STEPS_PER_OCTAVE * np.log2(np.maximum(norms.l2[:8], TINY)))
    return zlib.crc32(np.sort(levels).astype("<i8").tobytes())


def compare_directions(
    directions: Floats, sample: Floats, f: int, generator: np.random.Generator
) -> tuple[Floats, int]:
    """Add a sample to the senders' recent directions. Return their agreements, and the number of used coordinates.

    Each coordinate is divided by its spread first. Otherwise a few large ones decide, such as the class biases.
    """
    directions *= DIRECTION_DECAY
    directions += sample / np.maximum(_compute_norms(sample.T), TINY)
    units = normalize_rows(directions)
    partners = units[choose_partners(len(units), generator)]
    return exclusion.compute_agreements(matmul(units, partners.T), f), int(partners.any(0).sum())


def choose_partners(n: int, generator: np.random.Generator) -> Indices | slice:
    """Return the rows with which each of n rows is compared."""
    return generator.choice(n, MAX_PARTNERS, replace=False) if n > MAX_PARTNERS else slice(None)


def limit_outliers(screening: Screening, f: int, is_trusted: Mask | None) -> Floats:
    """Return the factor of each weight, (n,). It limits attackers that stay below the threshold of the exclusion."""
    sample = screening.sample
    agreements = screening.agreements
    is_majority = -agreements <= find_reference(-agreements, f) + 1e-9  # ties must not depend on rounding
    lengths = _compute_norms(sample)
    unit = float(find_reference(lengths, f, is_trusted)[0])
    if not f or unit < math.sqrt(TINY):
        return np.ones(len(sample))
    means = sample[is_majority].sum(0) - sample * is_majority[:, None]  # each without the sender itself
    means /= (is_majority.sum() - is_majority)[:, None]
    oppositions = -np.einsum("ij,ij->i", sample, means) / np.maximum(_compute_norms(means), 1e-6 * unit)
    means -= sample
    distances = np.maximum(_compute_norms(means), MIN_DISTANCE * unit)
    opposition_factors = limit_ratios(np.maximum(oppositions, MAX_OPPOSITION * unit), 1.0, f, is_trusted)
    factors: Floats = opposition_factors * limit_ratios(distances, MAX_DISTANCE_RATIO, f, is_trusted) ** DISTANCE_POWER
    if is_trusted is not None:
        factors[is_trusted] = 1
    return factors


def normalize_rows(rows: Floats) -> Floats:
    return rows / np.maximum(_compute_norms(rows), TINY)[:, None]


def _compute_norms(rows: Floats) -> Floats:
    norms: Floats = np.sqrt(np.einsum("ij,ij->i", rows, rows))
    return norms
