"""The clipping of the arrays that few sites train, and the memory of who may change them.

A sender's *claim* on an array is the number of the step in which it first changed that array: 1 for what it brought
along, and one more for each later round in which it turned to further arrays of that family. A site with a new node id
therefore claims its arrays anew, and a known sender cannot turn to those of others.
"""

from __future__ import annotations

from copy import deepcopy
from typing import NamedTuple

import numpy as np

from byzflow.gram import Floats, Indices
from byzflow.operators import sender_state, shared_state
from byzflow.passes import ArrayNorms, ArrayPasses
from byzflow_aggregators.auto.steps.families import find_families
from byzflow_aggregators.auto.steps.notation import (
    MAX_NORM_RATIO,
    Mask,
    compute_array_limits,
    find_reference,
    list_array_keys,
    resize_table,
)

NAME, SIZE, FAMILY, CLAIMANTS, HAS_MODEST_OWNER, L1, L2, PEAK, CLAIMED_ARRAYS, LAST_CLAIM, COLUMNS = range(11)
"""An array's row of `family_members`. From L1 on, each is the highest (f + 1)-th largest value of its family so far."""
UNSEEN, UNCLAIMED, FIRST_CLAIM = 0, -1, 1
MAX_IDLE_SHARE = 0.1  # not 0, since other sites may change the array by weight decay or rounding
MAX_CLAIM_RATIO = 1.5  # below 2, so that nobody has another site's head beside its own
PARTIAL_STATE = "family_members", "array_claims"  # it lasts from a call with partial models


class OwnerState:
    family_members: Floats | None = shared_state()  # a row for each array of a personal family
    array_claims: Floats = sender_state(vector=True)  # on those arrays, (n, members)


class OwnClipping(NamedTuple):
    """The scales and limits of all arrays, and the changes that were clipped as a sender's own: (arrays, n) each."""

    scales: Floats
    limits: Floats
    is_own: Mask

    @classmethod
    def from_norms(cls, norms: ArrayNorms, f: int, is_trusted: Mask | None) -> OwnClipping:
        """Return the usual clipping, in which nobody owns an array."""
        return cls(*compute_array_limits(norms, f, is_trusted), np.zeros(norms.l2.shape, bool))


def clip_own_arrays(
    arrays: ArrayPasses, norms: ArrayNorms, clipping: OwnClipping, f: int, is_trusted: Mask | None, state: OwnerState
) -> OwnClipping:
    """Return the usual `clipping`, with the members of personal families replaced. Update the state."""
    is_rare = clipping.scales < MAX_IDLE_SHARE
    may_have_family = is_rare.any(0).sum() > f + 1
    if state.family_members is None and not may_have_family:
        return clipping
    table = np.zeros((0, COLUMNS)) if state.family_members is None else state.family_members
    keys = list_array_keys(arrays)
    if may_have_family:
        table = _add_members(table, arrays, keys, is_rare, f)
    if not len(table):
        return clipping
    state.family_members = table
    state.array_claims = resize_table(state.array_claims, len(table))

    index_by_key = {key: index for index, key in enumerate(keys)}
    indices = np.array([index_by_key.get(key, -1) for key in _list_member_keys(table)])
    result = deepcopy(clipping)
    for family_id in np.unique(table[indices >= 0, FAMILY]):
        rows = np.flatnonzero(table[:, FAMILY] == family_id)
        family = _Family(table[rows], state.array_claims[:, rows].T, f, is_trusted)
        members = indices[rows]
        is_sent = members >= 0
        family_norms = _select_changes(norms, members, is_sent[:, None])
        family.add_claims(family_norms, is_rare[members] & is_sent[:, None], norms.row_squares > 0)
        for values, family_values in zip(result, family.clip_changes(family_norms), strict=True):
            values[members[is_sent]] = family_values[is_sent]
        table[rows] = family.table
        state.array_claims[:, rows] = family.claims.T
    return result


def _list_member_keys(table: Floats) -> list[tuple[int, int]]:
    return [(int(name), int(size)) for name, size in table[:, [NAME, SIZE]].tolist()]


def _add_members(table: Floats, arrays: ArrayPasses, keys: list[tuple[int, int]], is_rare: Mask, f: int) -> Floats:
    """Return the table with the families that this round shows. An array stays in its first one."""
    known = set(_list_member_keys(table))
    if known.issuperset(keys[index] for index in np.flatnonzero(is_rare.any(1))):
        return table
    rows = []
    for family_id, members in find_families(arrays, is_rare, f):
        for index in members:
            if keys[index] not in known:
                known.add(keys[index])
                rows.append([*keys[index], family_id])
    return np.vstack([table, resize_table(np.reshape(rows, (-1, FAMILY + 1)), COLUMNS)])


