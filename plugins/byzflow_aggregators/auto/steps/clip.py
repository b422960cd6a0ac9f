"""Clip each array."""

from collections.abc import Collection
from typing import NamedTuple

from byzflow.gram import Floats
from byzflow.passes import ClippedSum
from byzflow_aggregators.auto.steps.notation import Mask
from byzflow_aggregators.auto.steps.own_arrays import OwnClipping, OwnerState, RefuseHeads, clip_own_arrays
from byzflow_aggregators.auto.steps.updates import Updates


class Clipping(NamedTuple):
    """The scale and the limit of each array of each update, (arrays, n)."""

    scales: Floats
    limits: Floats
    usual_scales: Floats
    usual_limits: Floats
    """These two clip own arrays and trusted updates like all others. The later steps compare that form."""
    is_own: Mask

    def make_sum(self, weights: Floats) -> ClippedSum:
        return ClippedSum(self.scales, self.limits, weights)


def clip_arrays(
    updates: Updates,
    own_arrays: bool,
    state: OwnerState,
    heads: Collection[str] | None,
    refuse_heads: RefuseHeads | None,
) -> Clipping:
    own = usual = OwnClipping.from_norms(updates.norms, updates.f, updates.is_trusted)
    if own_arrays:
        own = clip_own_arrays(
            updates.arrays, updates.norms, usual, updates.f, updates.is_trusted, state, heads, refuse_heads
        )
    scales, limits = updates.unclip_trusted(own.scales / updates.work, own.limits)
    return Clipping(scales, limits, usual.scales / updates.work, usual.limits, own.is_own)
