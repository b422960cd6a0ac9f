"""The models of one mix, and the two steps without a state: weigh them, and clip each array."""

from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from torch import Tensor

from byzflow.gram import Floats
from byzflow.passes import ArrayNorms, Neighbourhood
from byzflow_aggregators.auto.steps.notation import TINY, Mask, compute_array_limits, find_reference
from byzflow_aggregators.bounded_mean import measure_products
from byzflow_gossip.clamped_gossip import ClampedGossip

MAX_RING_NEIGHBOURS = 2


@dataclass
class Peers:
    """The models of a node and its neighbours. In a stack of nodes, each array has one more axis in front."""

    models: Neighbourhood
    f: int
    own: int
    weights: Tensor | None
    bridges: Tensor | None
    work: Floats | float = 1.0
    """Each difference may be so many times as long as the limits of the others."""

    def __post_init__(self) -> None:
        self.products, self.squares = measure_products(self.models.gram)
        self.has_moved: Mask = self.models.norms.row_squares > 0
        self.is_compared = self.has_moved
        if self.weights is not None:  # the copies that stand for missing neighbours have none
            self.is_compared = self.has_moved & (self.weights.numpy() > 0)


class ModelClipping(NamedTuple):
    """The scale and the limit of each array, (..., arrays, n), and the arrays that more than f models change."""

    scales: Floats
    limits: Floats
    is_changed: Mask


@lru_cache(maxsize=64)
def make_weighting(f: int, own: int) -> ClampedGossip:
    return ClampedGossip(f, reference_index=own)


def weigh_models(peers: Peers) -> Floats:
    """Return the mixing weights of clamped_gossip, (..., n)."""
    weighting = make_weighting(peers.f, peers.own)
    return weighting._weigh_models(peers.models.gram, peers.models.powers, peers.weights, peers.work).weights


def clip_models(peers: Peers) -> ModelClipping:
    """Clip each array as a server does, except those of the node's own model."""
    scales, limits = compute_array_limits(ArrayNorms(*(values / peers.work for values in peers.models.norms)), peers.f)
    limits *= peers.work
    is_changed = limits[..., peers.own] > 0
    scales[..., peers.own] = 1
    limits[..., peers.own] = np.inf
    return ModelClipping(scales, limits, is_changed)


def measure_work(models: Neighbourhood, f: int, allowances: Tensor | None) -> Floats | float:
    """Return the part of its allowance that each model needs to reach the usual norm."""
    if allowances is None:
        return 1.0
    lengths = np.sqrt(models.norms.row_squares)
    usual_length = np.maximum(find_reference(lengths, f), TINY)
    work: Floats = np.minimum(lengths / usual_length, allowances.numpy()).clip(1)
    return work
