"""Run the aggregators that clip each array at its own scale, and keep evidence on each sender between rounds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from byzflow.engine import kernels
from byzflow.engine.array_passes import ArrayNorms, ArrayPasses, ClippedSum
from byzflow.engine.clamping import ClampedResult, measure_rows, unmix_selected_rows
from byzflow.engine.extras import PerRow, expand_state, select_extras
from byzflow.engine.model_clamping import add_start, add_starts, list_addresses, measure_stack, subtract_start
from byzflow.engine.row_table import KINDS, get_kernel_dtype
from byzflow.errors import ExtraError
from byzflow.gram import Floats, Gram
from byzflow.layout import Flat, create_on_cpu
from byzflow.operators import ROUND_START, ClampedMixing, Operator, Step, get_own_index
from byzflow.rows import AnyRows, Mixed

EVIDENCE = "sender_evidence"
"""The part of the state with one float32 vector for each sender. None stands for zeros."""
SCREENING_STATE = frozenset({EVIDENCE, "sample_seed"})


class Decision(NamedTuple):
    """The sum of a round, the evidence after it, (..., n, columns), and the rest of the next state."""

    rule: ClippedSum
    evidence: Floats
    state: Mapping[str, Any] = {}


class Neighbourhood(NamedTuple):
    """The measures of models of d coordinates, minus the model with which their receiver began the round."""

    gram: Gram
    powers: Floats
    norms: ArrayNorms
    d: int


@dataclass(frozen=True)
class ScreenedMixing(ClampedMixing):
    """An aggregator whose `weights` returns a `Decision`. It needs whole arrays, so it refuses shards.

    `weights` gets `ArrayPasses`, or a `Neighbourhood` if the aggregator mixes models. It gets the extra
    `sender_evidence` as one table.
    """

    def weights(self, measures: Any, *, sender_evidence: Floats | None = None) -> Decision:  # type: ignore[override]
        raise NotImplementedError(f"{type(self).__name__} needs a method weights(measures)")

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return nothing: the engine takes the state from the `Decision`. Inside another operator, there is none."""
        return {}

    def _run_behind_chain(
        self, rows: AnyRows, extras: Mapping[str, Any], audit: bool
    ) -> tuple[list[Flat], Tensor | None]:
        result, _ = screen_chain_output(self, rows, rows.n, extras, audit)
        return [result.answer], result.weights


def keeps_evidence(operator: Operator) -> bool:
    """Return whether the state of an aggregator or a chain has `EVIDENCE`."""
    return isinstance(operator.parts[-1], ScreenedMixing)


def stack_evidence(entries: Sequence[Any]) -> Floats:
    """Return the senders' entries as a new table, (n, longest entry). Raises ExtraError for an invalid one."""
    for entry in entries:
        if entry is not None and not (isinstance(entry, Tensor) and entry.ndim == 1):
            raise ExtraError(f"{EVIDENCE} must be the state of the last call, got the entry {entry!r:.80}")
    known = {row: entry.numpy(force=True) for row, entry in enumerate(entries) if entry is not None}
    table = np.zeros((len(entries), max(map(len, known.values()), default=0)))
    for row, values in known.items():
        table[row, : len(values)] = values
    return table


def split_evidence(table: Floats) -> PerRow:
    """Return the entries of a table. Each has its own memory, since a sender may keep it for many rounds."""
    entries = PerRow([None] * len(table))
    for row in np.flatnonzero(table.any(1)).tolist():
        entries[row] = torch.from_numpy(table[row].astype(np.float32))
    return entries


def screen_updates(
    operator: ScreenedMixing, passes: ArrayPasses, extras: Mapping[str, Any], audit: bool
) -> tuple[ClampedResult, dict[str, Any]]:
    """Return the aggregate of measured updates, and the next state."""
    rule, state = _decide_round(operator, passes, passes.rows.n, extras)
    return passes.sum_rows(rule, audit), state


@create_on_cpu
def screen_chain_output(
    operator: ScreenedMixing, rows: AnyRows, senders: int, extras: Mapping[str, Any], audit: bool
) -> tuple[ClampedResult, dict[str, Any]]:
    """Return the same for the rows that earlier stages made of those of `senders` participants.

    Another number of rows belongs to no sender, and has no state. A row that a stage dropped counts as missing.
    """
    if rows.n != senders:
        stateless = {name: value for name, value in extras.items() if name != EVIDENCE}
        return screen_chain_output(operator, rows, rows.n, stateless, audit)[0], {}
    if operator.starts_from_own:
        return _screen_models(operator, unmix_selected_rows(rows), extras)
    is_kept = np.ones(rows.n, bool)
    if isinstance(rows, Mixed):
        dropped = np.flatnonzero(~rows.lines.any(1))
        is_kept[dropped[: rows.n - operator.min_senders]] = False  # the others vote for no change
    kept = np.flatnonzero(is_kept).tolist()
    passes = ArrayPasses(unmix_selected_rows(rows.take(kept)))
    result, state = screen_updates(operator, passes, select_extras(operator, extras, kept, rows.n), audit)
    weights = None
    if result.weights is not None:
        weights = result.weights.new_zeros(rows.n)
        weights[kept] = result.weights
    return ClampedResult(result.answer, weights), expand_state(operator, state, kept, rows.n, extras)


