"""The clipping of the arrays that few sites train, and the memory of who may change them.

A sender's *claim* on an array is the number of the step in which it first changed that array: 1 for what it brought
along, and one more for each later round in which it turned to further arrays of that family. A site with a new node id
therefore claims its arrays anew, and a known sender cannot turn to those of others.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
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
    hash_name,
    list_array_keys,
    resize_table,
)

NAME, SIZE, FAMILY, CLAIMANTS, HAS_MODEST_OWNER, L1, L2, PEAK, CLAIMED_ARRAYS, LAST_CLAIM, COLUMNS = range(11)
"""An array's row of `family_members`. From L1 on, each is the highest (f + 1)-th largest value of its family so far."""
NO_FAMILY, DECLARED = -1, -2
"""The id of an inferred family is not negative. That of a declared one is DECLARED minus its number of axes."""
UNSEEN, UNCLAIMED, FIRST_CLAIM = 0, -1, 1
MAX_IDLE_SHARE = 0.1  # not 0, since other sites may change the array by weight decay or rounding
MAX_CLAIM_RATIO = 1.5  # below 2, so that nobody has another site's head beside its own
PARTIAL_STATE = "family_members", "array_claims"  # it lasts from a call with partial models
Key = tuple[int, int]
RefuseHeads = Callable[[Sequence[str], Sequence[str], int], None]
"""It gets the arrays that would not be learned, those that would, and the number of senders that change the first."""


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
    arrays: ArrayPasses,
    norms: ArrayNorms,
    clipping: OwnClipping,
    f: int,
    is_trusted: Mask | None,
    state: OwnerState,
    heads: Collection[str] | None,
    refuse_heads: RefuseHeads | None,
) -> OwnClipping:
    """Return the usual `clipping`, with the members of personal families replaced. Update the state.

    `heads` are the names of the declared members, in place of the inferred ones.
    """
    is_rare = clipping.scales < MAX_IDLE_SHARE
    may_have_family = is_rare.any(0).sum() > f + 1
    if state.family_members is None and not may_have_family and not heads:
        return clipping
    table = np.zeros((0, COLUMNS)) if state.family_members is None else state.family_members
    keys = list_array_keys(arrays)
    if heads is not None:
        table = _declare_members(table, arrays, keys, heads)
    else:
        table[table[:, FAMILY] <= DECLARED, FAMILY] = NO_FAMILY  # a resumed run may have dropped its `heads`
        if may_have_family:
            table = _infer_members(table, arrays, keys, is_rare, f)
    if refuse_heads is not None:
        members_so_far = set(_list_member_keys(table[table[:, FAMILY] != NO_FAMILY]))
        is_member = np.array([key in members_so_far for key in keys])
        _check_other_arrays(arrays, norms, clipping, f, is_trusted, is_member, refuse_heads)
    if not len(table):
        return clipping
    state.family_members = table
    state.array_claims = resize_table(state.array_claims, len(table))

    index_by_key = {key: index for index, key in enumerate(keys)}
    indices = np.array([index_by_key.get(key, -1) for key in _list_member_keys(table)])
    result = deepcopy(clipping)
    for family_id in np.setdiff1d(table[indices >= 0, FAMILY], NO_FAMILY):
        rows = np.flatnonzero(table[:, FAMILY] == family_id)
        claims = state.array_claims[:, rows].T
        if family_id <= DECLARED:
            family: _Family = _DeclaredFamily(table[rows], claims, f, is_trusted, norms, arrays.sizes)
        else:
            family = _Family(table[rows], claims, f, is_trusted)
        members = indices[rows]
        is_sent = members >= 0
        family_norms = _select_changes(norms, members, is_sent[:, None])
        family.add_claims(family_norms, is_rare[members] & is_sent[:, None], norms.row_squares > 0)
        for values, family_values in zip(result, family.clip_changes(family_norms), strict=True):
            values[members[is_sent]] = family_values[is_sent]
        table[rows] = family.table
        state.array_claims[:, rows] = family.claims.T
    return result


