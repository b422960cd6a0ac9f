"""Run an operator on rows: the Gram pass where a stage needs it, n x n work, then one combining pass.

- span chain: Gram pass, weights of every stage, combine.
- ... | column rule: Gram pass, weights, mix a tile and rank it.
- column rule: rank, one pass; again without the rows that turned out to hold NaN or Inf.
- clamped mixing: Gram pass with the sums of two powers, weights, cut a tile to its fences and combine it.
- screened mixing: the norms of each array, weights from a sample of the coordinates, clip and combine.
- pivots, column rules whose result is one more point: computed a tile at a time, within the Gram pass.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from byzflow.common.arrays.flat_arrays import read_plain_rows
from byzflow.engine.array_passes import ArrayPasses
from byzflow.engine.clamping import measure_rows, sum_clamped_rows
from byzflow.engine.declared_state import close_state, open_state, replace_state_extras
from byzflow.engine.extras import check_stage_extras, convert_state_to_per_row, expand_state, select_extras
from byzflow.engine.host_copies import copy_rows_to_host, move_tensors, needs_host_copy
from byzflow.engine.passes.interface import (
    compute_columns,
    compute_gram_diagonal,
    compute_inner_products,
    materialize_rows,
    reduce_columns,
)
from byzflow.engine.passes.sketch import SKETCH, Sketch, sum_with_sketch
from byzflow.engine.passes.with_torch.tiling import Columns
from byzflow.engine.result import Aggregation, FrozenArrays, renumber_frozen
from byzflow.engine.run.plan import estimate_plan as estimate_plan
from byzflow.engine.run.row_audit import compute_row_weights
from byzflow.engine.screening import ScreenedMixing, screen_chain_output, screen_updates
from byzflow.engine.walk import OPENED_STATE, RowsChainMixer, compute_stage_weights, has_state, needs_norms_at_most
from byzflow.errors import ByzflowError, ContractError, ExtraError, NeedsWholeRows, NonFiniteRows
from byzflow.gram import Floats, Gram
from byzflow.layout import CPU, Flat, call_on_rows, create_on_cpu
from byzflow.operators import (
    Attack,
    ClampedMixing,
    CoordinateWise,
    Mixing,
    Nonfinite,
    Operator,
    PreAggregator,
    RowsOperator,
    Step,
    get_keyword_names,
    reads_sketch,
)
from byzflow.operators import Chain as Chain
from byzflow.ranks import RankMean
from byzflow.rows import AnyRows, Ranked, Rows


class _StageInput(NamedTuple):
    rows: AnyRows
    gram: Gram | None


@dataclass
class Call:
    """One call after the search for NaN and Inf, with the rows that are left."""

    operator: Operator
    rows: AnyRows
    indices: tuple[int, ...]  # which of the input rows they are
    vectors: Mapping[str, Rows]
    extras: Mapping[str, Any]
    nonfinite: Nonfinite
    bound: int | None  # the f that was declared before rows were rejected
    infinite: Tensor | None = None  # (n,) bool, rows kept although they are not finite

    def get_extras(self, stage: Operator, method: str | None = None) -> dict[str, Any]:
        """Return the extras that a stage takes, without vectors. With `method`, only those of that method."""
        if not self.extras:
            return {}
        names = stage.accepts - stage.vector_names
        if method is not None:
            names &= get_keyword_names(type(stage), method)
        return {name: value for name, value in self.extras.items() if name in names}

    def compute_state(self, stage: Operator, value: Any, stage_input: _StageInput, out: AnyRows) -> Mapping[str, Any]:
        """Return the extras that a stage wants in the next call."""
        vectors = {name: vector for name, vector in self.vectors.items() if name in stage.vector_names}
        state = stage.remember(Step(value, stage_input.rows, out, stage_input.gram, self.get_extras(stage), vectors))
        for name, entry in state.items():
            if name not in stage.accepts or isinstance(entry, Step):
                expected = "must return arguments of the next call, such as step.value"
                raise ContractError(f"{stage.name}: remember(step) {expected}; got {name}={type(entry).__name__}")
        if stage_input.gram is not None and OPENED_STATE in stage_input.gram.notes:
            state = {**state, **close_state(stage, stage_input.gram.notes[OPENED_STATE], stage_input.rows.n)}
        return convert_state_to_per_row(stage, state, stage_input.rows.n, len(self.indices))

    def get_kernel_rule(self, operator: CoordinateWise, n: int) -> RankMean | None:
        """Return the operator as data for the kernels; None if it has extras, or for rows with NaN or Inf."""
        plain = self.infinite is None and not self.get_extras(operator, "columns")
        return operator.rule(n) if plain else None

    def bind_columns(self, operator: CoordinateWise) -> Columns:
        """Return the function of a coordinate-wise operator, with its extras. NaN ranks as +inf."""
        rank: Columns = partial(operator.columns, **self.get_extras(operator, "columns"))
        if self.nonfinite == "keep":
            return lambda x: rank(torch.where(torch.isnan(x), torch.inf, x))
        return rank


def execute_operator(
    operator: Operator, rows: Any, nonfinite: Nonfinite, extras: Mapping[str, Any], audit: bool | None
) -> Aggregation:
    """Run an operator, see `Operator.explain`.

    `audit` has three values, here and in the functions below. With None, only the value is wanted. False adds the
    rejected rows and the next state. True also adds the weight of each row, and its distance where that is known.
    """
    if nonfinite not in ("reject", "raise", "keep"):
        expected = "'reject', 'raise' or 'keep', or 'vote' in byzflow.aggregate"
        raise ExtraError(f"nonfinite must be {expected}, got {nonfinite!r}")
    if not isinstance(rows, AnyRows):
        returns_vectors = audit is not None and operator.vector_names  # in its state
        may_keep_views = operator.needs_server_loss or returns_vectors  # the user's code may keep a view of the rows
        plain = None
        if type(rows) is list and rows and not may_keep_views:
            plain = read_plain_rows(rows, borrow=True)
        rows = Rows.of(rows) if plain is None else Rows(*plain)
    return _run_on_rows(operator, rows, nonfinite, extras, audit)


@create_on_cpu
def _run_on_rows(
    operator: Operator, rows: AnyRows, nonfinite: Nonfinite, extras: Mapping[str, Any], audit: bool | None
) -> Aggregation:
    """Check the extras, and choose the path for this kind of operator; see the docstring of the module."""
    if needs_host_copy(rows.layout.device):
        return _run_on_host(operator, rows, nonfinite, extras, audit)
    if isinstance(operator, Chain) and len(operator.stages) == 1:
        operator = operator.stages[0]
    if extras:
        extras = {name: value for name, value in extras.items() if value is not None}
        for name in extras.keys() - operator.accepts:
            accepted = ", ".join(sorted(operator.accepts)) or "no extras"
            raise ExtraError(f"{operator} does not accept {name!r}; it accepts {accepted}")
    if rows.layout.total is not None:  # the rows are one shard of longer rows
        check_shardable(operator, has_named_leaves=rows.layout.leaves[0].name is not None)
    first = operator.stages[0] if isinstance(operator, Chain) else operator
    if isinstance(first, CoordinateWise) and not isinstance(first, Mixing):
        return _run_coordinate_wise(first, rows, nonfinite, extras, audit)
    if isinstance(operator, ScreenedMixing) and not operator.starts_from_own:
        return _run_screened_mixing(operator, rows, nonfinite, extras, audit)
    if isinstance(operator, ClampedMixing) and not operator.starts_from_own:
        return _run_clamped_mixing(operator, rows, nonfinite, extras, audit)
    if isinstance(operator, Mixing) and operator.measures == "nothing" and _can_detect_nonfinite_in_result(rows):
        with suppress(ByzflowError):  # the run below raises it again, unless NaN or Inf caused it
            return _run_with_gram(operator, rows, nonfinite, extras, audit, skip_gram=True)
    return _run_with_gram(operator, rows, nonfinite, extras, audit)


def _run_on_host(
    operator: Operator, rows: AnyRows, nonfinite: Nonfinite, extras: Mapping[str, Any], audit: bool | None
) -> Aggregation:
    """Run the operator on a copy of the rows. The value and the vectors of the state return to the rows' device."""
    loss = extras.get("server_loss")
    if operator.needs_server_loss and callable(loss):
        extras = {**extras, "server_loss": lambda candidate: loss(move_tensors(candidate, rows.layout.device))}
    result = execute_operator(operator, copy_rows_to_host(rows), nonfinite, move_tensors(extras, CPU), audit)
    vectors = {name: value for name, value in result.state.items() if name in operator.vector_names}
    value, vectors = move_tensors((result.value, vectors), rows.layout.device)
    return replace(result, value=value, state={**result.state, **vectors})