def _select_changes(norms: ArrayNorms, members: Indices | slice, is_selected: Mask) -> ArrayNorms:
    return ArrayNorms(*(values[members] * is_selected for values in norms))


def _join_changes(norms: ArrayNorms, is_selected: Mask) -> ArrayNorms:
    """Return the norms of each sender's selected changes as one array, (n,)."""
    l1, l2, peaks = _select_changes(norms, slice(None), is_selected)
    return ArrayNorms(l1.sum(0), np.linalg.norm(l2, axis=0), peaks.max(0))


class _Family:
    """The rows of one family's m members, and the claims of this round's senders on them, (m, n)."""

    def __init__(self, table: Floats, claims: Floats, f: int, is_trusted: Mask | None) -> None:
        self.table = table
        self.claims = claims
        self._f = f
        self._is_trusted = is_trusted

    def add_claims(self, norms: ArrayNorms, is_rare: Mask, is_present: Mask) -> None:
        """Record the members that each sender changes. Common ones count too, since the others may drop out."""
        usual_norm = max(self.table[:, L2].max(), self._find_top(_join_changes(norms, is_rare).l2))
        is_new_claim = (is_rare | (norms.l2 > MAX_IDLE_SHARE * usual_norm)) & (self.claims < FIRST_CLAIM)
        last_claims = self.claims.max(0)
        is_newcomer = (self.claims == UNSEEN).all(0)
        takes_first_free_array = (last_claims < FIRST_CLAIM) & (self.table[:, CLAIMANTS, None] == 0)
        numbers = np.where(is_newcomer | takes_first_free_array, FIRST_CLAIM, last_claims.clip(FIRST_CLAIM) + 1)
        self.claims[(self.claims == UNSEEN) & is_present] = UNCLAIMED
        self.claims[is_new_claim] = numbers[is_new_claim]
        self.table[:, CLAIMANTS] += is_new_claim.sum(1)

    def clip_changes(self, norms: ArrayNorms) -> OwnClipping:
        """Clip all that a sender owns as one array. The other senders are only compared with each other."""
        is_owner = self._grant_claims() & (norms.l2 > 0)
        usual_scales, usual_limits = compute_array_limits(norms, self._f, self._is_trusted)
        is_own = is_owner & (is_owner.sum(1, keepdims=True) <= self._f)
        scales, limits = compute_array_limits(_select_changes(norms, slice(None), ~is_own), self._f, self._is_trusted)
        own_scales, own_limits = self._limit_owners(norms, is_owner)
        scales = np.where(is_owner, np.maximum(usual_scales, own_scales * is_own), scales)
        limits = np.where(is_owner, np.maximum(usual_limits, own_limits * is_own), limits)
        return OwnClipping(scales, limits, is_own)

    def _grant_claims(self) -> Mask:
        """Return the claims that count. A sender may do what more than f senders have done."""
        last_claim = max(self._track_top(LAST_CLAIM, self.claims.max(0)), FIRST_CLAIM)
        is_granted: Mask = (self.claims >= FIRST_CLAIM) & (self.claims <= last_claim)
        counts = is_granted.sum(0)
        is_modest = counts <= MAX_CLAIM_RATIO * self._track_top(CLAIMED_ARRAYS, counts)
        self.table[(is_granted & is_modest).any(1), HAS_MODEST_OWNER] = 1
        is_reserved = (self.table[:, HAS_MODEST_OWNER] > 0) & (self.table[:, CLAIMANTS] > 1)
        is_granted &= is_modest | ~is_reserved[:, None]
        return is_granted

    def _limit_owners(self, norms: ArrayNorms, is_owner: Mask) -> tuple[Floats, Floats]:
        """Return the scale and the limit of each sender's own arrays, (n,).

        One that shares none gets the highest limits so far, so that a late site learns beside converged ones.
        """
        shares_array = (is_owner & (self.table[:, CLAIMANTS, None] > 1)).any(0)

        def find_limits(column: int, values: Floats) -> Floats:
            return MAX_NORM_RATIO * np.where(shares_array, self._find_top(values), self._track_top(column, values))

        l1, l2, peaks = _join_changes(norms, is_owner)
        scales = np.ones(len(l1))
        for column, values in (L1, l1), (L2, l2):
            limits = find_limits(column, values)
            scales = np.minimum(scales, np.divide(limits, values, out=np.ones_like(values), where=values > limits))
        return scales, find_limits(PEAK, scales * peaks)

    def _find_top(self, values: Floats) -> float:
        return float(find_reference(values, self._f, self._is_trusted)[0])

    def _track_top(self, column: int, values: Floats) -> float:
        self.table[:, column] = highest = max(float(self.table[:, column].max()), self._find_top(values))
        return highest
