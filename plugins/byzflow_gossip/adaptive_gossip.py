"""The rule of "auto" in a `GossipPeer` without sizes and without validation data."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np
import torch
from numpy.linalg import norm
from torch import Tensor

from byzflow.errors import SpecError
from byzflow.gram import Floats
from byzflow.operators import Exclusion, param, sender_state, shared_state
from byzflow.passes import ArrayPasses, ClippedSum, Neighbourhood, choose_sample
from byzflow_aggregators.auto.array_limits import MAX_NORM_RATIO, TINY, clip_sample, compute_array_limits
from byzflow_aggregators.auto.exclusion import USUAL_AGREEMENT, Mask, compute_agreements, find_reference, resize_table
from byzflow_aggregators.auto.gross_faults import (
    MAX_NORM_GAP,
    MIN_ALIGNMENT,
    RoundFacts,
    count_minority,
    find_gross_faults,
)
from byzflow_aggregators.auto.screened_mean import compare_directions
from byzflow_aggregators.bounded_mean import measure_products
from byzflow_gossip.screened_gossip import (
    MAX_RING_NEIGHBOURS,
    MIN_STRONG_ROUNDS,
    ScreenedGossip,
    choose_drift_coordinates,
)

UNKNOWN, USUAL, LARGE = range(3)
MAX_AGREEMENT_DROP = 0.2  # in one round; that of a peer with other classes falls more slowly
MIN_START_COSINE = 0.3  # a step of three times the model's norm still reaches it


@dataclass(frozen=True)
class AdaptiveGossip(ScreenedGossip):
    """Mix as screened_gossip does, with a larger f under gross faults. Needs n >= 2f + 1.

    The method is original to byzflow. It adds the first step of adaptive_mean to `screened_gossip(damp_drift=true)`:
    if more than f models are grossly off, the round leaves them out, and takes the largest minority as its f. The
    others share their weight. A neighbour whose first update was long, but neither opposed nor a replaced model, may
    have more data, so its norm is excused. A careful attacker avoids this test.

    `norm_allowances` multiply each model's limits. A `GossipPeer` grants up to 3 to a neighbour that returns after
    rounds with fewer than 2f + 1 peers. The proven bound on the result's norm stays.

    With `fully_connected=true`, three nodes are no ring, so each may exclude one that opposes the other two. A node
    with a class of its own does so in a few large coordinates. With `recent_directions=true`, it therefore stays: as in
    screened_mean, the test then uses several rounds, and weighs up to 1,024 coordinates equally. It judges only a node
    that disagreed in its first round, or has turned abruptly. A careful attacker evades that test, but not the bound.
    """

    name: ClassVar[str] = "adaptive_gossip"
    damp_drift: ClassVar[bool] = True  # type: ignore[misc]
    stackable: ClassVar[bool] = False
    per_row: ClassVar[tuple[str, ...]] = (*ScreenedGossip.per_row, "norm_allowances")
    first_size = sender_state()
    directions = sender_state(vector=True)  # these three only among three nodes
    last_agreement = sender_state()
    has_turned = sender_state()
    gross_rounds = sender_state()  # in a row
    has_raised = shared_state(0)
    usual_norm = shared_state(0.0)
    peak_median = shared_state(0.0)
    fully_connected: bool = param("whether all nodes are neighbours", False, kw_only=True)
    recent_directions: bool = param("whether three nodes compare directions as a server does", False, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.recent_directions and not self.fully_connected:
            raise SpecError(f"{self} ignores recent_directions: remove it, or set fully_connected=true")

    def weights(  # type: ignore[override]
        self,
        models: Neighbourhood,
        state: Any,
        *,
        weights: Tensor | None = None,
        bridges: Tensor | None = None,
        norm_allowances: Tensor | None = None,
    ) -> ClippedSum:
        """Return the sum of the models minus `round_start`. The weights sum to 1."""
        n = models.gram.n
        arrays = models._get_passes()
        updates, start = models._sample(choose_drift_coordinates(models.d))
        model_norm = math.hypot(*start.tolist()) * math.sqrt(models.d / len(start))
        facts = RoundFacts(np.ones(n), False, np.zeros(n, bool), np.zeros(n), model_norm)
        is_excused = _track_large_sites(models, _find_replaced_models(updates, start), state)
        is_gross = find_gross_faults(arrays, self.f, facts, state)
        if is_gross is None or (is_gross & ~is_excused).sum() <= self.f:
            state.gross_rounds[:] = 0
            return self._screen_models(models, state, weights, bridges, self._measure_work(models, norm_allowances))
        is_gross &= ~is_excused
        is_gross[self.reference_index] = False
        state.gross_rounds = np.where(is_gross, state.gross_rounds + 1, 0)
        shares = np.full(n, 1 / n) if weights is None else weights.numpy().copy()
        shares[is_gross] = 0
        shares /= max(shares.sum(), 1 - is_gross.mean())
        rule = replace(self, f=count_minority(arrays))
        return rule._screen_models(models, state, torch.from_numpy(shares), bridges)

    def _measure_agreements(
        self, models: Neighbourhood, cosines: Floats, coordinates: int, is_compared: Mask, state: Any
    ) -> tuple[Floats, int]:
        if not (self.fully_connected and models.gram.n == is_compared.sum() == 1 + MAX_RING_NEIGHBOURS):
            return super()._measure_agreements(models, cosines, coordinates, is_compared, state)
        if self.recent_directions:
            agreements, coordinates = _compare_recent_directions(models._get_passes(), self.f, state)
        else:
            agreements = compute_agreements(cosines, self.f).clip(-1, 1)
        own = self.reference_index
        # As at a server, a neighbour must agree less than both other models.
        agreements[own] = max(agreements[own], np.delete(agreements, own).min())
        return agreements, coordinates

    def _measure_work(self, models: Neighbourhood, allowances: Tensor | None) -> Floats | float:
        """Return the part of its allowance that each model needs to reach the usual norm."""
        if allowances is None:
            return 1.0
        lengths = np.sqrt(models.norms.row_squares)
        usual_length = np.maximum(find_reference(lengths, self.f), TINY)
        work: Floats = np.minimum(lengths / usual_length, allowances.numpy()).clip(1)
        return work

    def explain_exclusion(self, state: Any) -> Exclusion | None:
        if state.gross_rounds:
            return Exclusion("its model is far from those of most peers", state.gross_rounds >= MIN_STRONG_ROUNDS)
        return super().explain_exclusion(state)


def _compare_recent_directions(arrays: ArrayPasses, f: int, state: Any) -> tuple[Floats, int]:
    """Return the agreements of the server's test, and its number of coordinates. All nodes use the same ones."""
    generator = np.random.default_rng(0)
    scales, limits = compute_array_limits(arrays.norms, f)
    indices, positions = choose_sample(arrays.sizes * limits.any(1), generator)
    sample = clip_sample(arrays.pick_values(indices, positions), indices, scales, limits)
    is_new = ~state.directions.any(1)
    state.directions = resize_table(state.directions, len(indices))
    agreements, coordinates = compare_directions(state.directions, sample / max(limits.max(), TINY), f, generator)
    # A wrong exclusion parts three peers for good. So one that has only drifted into opposition is not judged.
    min_agreements = np.where(is_new, USUAL_AGREEMENT, state.last_agreement - MAX_AGREEMENT_DROP)
    state.has_turned[agreements < min_agreements] = 1
    state.last_agreement = agreements
    return np.where(state.has_turned, agreements, agreements.clip(np.median(agreements))), coordinates


