"""Compare the directions of the models, and give the node the weight of the neighbours that keep opposing them."""

import numpy as np

from byzflow.gram import Floats, Indices
from byzflow.operators import Exclusion, sender_state
from byzflow.passes import ArrayPasses
from byzflow_aggregators.auto.steps.directions import (
    EXCLUDED_ROUNDS,
    USUAL_AGREEMENT,
    Shape,
    add_round,
    compute_agreements,
    explain_entry,
    find_abnormal_shapes,
    track_directions,
)
from byzflow_aggregators.auto.steps.notation import (
    TINY,
    clip_sample,
    compute_array_limits,
    limit_ratios,
    pick_sample,
    resize_table,
)
from byzflow_gossip.clamped_gossip import ClampedGossip
from byzflow_gossip.steps.peers import MAX_RING_NEIGHBOURS, Peers

# No monitor follows a peer's exclusions over the rounds, so only a lasting one is strong.
MIN_STRONG_ROUNDS = 3
MAX_AGREEMENT_DROP = 0.2  # in one round; that of a peer with other classes falls more slowly


class NeighbourState:
    sender_evidence: Floats = sender_state(vector=True)


class ThreePeerState:
    directions: Floats = sender_state(vector=True)
    last_agreement: Floats = sender_state()
    has_turned: Floats = sender_state()  # 0 or 1


def compare_directions(
    peers: Peers, sizes: Indices, fully_connected: bool, recent_directions: bool, state: ThreePeerState
) -> tuple[Floats, int]:
    """Return each model's agreement, (..., n), and the number of coordinates on which it was measured."""
    n = peers.models.gram.n
    agreements = compute_agreements(_compute_cosines(peers), peers.f).clip(-1, 1)
    coordinates = int(sizes.sum()) or peers.models.d
    if fully_connected and n == peers.is_compared.sum() == 1 + MAX_RING_NEIGHBOURS:  # three such peers are no ring
        if recent_directions:
            agreements, coordinates = _compare_recent_directions(peers.models._get_coordinates().passes, peers.f, state)
        # As at a server, a neighbour must agree less than both other models.
        agreements[peers.own] = max(agreements[peers.own], np.delete(agreements, peers.own).min())
    elif n - 1 <= MAX_RING_NEIGHBOURS:  # two exclusions would split a ring
        agreements[:] = 1
    else:
        agreements[..., peers.own] = 1
    return agreements, coordinates


def _compute_cosines(peers: Peers) -> Floats:
    inverse_norms = np.where(peers.has_moved, peers.squares**-0.5, 0)
    cosines: Floats = peers.products * inverse_norms[..., None]
    cosines *= inverse_norms[..., None, :]
    return cosines


def exclude_opposed(
    peers: Peers, mixing: Floats, agreements: Floats, coordinates: int, state: NeighbourState
) -> Floats:
    """Add this round to the evidence, and return the changed mixing weights."""
    causes = find_abnormal_shapes(peers.models.norms, peers.f)
    causes[..., peers.own] = Shape.NORMAL
    if peers.bridges is not None:  # honest clusters pull such a neighbour in opposite ways, and far
        is_bridge = (peers.bridges.numpy() > 0) & (causes == Shape.NORMAL) & np.isfinite(peers.squares)
        agreements[is_bridge] = 1
        fadings = limit_ratios(peers.squares, ClampedGossip.fading_norm_ratio**2, peers.f)
        np.divide(mixing, fadings, out=mixing, where=is_bridge & (fadings > 0))
        mixing /= mixing.sum(-1, keepdims=True)
    mixing[add_round(state.sender_evidence, agreements, causes, coordinates, peers.f)] = 0
    mixing[..., peers.own] += 1 - mixing.sum(-1)
    return mixing


def explain_neighbour(entry: Floats) -> Exclusion | None:
    reason = explain_entry(entry)
    if reason is None or entry[EXCLUDED_ROUNDS] >= MIN_STRONG_ROUNDS:
        return reason
    return Exclusion(reason.reason, False, reason.agreement)


def _compare_recent_directions(arrays: ArrayPasses, f: int, state: ThreePeerState) -> tuple[Floats, int]:
    """Return the agreements of the server's test, and its number of coordinates. All nodes use the same ones."""
    generator = np.random.default_rng(0)
    scales, limits = compute_array_limits(arrays.norms, f)
    sample = clip_sample(*pick_sample(arrays, limits, generator), scales, limits)
    is_new = ~state.directions.any(1)
    state.directions = resize_table(state.directions, sample.shape[1])
    agreements, coordinates = track_directions(state.directions, sample / max(limits.max(), TINY), f, generator)
    # A wrong exclusion parts three peers for good. So one that has only drifted into opposition is not judged.
    min_agreements = np.where(is_new, USUAL_AGREEMENT, state.last_agreement - MAX_AGREEMENT_DROP)
    state.has_turned[agreements < min_agreements] = 1
    state.last_agreement = agreements
    return np.where(state.has_turned, agreements, agreements.clip(np.median(agreements))), coordinates