def check_shardable(operator: Operator, has_named_leaves: bool = False) -> None:
    """Raise RowsError for an operator that needs whole rows. One that needs some coordinates is refused by its Gram.

    With `has_named_leaves`, each shard has a part of every leaf, which may be empty.
    """
    for stage in operator.parts:
        if isinstance(stage, ClampedMixing) and not isinstance(stage, ScreenedMixing):
            continue
        runs_by_leaf = has_named_leaves and isinstance(stage, RowsOperator) and stage.by_leaf
        needs_whole_rows = isinstance(stage, RowsOperator) and not runs_by_leaf
        has_finish = isinstance(stage, Mixing) and type(stage).finish is not Mixing.finish
        if needs_whole_rows or has_finish or stage.needs_matrices:
            raise NeedsWholeRows(f"{stage} needs whole rows, and here each place has some of their coordinates")


def _run_coordinate_wise(
    operator: CoordinateWise, rows: AnyRows, nonfinite: Nonfinite, extras: Mapping[str, Any], audit: bool | None
) -> Aggregation:
    """Run the operator in one pass, which also finds NaN and Inf.

    If there are any, it runs again: without those rows for "reject", and with them for "keep".
    """
    operator.check(rows.n)
    all_rows = tuple(range(rows.n))
    first_error: ByzflowError | None = None
    try:
        call = Call(operator, rows, all_rows, {}, select_extras(operator, extras, all_rows, rows.n), nonfinite, None)
        answers, bad = reduce_columns(rows, call.bind_columns(operator), rule=call.get_kernel_rule(operator, rows.n))
    except ByzflowError as error:  # perhaps caused by the extras of a row that will be rejected
        answers, bad = reduce_columns(rows, lambda tile: tile[0])  # only to find the rows with NaN or Inf
        first_error = error
    (bad,) = rows.layout.everywhere(bad)
    if first_error is not None:
        will_reject_rows = nonfinite == "reject" and bool(bad.any())
        if not will_reject_rows:
            raise first_error
    call = _apply_nonfinite_policy(operator, rows, bad, nonfinite, extras)
    assert isinstance(call.operator, CoordinateWise)
    if call.rows is not rows or call.infinite is not None:  # some rows have NaN or Inf, so the first answers are wrong
        rule = call.get_kernel_rule(call.operator, call.rows.n)
        answers, _ = compute_columns(call.rows, call.bind_columns(call.operator), rule=rule)
    value = _restore_result(call.operator, rows, answers)
    if audit is None:
        return Aggregation(value, "", call.rows.n)
    state: Mapping[str, Any] = {}
    weights = None
    if has_state(call.operator):
        state = call.compute_state(call.operator, value, _StageInput(call.rows, None), call.rows)
    if audit:
        rule = call.get_kernel_rule(call.operator, call.rows.n)
        weights = compute_row_weights([call.rows], None, call.bind_columns(call.operator), rule)
    return _build_aggregation(call, rows, value, weights, state, extras)


