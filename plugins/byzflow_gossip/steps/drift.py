"""Damp the neighbours that keep following the recent change of the node's own model."""

from functools import lru_cache
from typing import Any

import numpy as np

from byzflow.errors import RowsError
from byzflow.gram import Floats, Indices
from byzflow.operators import sender_state, shared_state
from byzflow_aggregators.auto.steps.directions import COLUMNS
from byzflow_aggregators.auto.steps.drift import DAMPING_POWER, compute_drift_factors
from byzflow_aggregators.auto.steps.notation import Mask
from byzflow_gossip.steps.directions import NeighbourState
from byzflow_gossip.steps.peers import MAX_RING_NEIGHBOURS, ModelClipping, Peers

# The early progress, or a catch-up, must not hide a later attack.
DRIFT_DECAY = 0.95
# Few coordinates save time with thousands of small models. With too few, a cosine is large by chance.
DRIFT_SHARE = 1 / 8
MIN_DRIFT_COORDINATES = 256
MAX_DRIFT_COORDINATES = 1024
MAX_DRIFT_VALUE = 1e30  # the state is float32
DRIFT_SCORE = COLUMNS  # one more column of the evidence
AVERAGING_RATE = 0.2  # the weight of the latest round in that score, and in the recent damping
MIN_AVERAGE = 0.1  # less is forgotten, so that most neighbours need no state


class PeerDriftState(NeighbourState):
    recent_damping: Floats = sender_state(vector=True)  # one number, as at a server; only vectors can be stacked
    drift_origin: Floats | None = shared_state()  # the model minus the drift, so that a catch-up counts too
    frozen_arrays: Any = shared_state()  # 1 for each array that has never moved; only if there is one


def list_moving_sizes(peers: Peers, clipping: ModelClipping, state: PeerDriftState) -> Indices:
    """Return the number of coordinates in each array, with 0 for a frozen one."""
    is_trained = peers.models.norms.peaks[..., peers.own] > 0
    return peers.models._get_coordinates().sizes * _track_moving_arrays(is_trained, clipping.is_changed, state)


def damp_neighbours(peers: Peers, mixing: Floats, sizes: Indices, state: PeerDriftState) -> Floats:
    """Return the changed mixing weights. `sizes` are those of `list_moving_sizes`."""
    if not sizes.any():
        return mixing
    places = choose_drift_coordinates(int(sizes.sum()))
    coordinates = peers.models._get_coordinates()
    skipped = np.cumsum(coordinates.sizes - sizes)
    sample, start = coordinates.sample(places + skipped[sizes.cumsum().searchsorted(places, "right")])
    drift = _advance_drift(start, state)
    is_compared = peers.is_compared
    if peers.bridges is not None:
        is_compared = is_compared & (peers.bridges.numpy() == 0)
    has_enough = is_compared.sum(-1, keepdims=True) > max(1 + MAX_RING_NEIGHBOURS, 2 * peers.f)
    evidence = 1 - compute_drift_factors(sample, drift, is_compared & has_enough)
    evidence[..., peers.own] = 0
    # Among few models, one often stands out by chance. So a single round never damps.
    scores = _update_average(state.sender_evidence[..., DRIFT_SCORE], evidence)
    state.sender_evidence[..., DRIFT_SCORE] = scores
    factors = np.maximum(scores / AVERAGING_RATE, 1) ** -DAMPING_POWER
    state.recent_damping = _update_average(state.recent_damping, 1 - factors[..., None])
    mixing *= factors
    mixing /= mixing.sum(-1, keepdims=True)
    return mixing


def _track_moving_arrays(is_trained: Mask, is_changed: Mask, state: PeerDriftState) -> Mask:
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


def _advance_drift(start: Floats, state: PeerDriftState) -> Floats:
    """Return the fading sum of the node's earlier steps, (..., k), from its model. Without a state, that is zero."""
    start = start.clip(-MAX_DRIFT_VALUE, MAX_DRIFT_VALUE)
    drift = np.zeros_like(start)
    if state.drift_origin is not None and np.shape(state.drift_origin) == start.shape:
        drift = start - state.drift_origin
        drift[np.isnan(drift)] = 0
    state.drift_origin = (start - DRIFT_DECAY * drift).astype(np.float32)
    return drift


@lru_cache(maxsize=64)
def choose_drift_coordinates(d: int) -> Indices:
    """Return one coordinate from each of equal stretches. They are no secret, since the test can be evaded anyway."""
    count = min(d, MAX_DRIFT_COORDINATES, max(int(DRIFT_SHARE * d), MIN_DRIFT_COORDINATES))
    places = np.arange(count) + np.random.default_rng(0).random(count)
    return (places * d / count).astype(np.int64)
