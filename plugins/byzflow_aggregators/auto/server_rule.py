"""What the server's rules have in common: their state, their bound, and the mean of partial models."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import ClassVar, Self

import numpy as np

from byzflow.bounds import Bounds
from byzflow.errors import SpecError
from byzflow.operators import faults
from byzflow.passes import ClippedSum, ScreenedMixing
from byzflow_aggregators.auto.steps.directions import COLUMNS, EXCLUDED_ROUNDS
from byzflow_aggregators.auto.steps.drift import DriftState
from byzflow_aggregators.auto.steps.notation import MAX_NORM_RATIO, TINY, resize_table
from byzflow_aggregators.auto.steps.own_arrays import OwnClipping, OwnerState, RefuseHeads, clip_own_arrays
from byzflow_aggregators.auto.steps.updates import Updates, scale_trusted


class ServerState(OwnerState, DriftState):
    """The state of `clip`, `directions` and `drift`. All rules have it, so that a resumed run may switch among them.

    A step declares its state in a class. In `weights`, the argument `state` has the values of those declarations. In
    `explain_exclusion`, it has those of one sender.
    """


@dataclass(frozen=True)
class ServerRule(ServerState, ScreenedMixing):
    per_row: ClassVar[tuple[str, ...]] = ("declared_sizes", "trusted", "trusted_norms")
    f: int = faults()

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        note = f"no kappa; unweighted, each array's norm is at most {MAX_NORM_RATIO:g} times the largest honest one"
        return Bounds(breakdown=0.5, note=note)

    def starting_from(self, row: int) -> Self:
        """Raise SpecError: the norm of a model would allow attackers far too much."""
        raise SpecError(f"{self} needs updates, and peers mix whole models: use a server, or 'auto'")


def average_own_arrays(
    updates: Updates, state: ServerState, heads: Collection[str] | None, refuse_heads: RefuseHeads | None
) -> ClippedSum:
    """Return the mean of each own array over its owners, and zero for all other arrays. It judges nobody."""
    arrays = updates.arrays
    is_trusted = np.zeros(arrays.n, bool) if updates.trusted is None else updates.trusted.numpy() > 0
    usual = OwnClipping.from_norms(arrays.norms, updates.f, is_trusted)
    scales, limits, is_own = clip_own_arrays(
        arrays, arrays.norms, usual, updates.f, is_trusted, state, heads, refuse_heads
    )
    evidence = resize_table(state.sender_evidence, COLUMNS)
    is_counted = is_own & (evidence[:, EXCLUDED_ROUNDS] == 0)
    is_counted |= is_trusted & (arrays.norms.l2 > 0) & is_own.any(1, keepdims=True)
    shares = updates.full_votes * is_counted
    shares /= np.maximum(shares.sum(1, keepdims=True), TINY)
    limits = np.where(is_trusted, np.inf, shares * limits)
    scales = np.where(is_trusted, scale_trusted(updates.squares, updates.trusted_norms), scales)
    return ClippedSum(shares * scales, limits, np.ones(arrays.n))