def _run_clamped_mixing(
    operator: ClampedMixing, rows: AnyRows, nonfinite: Nonfinite, extras: Mapping[str, Any], audit: bool | None
) -> Aggregation:
    """Run the operator in two passes, of which the first also finds NaN and Inf."""
    measures = measure_rows(rows)
    call = _apply_nonfinite_policy(operator, rows, measures.bad, nonfinite, extras)
    assert isinstance(call.operator, ClampedMixing)
    arguments = call.get_extras(call.operator, "weights") | open_state(call.operator, call.extras, call.rows.n)
    weigh_rows = partial(call.operator.weights, **arguments)
    result = sum_clamped_rows(call.rows, weigh_rows, measures.take(call.indices), bool(audit))
    value = rows.layout.restore(result.answer)
    if audit is None:
        return Aggregation(value, "", call.rows.n)
    state = close_state(call.operator, arguments, call.rows.n)
    if has_state(call.operator):
        state |= call.compute_state(call.operator, value, _StageInput(call.rows, None), call.rows)
    shares = None if result.weights is None else result.weights.numpy()[None]
    return _build_aggregation(call, rows, value, shares, state, extras, result.distances)


def _run_screened_mixing(
    operator: ScreenedMixing, rows: AnyRows, nonfinite: Nonfinite, extras: Mapping[str, Any], audit: bool | None
) -> Aggregation:
    """Run the operator in two passes. The first is repeated if it finds rows to reject."""
    passes = ArrayPasses(rows)
    call = _apply_nonfinite_policy(operator, rows, torch.from_numpy(~passes.is_finite), nonfinite, extras)
    assert isinstance(call.operator, ScreenedMixing)
    if call.rows is not rows:
        passes = ArrayPasses(call.rows)
    result, state, frozen, clipped = screen_updates(call.operator, passes, call.extras, bool(audit))
    value = rows.layout.restore(result.answer)
    if type(call.operator).remember is not Operator.remember:
        state |= call.compute_state(call.operator, value, _StageInput(call.rows, None), call.rows)
    shares = None if result.weights is None else result.weights.numpy()[None]
    return _build_aggregation(call, rows, value, shares, state, extras, result.distances, frozen, clipped_sum=clipped)