def _list_member_keys(table: Floats) -> list[Key]:
    return [(int(name), int(size)) for name, size in table[:, [NAME, SIZE]].tolist()]


def _declare_members(table: Floats, arrays: ArrayPasses, keys: list[Key], heads: Collection[str]) -> Floats:
    """Return the table with only these members. Biases form their own family, so that they buy no matrix."""
    is_declared = np.isin(table[:, NAME], list(map(hash_name, heads))) & (table[:, FAMILY] <= DECLARED)
    table[~is_declared, FAMILY] = NO_FAMILY  # the rows stay, since the claims of absent senders refer to them
    members = zip(keys, arrays.names, arrays.shapes, strict=True)
    return _add_members(table, {key: DECLARED - len(shape) for key, name, shape in members if name in heads})


def _infer_members(table: Floats, arrays: ArrayPasses, keys: list[Key], is_rare: Mask, f: int) -> Floats:
    """Return the table with the families that this round shows. An array stays in its first one."""
    known = set(_list_member_keys(table[table[:, FAMILY] != NO_FAMILY]))
    if known.issuperset(keys[index] for index in np.flatnonzero(is_rare.any(1))):
        return table
    families: dict[Key, int] = {}
    for family_id, members in find_families(arrays, is_rare, f):
        for index in members:
            if keys[index] not in known:
                families.setdefault(keys[index], family_id)
    return _add_members(table, families)


def _add_members(table: Floats, families: Mapping[Key, int]) -> Floats:
    """Return the table with these arrays in these families. A new array gets a row at the end."""
    new = dict(families)
    for row, key in enumerate(_list_member_keys(table)):
        if key in new:
            table[row, FAMILY] = new.pop(key)
    rows = [[*key, family_id] for key, family_id in new.items()]
    return np.vstack([table, resize_table(np.reshape(rows, (-1, FAMILY + 1)), COLUMNS)])


def _check_other_arrays(
    arrays: ArrayPasses,
    norms: ArrayNorms,
    clipping: OwnClipping,
    f: int,
    is_trusted: Mask | None,
    is_member: Mask,
    refuse_heads: RefuseHeads,
) -> None:
    """Refuse the round if more than 2f senders lose their changes of arrays that are in no family."""
    is_lost = arrays.mark_removed_changes(clipping.scales) & ~is_member[:, None]
    if is_trusted is not None:
        is_lost &= ~is_trusted
    if is_lost.any(0).sum() <= 2 * f:
        return
    # Attackers can hide a family by changing its arrays too, and most experts are not rare. So an array is no reason
    # to refuse if it has a family among all that up to 2f senders change, or that more than f senders leave.
    scales, _ = compute_array_limits(norms, max(2 * f, arrays.n - 1 - f), is_trusted)
    is_offered = np.count_nonzero(is_lost, axis=1) > 0
    for _, members in find_families(arrays, scales < MAX_IDLE_SHARE, f):
        is_lost[members] = False
        is_offered[members] = True
    senders = int(is_lost.any(0).sum())
    if senders > 2 * f:
        names = np.array(arrays.names)
        others = names[is_offered & ~is_lost.any(1) & ~is_member].tolist()
        refuse_heads([*names[is_lost.any(1)].tolist(), *others], names[is_member].tolist(), senders)


def _select_changes(norms: ArrayNorms, members: Indices | slice, is_selected: Mask) -> ArrayNorms:
    return ArrayNorms(*(values[members] * is_selected for values in norms))


def _join_changes(norms: ArrayNorms, is_selected: Mask) -> ArrayNorms:
    """Return the norms of each sender's selected changes as one array, (n,)."""
    l1, l2, peaks = _select_changes(norms, slice(None), is_selected)
    return ArrayNorms(l1.sum(0), np.linalg.norm(l2, axis=0), peaks.max(0))


