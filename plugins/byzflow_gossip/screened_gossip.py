"""Plain gossip, with the clipping and the exclusion of screened_mean."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.errors import RowsError
from byzflow.gram import Floats
from byzflow.operators import Exclusion, faults, param, sender_state, shared_state
from byzflow.passes import ArrayNorms, ClippedSum, Neighbourhood, ScreenedMixing
from byzflow_aggregators.auto import exclusion
from byzflow_aggregators.auto.array_limits import compute_array_limits, find_abnormal_shapes, limit_ratios
from byzflow_aggregators.auto.drift import DAMPING_POWER, compute_drift_factors
from byzflow_aggregators.auto.exclusion import Mask
from byzflow_aggregators.bounded_mean import measure_products
from byzflow_gossip.clamped_gossip import ClampedGossip

MAX_RING_NEIGHBOURS = 2
MIN_STRONG_ROUNDS = 3
# The early progress, or a catch-up, must not hide a later attack.
DRIFT_DECAY = 0.95
# Few coordinates save time with thousands of small models. With too few, a cosine is large by chance.
DRIFT_SHARE = 1 / 8
MIN_DRIFT_COORDINATES = 256
MAX_DRIFT_COORDINATES = 1024
MAX_DRIFT_VALUE = 1e30  # the state is float32
DRIFT_SCORE = exclusion.COLUMNS  # one more column of the evidence
AVERAGING_RATE = 0.2  # the weight of the latest round in that score, and in the recent damping
MIN_AVERAGE = 0.1  # less is forgotten, so that most neighbours need no state


@dataclass(frozen=True)
class ScreenedGossip(ScreenedMixing):
    """Mix all models, but clip each array and exclude up to f neighbours that oppose the others. Needs n >= 2f + 1.

    The method is original to byzflow. It has the weights, keyword arguments and proven bound of clamped_gossip. The
    neighbours' models minus `round_start` are clipped by array and scored as in screened_mean, on all their
    coordinates. An excluded neighbour counts as missing, so the local model gets its weight. It is still scored, and
    returns by itself.

    `bridges` marks the neighbours that link the node to another cluster; a federation finds them in its graph. They
    are clipped but not down-weighted for their norm, and not excluded for their direction: honest clusters pull such a
    node in opposite ways. A node with only two neighbours excludes neither for its direction, since two exclusions
    split a ring.

    With `damp_drift=true`, a neighbour also loses weight if it keeps following the recent change of `round_start` far
    more than the others do, as under Min-Max or ALIE. Bridges and rings are exempt, and frozen arrays do not count.
    An attacker that knows this test evades it.

    Pass the state to the next call. It has up to eight numbers for each neighbour against which there is evidence, and
    up to 1,024 for the drift.
    """

    name: ClassVar[str] = "screened_gossip"
    vectors: ClassVar[tuple[str, ...]] = ("round_start",)
    per_row: ClassVar[tuple[str, ...]] = ("bridges",)
    permutation_equivariant: ClassVar[bool] = False
    starts_from_own: ClassVar[bool] = True
    stackable: ClassVar[bool] = True
    _stacked_state: ClassVar[tuple[str, ...]] = ("drift_origin", "frozen_arrays")
    _damping_state: ClassVar[str] = "recent_damping"
    sender_evidence = sender_state(vector=True)
    recent_damping = sender_state(vector=True)  # one number, as in screened_mean; only vectors can be stacked
    drift_origin = shared_state()  # the model minus the drift, so that a catch-up with the neighbours counts too
    frozen_arrays = shared_state()  # 1 for each array that has never moved; only if there is one
    f: int = faults("number of neighbours that may be Byzantine")
    reference_index: int = param("index of the node's own model", 0, ge=0, kw_only=True)
    damp_drift: bool = param("whether to damp models that keep following the earlier results", False, kw_only=True)

    @property
    def _weighting(self) -> ClampedGossip:
        return _make_weighting(self.f, self.reference_index)

    @property
    def min_senders(self) -> int:
        """2f + 1, and reference_index + 1."""
        return self._weighting.min_senders

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        return self._weighting.bounds(n, f, d)

    def without(self, rejected: tuple[int, ...], n: int) -> Self:
        """Return the aggregator with the index of the own row among the rows left."""
        return self.starting_from(self._weighting.without(rejected, n).reference_index)

    def weights(  # type: ignore[override]
        self, models: Neighbourhood, state: Any, *, weights: Tensor | None = None, bridges: Tensor | None = None
    ) -> ClippedSum:
        """Return the sum of the models minus `round_start`. The weights sum to 1."""
        return self._screen_models(models, state, weights, bridges)

    def _screen_models(
        self,
        models: Neighbourhood,
        state: Any,
        weights: Tensor | None,
        bridges: Tensor | None,
        work: Floats | float = 1.0,
    ) -> ClippedSum:
        """Each difference may be `work` times as long as the limits of the others."""
        own = self.reference_index
        mixing = self._weighting._weigh_models(models.gram, models.powers, weights, work).weights
        scales, limits = compute_array_limits(ArrayNorms(*(values / work for values in models.norms)), self.f)
        limits *= work
        sizes = np.array([models.d])  # of the arrays that count
        if self.damp_drift and self.f:
            is_trained = models.norms.peaks[..., own] > 0
            sizes = models._list_sizes() * _track_moving_arrays(is_trained, limits[..., own] > 0, state)
        scales[..., own] = 1
        limits[..., own] = np.inf

        products, squares = measure_products(models.gram)
        inverse_norms = np.where(models.norms.row_squares > 0, squares**-0.5, 0)
        products *= inverse_norms[..., None]
        products *= inverse_norms[..., None, :]
        is_compared = models.norms.row_squares > 0
        if weights is not None:
            is_compared &= weights.numpy() > 0  # the copies that stand for missing neighbours have none
        agreements, coordinates = self._measure_agreements(
            models, products, int(sizes.sum()) or models.d, is_compared, state
        )
        causes = find_abnormal_shapes(models.norms, self.f)
        causes[..., own] = exclusion.Shape.NORMAL
        if bridges is not None:
            is_bridge = (bridges.numpy() > 0) & (causes == exclusion.Shape.NORMAL) & np.isfinite(squares)
            agreements[is_bridge] = 1
            fadings = limit_ratios(squares, ClampedGossip.fading_norm_ratio**2, self.f)
            np.divide(mixing, fadings, out=mixing, where=is_bridge & (fadings > 0))
            mixing /= mixing.sum(-1, keepdims=True)

        columns = DRIFT_SCORE + 1 if self.damp_drift else exclusion.COLUMNS
        evidence = state.sender_evidence = exclusion.resize_table(state.sender_evidence, columns)
        mixing[exclusion.add_round(evidence, agreements, causes, coordinates, self.f)] = 0
        mixing[..., own] += 1 - mixing.sum(-1)
        if self.damp_drift and self.f and sizes.any():
            mixing *= self._damp_drivers(models, sizes, state, is_compared, bridges)
            mixing /= mixing.sum(-1, keepdims=True)
        return ClippedSum(scales, limits, mixing)

    def _measure_agreements(
        self, models: Neighbourhood, cosines: Floats, coordinates: int, is_compared: Mask, state: Any
    ) -> tuple[Floats, int]:
        """Return each model's agreement, (..., n), and the number of coordinates on which it was measured."""
        agreements = exclusion.compute_agreements(cosines, self.f).clip(-1, 1)
        agreements[..., self.reference_index] = 1
        if models.gram.n - 1 <= MAX_RING_NEIGHBOURS:
            agreements[:] = 1
        return agreements, coordinates

    def _damp_drivers(
        self, models: Neighbourhood, sizes: NDArray[np.int64], state: Any, is_compared: Mask, bridges: Tensor | None
    ) -> Floats:
        """Return the factor of each weight by the drift test, (..., n), and update the state."""
        places = choose_drift_coordinates(int(sizes.sum()))
        skipped = np.cumsum(models._list_sizes() - sizes)
        sample, start = models._sample(places + skipped[sizes.cumsum().searchsorted(places, "right")])
        drift = _advance_drift(start, state)
        if bridges is not None:
            is_compared &= bridges.numpy() == 0
        is_compared &= is_compared.sum(-1, keepdims=True) > max(1 + MAX_RING_NEIGHBOURS, 2 * self.f)
        evidence = 1 - compute_drift_factors(sample, drift, is_compared)
        evidence[..., self.reference_index] = 0
        # Among few models, one often stands out by chance. So a single round never damps.
        scores = _update_average(state.sender_evidence[..., DRIFT_SCORE], evidence)
        state.sender_evidence[..., DRIFT_SCORE] = scores
        factors: Floats = np.maximum(scores / AVERAGING_RATE, 1) ** -DAMPING_POWER
        state.recent_damping = _update_average(state.recent_damping, 1 - factors[..., None])
        return factors

    def explain_exclusion(self, state: Any) -> Exclusion | None:
        """No monitor follows a peer's exclusions over the rounds, so only a lasting one is strong."""
        reason = exclusion.explain_entry(state.sender_evidence)
        if reason is None or state.sender_evidence[exclusion.EXCLUDED_ROUNDS] >= MIN_STRONG_ROUNDS:
            return reason
        return Exclusion(reason.reason, False, reason.agreement)