def _run_with_gram(
    operator: Operator,
    rows: AnyRows,
    nonfinite: Nonfinite,
    extras: Mapping[str, Any],
    audit: bool | None,
    skip_gram: bool = False,
) -> Aggregation:
    """Compute the Gram and the weights of all stages. Then make the result in one more pass.

    With `skip_gram`, the only stage needs no Gram, and that pass is saved. Raises NonFiniteRows if the result then
    shows that a row holds NaN or Inf.
    """
    call, mixer, sketches = _prepare_call(operator, rows, nonfinite, extras, skip_gram)
    inputs: list[_StageInput] = []
    dropped: list[tuple[str, tuple[int, ...]]] = []
    stages = call.operator.parts

    def weigh_stage(stage: Mixing) -> Tensor:
        rows_in = mixer.rows
        for name, pivot in stage.pivots.items():
            if name not in mixer.names:
                mixer.add_vector(name, _make_pivot_row(rows_in, pivot, call))
        gram = mixer.update_gram()
        _add_sketches(stage, gram, rows_in, sketches)
        inputs.append(_StageInput(rows_in, gram))
        weights = compute_stage_weights(stage, gram, call.extras, call.rows.n)
        if isinstance(stage, PreAggregator) and stage.drops_rows and len(weights) == call.rows.n:
            dropped.append((stage.name, tuple(call.indices[row] for row in np.flatnonzero(~weights.numpy().any(1)))))
        return weights

    mixer.apply_stages(stages, weigh_stage, extras=call.extras)
    last = stages[-1]
    influence = mixer.mixing  # the weight of each input row in the result
    if not isinstance(last, Mixing):
        check_stage_extras(last, call.extras, mixer.rows.n, call.rows.n)
        inputs.append(_StageInput(mixer.rows, None))
    state: dict[str, Any] = {}
    frozen: FrozenArrays = ()
    clipped = None
    if isinstance(last, RowsOperator):
        names = {*last.vectors, *last.memories & get_keyword_names(type(last), "produce")}
        vectors = {name: vector for name, vector in call.vectors.items() if name in names}
        answers, influence, state, frozen, clipped = _run_rows_operator(
            last, mixer, call.get_extras(last) | vectors, audit
        )
    elif isinstance(last, CoordinateWise):
        columns = call.bind_columns(last)
        rule = call.get_kernel_rule(last, mixer.rows.n)
        answers, _ = compute_columns(mixer.rows, columns, rule=rule)
    else:
        answers = materialize_rows(mixer.rows)
        assert isinstance(last, Mixing)
        if skip_gram and not _proves_rows_finite(mixer, answers):
            raise NonFiniteRows("a row holds NaN or Inf")
        if type(last).finish is not Mixing.finish:
            assert inputs[-1].gram is not None
            for answer in answers:
                call_on_rows(
                    rows.layout.device, last.finish, answer, inputs[-1].gram, **call.get_extras(last, "finish")
                )
    value = _restore_result(last, rows, answers)
    if audit is None:
        return Aggregation(value, "", call.rows.n)
    if any(map(has_state, stages)):
        outputs = [*(stage_input.rows for stage_input in inputs[1:]), mixer.rows]
        for stage, stage_input, out in zip(stages, inputs, outputs, strict=True):
            state |= call.compute_state(stage, value, stage_input, out)
    if not audit:
        return _build_aggregation(call, rows, value, None, state, extras, None, frozen, tuple(dropped))
    if isinstance(last, CoordinateWise):
        influence = compute_row_weights(mixer.parts, mixer.mixing, columns, rule)
    distances = _compute_result_distances(last, inputs[0].gram, mixer.mixing)
    return _build_aggregation(call, rows, value, influence, state, extras, distances, frozen, tuple(dropped), clipped)


