"""Raise f under gross faults, by the server's test. Peers report no sizes, so a first long update stands for one."""

import math
from dataclasses import replace

import numpy as np
import torch
from numpy.linalg import norm

from byzflow.gram import Floats
from byzflow.operators import sender_state
from byzflow_aggregators.auto.steps.gross_faults import (
    MAX_NORM_GAP,
    MIN_ALIGNMENT,
    GrossState,
    RoundFacts,
    count_minority,
    find_gross_faults,
)
from byzflow_aggregators.auto.steps.notation import MAX_NORM_RATIO, Mask, find_reference
from byzflow_gossip.steps.drift import choose_drift_coordinates
from byzflow_gossip.steps.peers import Peers

UNKNOWN, USUAL, LARGE = range(3)
MIN_START_COSINE = 0.3  # a step of three times the model's norm still reaches it


class PeerGrossState(GrossState):
    first_size: Floats = sender_state(UNKNOWN)
    gross_rounds: Floats = sender_state()  # in a row


def leave_out_gross_faults(peers: Peers, state: PeerGrossState) -> Peers:
    """If more than f models are gross, return the peers with the largest f, no weight for those, and no allowances."""
    models = peers.models
    n = models.gram.n
    _, sample, arrays = models._get_coordinates()
    updates, start = sample(choose_drift_coordinates(models.d))
    model_norm = math.hypot(*start.tolist()) * math.sqrt(models.d / len(start))
    facts = RoundFacts(np.ones(n), False, np.zeros(n, bool), np.zeros(n), model_norm)
    is_excused = _track_large_sites(peers, _find_replaced_models(updates, start), state)
    is_gross = find_gross_faults(arrays, peers.f, facts, state)
    if is_gross is None or (is_gross & ~is_excused).sum() <= peers.f:
        state.gross_rounds[:] = 0
        return peers
    is_gross &= ~is_excused
    is_gross[peers.own] = False
    state.gross_rounds = np.where(is_gross, state.gross_rounds + 1, 0)
    shares = np.full(n, 1 / n) if peers.weights is None else peers.weights.numpy().copy()
    shares[is_gross] = 0
    shares /= max(shares.sum(), 1 - is_gross.mean())
    return replace(peers, f=count_minority(arrays), weights=torch.from_numpy(shares), work=1.0)


def _find_replaced_models(updates: Floats, start: Floats) -> Mask:
    """Return the models that hardly resemble the one with which the round began."""
    ends = start + updates
    with np.errstate(all="ignore"):
        resembles = ends @ start > MIN_START_COSINE * norm(ends, axis=1) * norm(start)
    is_replaced: Mask = ~resembles & start.any()
    return is_replaced


def _track_large_sites(peers: Peers, is_replaced: Mask, state: PeerGrossState) -> Mask:
    """Return the models whose distance more data may explain. Peers report no sizes, but those show from the start."""
    lengths = np.sqrt(peers.models.norms.row_squares)
    median = find_reference(lengths, count_minority(peers.models._get_coordinates().passes))
    is_long = lengths > MAX_NORM_RATIO * median
    along_others = peers.products[:, ~is_long].sum(1)
    is_opposed = along_others < -MIN_ALIGNMENT * lengths * math.sqrt(abs(along_others[~is_long].sum()))
    is_plausible: Mask = ~is_replaced & (lengths <= MAX_NORM_GAP * median)
    first_sizes = np.where(is_long & is_plausible & ~is_opposed, LARGE, USUAL)
    state.first_size = np.where(state.first_size == UNKNOWN, first_sizes, state.first_size)
    is_plausible &= state.first_size == LARGE
    return is_plausible