def _find_replaced_models(updates: Floats, start: Floats) -> Mask:
    """Return the models that hardly resemble the one with which the round began."""
    ends = start + updates
    with np.errstate(all="ignore"):
        resembles = ends @ start > MIN_START_COSINE * norm(ends, axis=1) * norm(start)
    is_replaced: Mask = ~resembles & start.any()
    return is_replaced


def _track_large_sites(models: Neighbourhood, is_replaced: Mask, state: Any) -> Mask:
    """Return the models whose distance more data may explain. Peers report no sizes, but those show from the start."""
    lengths = np.sqrt(models.norms.row_squares)
    median = find_reference(lengths, count_minority(models._get_passes()))
    is_long = lengths > MAX_NORM_RATIO * median
    products, _ = measure_products(models.gram)
    along_others = products[:, ~is_long].sum(1)
    is_opposed = along_others < -MIN_ALIGNMENT * lengths * math.sqrt(abs(along_others[~is_long].sum()))
    is_plausible: Mask = ~is_replaced & (lengths <= MAX_NORM_GAP * median)
    first_sizes = np.where(is_long & is_plausible & ~is_opposed, LARGE, USUAL)
    state.first_size = np.where(state.first_size == UNKNOWN, first_sizes, state.first_size)
    is_plausible &= state.first_size == LARGE
    return is_plausible