def _run_rows_operator(
    operator: RowsOperator, mixer: RowsChainMixer, extras: Mapping[str, Any], audit: bool | None
) -> tuple[list[Flat], Floats | None, dict[str, Any], FrozenArrays, Any]:
    """Return the operator's output rows, flat, and the weight of each input row of the chain in them.

    The weights are None without an audit, or if the operator reports none. Then follow the declared state, the
    frozen arrays, and the clipped sum.
    """
    frozen: FrozenArrays = ()
    clipped = None
    if isinstance(operator, ScreenedMixing):
        result, state, frozen, clipped = screen_chain_output(
            operator, mixer.rows, mixer.parts[0].n, extras, bool(audit)
        )
        answers = [result.answer]
        weights = result.weights
    else:
        method: Callable[..., Any] = operator.explained if audit else operator.produce
        n = mixer.rows.n
        arguments = replace_state_extras(operator, extras, n)
        output = call_on_rows(mixer.rows.layout.device, method, mixer.rows, **arguments)
        state = convert_state_to_per_row(operator, close_state(operator, arguments, n), n, mixer.parts[0].n)
        answers, weights = output if audit else (output, None)
    sizes = [leaf.numel for leaf in mixer.rows.layout.leaves]
    if not isinstance(answers, list) or any(list(map(torch.numel, row)) != sizes for row in answers):
        expected = f"a list of rows, each a list of flat tensors with {' and '.join(map(str, sizes))} numbers"
        raise ContractError(f"{operator.name}: produce(rows) must return {expected}")
    if weights is None:
        return answers, None, state, frozen, clipped
    shares = weights.numpy()[None]
    return answers, shares if mixer.mixing is None else shares @ mixer.mixing, state, frozen, clipped


def _add_sketches(stage: Mixing, gram: Gram, rows: AnyRows, sketches: Tensor | None) -> None:
    """Give a stage the sketches of its rows, if it reads them. Behind other stages, they need a pass of their own."""
    if not reads_sketch(stage):
        return
    if sketches is None:
        (sketches,) = sum_with_sketch(rows.layout, (), Sketch(rows))
    gram.notes[SKETCH] = sketches.numpy()


def _compute_result_distances(last: Operator, gram: Gram | None, mixing: Floats | None) -> Tensor | None:
    """Return the distances of the Gram's rows to the result; None if they are not known.

    They are known if the result is one combination of the input rows and extra vectors, and the Gram has all their
    inner products. `mixing` then has one row, with a weight for each of them.
    """
    is_mixing = isinstance(last, Mixing) and type(last).finish is Mixing.finish
    if not is_mixing or gram is None or gram.norms_only or mixing is None or mixing.shape != (1, gram.origin):
        return None
    return gram.squared_distances_to(torch.from_numpy(mixing[0])).sqrt()


def _can_detect_nonfinite_in_result(rows: AnyRows) -> bool:
    """Return whether NaN and Inf in a row would show in the result, where looking for them costs little.

    Float64 hides Inf, because combinations clamp it. Shards would not agree.
    """
    return rows.layout.total is None and rows.layout.dtype == torch.float32 and rows.layout.device.type == "cpu"


def _proves_rows_finite(mixer: RowsChainMixer, answers: list[Flat]) -> bool:
    """Return whether the answers prove that all rows are finite: each row has a weight, and all sums are finite."""
    if mixer.mixing is None:
        return False
    uses_all_rows = bool(mixer.mixing[:, : mixer.parts[0].n].any(0).all())
    if not uses_all_rows:
        return False
    return all(math.isfinite(leaf.sum().item()) for answer in answers for leaf in answer)