class _Family:
    """The rows of one family's m members, and the claims of this round's senders on them, (m, n)."""

    max_claim_ratio = MAX_CLAIM_RATIO

    def __init__(self, table: Floats, claims: Floats, f: int, is_trusted: Mask | None) -> None:
        self.table = table
        self.claims = claims
        self._f = f
        self._is_trusted = is_trusted

    def add_claims(self, norms: ArrayNorms, is_rare: Mask, is_present: Mask) -> None:
        """Record the members that each sender changes. Common ones count too, since the others may drop out."""
        usual_norms = self._find_usual_norms(_join_changes(norms, is_rare).l2)
        is_new_claim = (is_rare | (norms.l2 > MAX_IDLE_SHARE * usual_norms)) & (self.claims < FIRST_CLAIM)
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

    def _find_usual_norms(self, rare_norms: Floats) -> Floats | float:
        """Return the norm of an owner's change, from the joint norm of each sender's rare changes."""
        return max(float(self.table[:, L2].max()), float(find_reference(rare_norms, self._f, self._is_trusted)[0]))

    def _grant_claims(self) -> Mask:
        """Return the claims that count. A sender may do what more than f senders have done."""
        last_claim = max(self._track_top(LAST_CLAIM, self.claims.max(0)), FIRST_CLAIM)
        is_granted: Mask = (self.claims >= FIRST_CLAIM) & (self.claims <= last_claim)
        counts = is_granted.sum(0, dtype=np.float64)
        is_modest = counts <= self.max_claim_ratio * self._track_top(CLAIMED_ARRAYS, counts)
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
            top = self._find_top(column, values)
            return MAX_NORM_RATIO * np.where(shares_array, top, self._track_top(column, values))

        l1, l2, peaks = _join_changes(norms, is_owner)
        scales = np.ones(len(l1))
        for column, values in (L1, l1), (L2, l2):
            limits = find_limits(column, values)
            scales = np.minimum(scales, np.divide(limits, values, out=np.ones_like(values), where=values > limits))
        return scales, find_limits(PEAK, scales * peaks)

    def _find_top(self, column: int, values: Floats) -> float:
        return float(find_reference(values, self._f, self._is_trusted)[0])

    def _track_top(self, column: int, values: Floats) -> float:
        self.table[:, column] = highest = max(float(self.table[:, column].max()), self._find_top(column, values))
        return highest


class _DeclaredFamily(_Family):
    """It may have few owners, and several arrays in each head. `norms` and `sizes` are those of the whole updates."""

    max_claim_ratio = 1.0  # with more, a sender could claim three layers of other sites for the two of its own head

    def __init__(
        self, table: Floats, claims: Floats, f: int, is_trusted: Mask | None, norms: ArrayNorms, sizes: Indices
    ) -> None:
        super().__init__(table, claims, f, is_trusted)
        self._whole_norms = dict(zip((L1, L2, PEAK), _join_changes(norms, np.ones(norms.l2.shape, bool)), strict=True))
        self._trained_size = max(int(sizes[(norms.l2 > 0).sum(1) > f].sum()), 1)

    def _find_usual_norms(self, rare_norms: Floats) -> Floats | float:
        """Beside at most f owners, a usual change of each coordinate sets training apart from weight decay."""
        if usual_norms := super()._find_usual_norms(rare_norms):
            return usual_norms
        whole_norm = super()._find_top(L2, self._whole_norms[L2])
        array_norms: Floats = whole_norm * np.sqrt(self.table[:, SIZE, None] / self._trained_size)
        return array_norms.clip(max=rare_norms.max())

    def _find_top(self, column: int, values: Floats) -> float:
        """At most f owners may all be faulty, so the usual norm of a whole update limits theirs."""
        top = super()._find_top(column, values)
        if top or column not in self._whole_norms:
            return top
        return min(float(values.max()), super()._find_top(column, self._whole_norms[column]))