def _decide_round(
    operator: ScreenedMixing, measures: Any, n: int, extras: Mapping[str, Any]
) -> tuple[ClippedSum, dict[str, Any]]:
    entries = extras.get(EVIDENCE, [None] * n)
    if len(entries) != n:
        raise ExtraError(f"{operator}: {EVIDENCE} needs one entry for each of {n} updates, got {len(entries)}")
    arguments: dict[str, Any] = {**extras, EVIDENCE: stack_evidence(entries)}
    decision = operator.weights(measures, **arguments)
    return decision.rule, {**decision.state, EVIDENCE: split_evidence(decision.evidence)}


def _screen_models(
    operator: ScreenedMixing, rows: AnyRows, extras: Mapping[str, Any]
) -> tuple[ClampedResult, dict[str, Any]]:
    arguments = dict(extras)
    own = get_own_index(operator)
    updates = subtract_start(rows, arguments.pop(ROUND_START, None), own)
    passes = ArrayPasses(updates)
    inner, powers, bad = measure_rows(updates)
    bad |= torch.from_numpy(~passes.is_finite)  # a difference may overflow
    gram = Gram(inner, rows.n, infinite=bad if bool(bad.any()) else None)
    neighbourhood = Neighbourhood(gram, powers.numpy(), passes.norms, rows.layout.d)
    rule, state = _decide_round(operator, neighbourhood, rows.n, arguments)
    model = add_start(passes.sum_rows(rule).answer, updates, own, operator.declared)
    return ClampedResult(model, _compute_scaled_weights(rule, passes.norms)), state


def screen_model_stack(
    library: kernels.Library,
    operator: ScreenedMixing,
    addresses: Tensor,
    starts: Tensor,
    sizes: Sequence[int],
    extras: Mapping[str, Any],
) -> tuple[Tensor, Tensor, Floats]:
    """Return the mixed models of many nodes, (problems, d), their weights, and their evidence.

    `addresses` and `starts` are as for `mix_clamped_stack`, and `sizes` are those of the arrays in each vector. The
    kernels take the arrays of all problems as those of one long row.
    """
    problems, n = addresses.shape
    vectors = np.column_stack([addresses.numpy(), list_addresses(starts)])
    offsets = (np.cumsum(sizes, dtype=np.int64) - sizes) * starts.itemsize
    table = np.ascontiguousarray(vectors[:, None, :] + offsets[:, None])
    lengths = np.tile(np.array(sizes, np.intp), problems)
    kind = KINDS[starts.dtype]
    dtype = get_kernel_dtype(starts.dtype)
    source = table.ctypes.data, lengths.ctypes.data, bytes([kind]) * (n + 1), n + 1, 0, starts.numel(), n

    inner, powers = measure_stack(library, vectors, starts)
    sums = np.zeros((problems, len(sizes), n, 3))
    library.array_norms[dtype](*source, sums.ctypes.data)
    if not np.isfinite(sums).all():
        raise ExtraError(f"the difference between a model and {ROUND_START} overflows")
    norms = ArrayNorms.from_sums(sums)
    decision = operator.weights(Neighbourhood(Gram(inner[:, :-1, :-1], n), powers, norms, starts.shape[1]), **extras)

    models = torch.empty_like(starts)
    targets = list_addresses(models)[:, None] + offsets
    rule = decision.rule.pack()
    library.clipped_sum[dtype](*source, rule.ctypes.data, targets.ctypes.data, kind, None)
    add_starts(models, starts, Gram(inner, n).squared_norms.numpy(), get_own_index(operator), operator.declared)
    return models, _compute_scaled_weights(decision.rule, norms), decision.evidence


def _compute_scaled_weights(rule: ClippedSum, norms: ArrayNorms) -> Tensor:
    """Return each row's weight times the mean of its scales, in which an array counts by its squared norm."""
    squares = norms.row_squares
    scaled = (rule.scales * np.square(norms.l2)).sum(-2)
    return torch.from_numpy(rule.weights * np.divide(scaled, squares, out=np.ones_like(scaled), where=squares > 0))