def _prepare_call(
    operator: Operator, rows: AnyRows, nonfinite: Nonfinite, extras: Mapping[str, Any], skip_gram: bool
) -> tuple[Call, RowsChainMixer, Tensor | None]:
    """Return the call with the rows that `nonfinite` leaves, and a mixer with their Gram and the extra vectors.

    One pass gives the Gram and finds NaN and Inf. With `skip_gram` there is no pass, and all rows count as finite.
    The last result is the sketch of those rows, if the first stage reads one.
    """
    vectors = collect_extra_vectors(operator, rows, extras, rows.n)
    first = operator.stages[0] if isinstance(operator, Chain) else operator
    pivoted = isinstance(first, Mixing) and bool(first.pivots)  # then another Gram follows, of the rows that are left
    norms_only = False
    if not vectors:
        norms_only = pivoted or needs_norms_at_most(operator)
    sketches = None
    if skip_gram:  # NaN, so that no rule can mistake it for a measurement
        inner = torch.from_numpy(np.full((rows.n + 1, rows.n + 1), np.nan))
        bad = torch.from_numpy(np.zeros(rows.n, np.bool_))
    else:
        sketch = Sketch(rows) if reads_sketch(first) else None  # it reaches the host during the wait for the Gram
        local_sums = compute_gram_diagonal(rows) if norms_only else compute_inner_products(rows, list(vectors.values()))
        if sketch is None:
            inner, bad = rows.layout.everywhere(*local_sums)
        else:
            inner, bad, sketches = sum_with_sketch(rows.layout, local_sums, sketch)
    source = rows if rows.layout.total is None else None
    counts = {name: vector.n for name, vector in vectors.items()}
    gram = Gram(inner, rows.n, counts, norms_only=norms_only, source=source)
    for name in vectors:
        if not np.isfinite(inner.numpy().diagonal()[gram.points(name)]).all():
            raise ExtraError(f"{name} holds NaN or Inf")
    call = _apply_nonfinite_policy(operator, rows, bad, nonfinite, extras)
    if len(call.indices) < rows.n:  # remove the rejected rows, and their memories, from the Gram
        remaining = [*call.indices]
        sketches = None if sketches is None else sketches[remaining]
        for name, vector in vectors.items():
            points = list(gram.points(name))
            if name in operator.memories:  # it has one vector for each row
                remaining += [points[i] for i in call.indices]
                vectors[name] = vector.take(call.indices)
            else:
                remaining += points
        index = torch.tensor([*remaining, gram.origin])
        counts = {name: vector.n for name, vector in vectors.items()}
        gram = Gram(inner[index][:, index], len(call.indices), counts, norms_only=norms_only)
    if call.infinite is not None:
        gram = replace(gram, infinite=call.infinite)
    parts = [call.rows, *vectors.values()]
    mixer = RowsChainMixer(gram, None, parts, gram.vectors, call.infinite)
    if vectors:
        call = replace(call, vectors=vectors)
    return call, mixer, sketches


def collect_extra_vectors(operator: Operator, rows: AnyRows, extras: Mapping[str, Any], n: int) -> dict[str, Rows]:
    """Return the extras that become points of the Gram, as rows: one vector each, or n, in which None is zero.

    A name in `operator.vectors` has one vector. A name in `operator.memories` has one for each of the n rows.
    """
    vectors = {name: rows.vector(name, extras[name]) for name in operator.vectors if name in extras}
    for name in operator.memories & extras.keys():
        if len(extras[name]) != n:
            raise ExtraError(f"{name} needs one vector a row: {n}, got {len(extras[name])}")
        zero = rows.layout.restore([torch.zeros_like(leaf) for leaf in rows.layout.empty(1)[0]])
        memories = list(extras[name])
        for row, vector in enumerate(memories):
            if vector is None:
                memories[row] = zero
        vectors[name] = rows.vectors(name, memories)
    return vectors