def _track_moving_arrays(is_trained: Mask, is_changed: Mask, state: Any) -> Mask:
    """Return the arrays that count, (arrays,). A further one restarts the drift.

    These are the ones that more than f models change at first, and that the node itself trains. Later, the neighbours'
    frozen arrays can differ by rounding.
    """
    was_moving = np.zeros_like(is_trained)
    if state.drift_origin is not None:
        was_moving |= ~np.isnan(state.drift_origin[..., :1])
    if np.shape(state.frozen_arrays) == was_moving.shape:
        was_moving &= state.frozen_arrays != 1
    is_moving = is_trained | np.where(was_moving.any(-1, keepdims=True), was_moving, is_changed)
    restarts = was_moving.any(-1) & (is_moving != was_moving).any(-1)
    first: Mask = np.atleast_2d(is_moving)[0]
    if (is_moving != first).any() or restarts.any() != restarts.all():
        raise RowsError("the problems of this stack train different arrays")  # each then runs alone
    if restarts.any():
        state.drift_origin = None
    if restarts.any() or first.any() != first.all():
        state.frozen_arrays = (~is_moving).astype(np.float32)
    return first


def _update_average(average: Floats, latest: Floats) -> Floats:
    updated = average + AVERAGING_RATE * (latest - average)
    return np.where(updated < MIN_AVERAGE, 0, updated)


def _advance_drift(start: Floats, state: Any) -> Floats:
    """Return the fading sum of the node's earlier steps, (..., k), from its model. Without a state, that is zero."""
    start = start.clip(-MAX_DRIFT_VALUE, MAX_DRIFT_VALUE)
    drift = np.zeros_like(start)
    if np.shape(state.drift_origin) == start.shape:
        drift = start - state.drift_origin
        drift[np.isnan(drift)] = 0
    state.drift_origin = (start - DRIFT_DECAY * drift).astype(np.float32)
    return drift


@lru_cache(maxsize=64)
def choose_drift_coordinates(d: int) -> NDArray[np.int64]:
    """Return one coordinate from each of equal stretches. They are no secret, since the test can be evaded anyway."""
    count = min(d, MAX_DRIFT_COORDINATES, max(int(DRIFT_SHARE * d), MIN_DRIFT_COORDINATES))
    places = np.arange(count) + np.random.default_rng(0).random(count)
    return (places * d / count).astype(np.int64)


@lru_cache(maxsize=64)
def _make_weighting(f: int, own: int) -> ClampedGossip:
    return ClampedGossip(f, reference_index=own)