def _apply_nonfinite_policy(
    operator: Operator, rows: AnyRows, bad: Tensor, nonfinite: Nonfinite, extras: Mapping[str, Any]
) -> Call:
    """Return the call that `nonfinite` makes of these rows. `bad`, (n,) bool, marks those with NaN or Inf.

    "raise" raises NonFiniteRows for them, and "keep" keeps them. "reject" removes them. Too few rows for the
    operator are an error.
    """
    flags = bad.tolist()
    rejected: tuple[int, ...] = ()
    if True in flags:
        rejected = tuple(i for i, flag in enumerate(flags) if flag)
    indices = tuple(range(len(flags)))
    bound = operator.made_for
    if rejected and nonfinite == "raise":
        subject = f"row {rejected[0]} holds" if len(rejected) == 1 else f"rows {', '.join(map(str, rejected))} hold"
        raise NonFiniteRows(f"{subject} NaN or Inf", rejected)
    if not rejected or nonfinite == "keep":
        operator.check(len(flags))
        selected = select_extras(operator, extras, indices, len(flags))
        return Call(operator, rows, indices, {}, selected, nonfinite, bound, bad if rejected else None)
    indices = tuple(i for i in indices if i not in rejected)
    if not indices:
        raise NonFiniteRows(f"all {rows.n} rows hold NaN or Inf: nothing is left to aggregate")
    reduced = operator.for_rows_left(rejected, rows.n)
    selected = select_extras(operator, extras, indices, rows.n)
    return Call(reduced, rows.take(indices), indices, {}, selected, nonfinite, bound)


def _make_pivot_row(rows: AnyRows, pivot: CoordinateWise, call: Call) -> Ranked | Rows:
    """Return the result of the column rule `pivot`, such as the median. On a CPU, it is computed when it is read."""
    columns = call.bind_columns(pivot)
    rule = call.get_kernel_rule(pivot, rows.n)
    if rows.layout.device != CPU:
        return Rows(tuple(compute_columns(rows, columns, rule=rule)[0]), rows.layout)
    return Ranked(rows, lambda part: compute_columns(part, columns, rule=rule)[0][0][0])


def _restore_result(last_stage: Operator, rows: AnyRows, answers: Sequence[Flat]) -> Any:
    """Return the result in the form of the input: one row, m rows, or the f rows of an attack."""
    if isinstance(last_stage, Attack) and len(answers) == 1:  # all f attackers send this row
        first = answers[0]
        copies = []
        for _ in range(last_stage.f - 1):
            copies.append([leaf.clone() for leaf in first])
        answers = [first, *copies][: last_stage.f]
    if isinstance(last_stage, PreAggregator | Attack):
        return rows.layout.restore_all(answers)
    if isinstance(last_stage, RowsOperator) and last_stage.many:
        return rows.layout.restore_all(answers)
    return rows.layout.restore(list(answers[0]))


def _build_aggregation(
    call: Call,
    rows: AnyRows,
    value: Any,
    shares: Floats | None,
    state: Mapping[str, Any],
    extras: Mapping[str, Any],
    distances: Tensor | None = None,
    frozen: FrozenArrays = (),
    dropped: FrozenArrays = (),
    clipped_sum: Any = None,
) -> Aggregation:
    """Return the `Aggregation`, with weights and state for all input `rows`. A rejected row has the weight 0.

    `shares` has a row for each output. Its first columns belong to the rows of `call`, and any others are dropped.
    `distances` are those of the same rows. A rejected row gets the distance Inf.
    """
    rejected = tuple(sorted(set(range(rows.n)) - set(call.indices)))
    weights = None
    if shares is not None:
        full = shares[:, : len(call.indices)]
        if rejected:
            full = np.zeros((len(shares), rows.n))
            full[:, call.indices] = shares[:, : len(call.indices)]
        weights = torch.from_numpy(full[0] if len(full) == 1 else full)
    if distances is not None and rejected:
        known_distances = distances
        distances = torch.full((rows.n,), torch.inf, dtype=torch.float64)
        distances[list(call.indices)] = known_distances
    return Aggregation(
        value=value,
        operator=str(call.operator),
        n=len(call.indices),
        weights=weights,
        distances=distances,
        rejected=rejected,
        bound_exceeded=call.bound is not None and len(rejected) > call.bound,
        state=expand_state(call.operator, state, call.indices, rows.n, extras),
        frozen=renumber_frozen(frozen, call.indices),
        dropped=dropped,
        clipped_sum=clipped_sum,
    )
