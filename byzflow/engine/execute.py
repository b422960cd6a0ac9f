"""Run an operator on rows: the Gram pass where a stage needs it, n x n work, then one combining pass.

- span chain: Gram pass, weights of every stage, combine.
- ... | column rule: Gram pass, weights, mix a tile and rank it.
- column rule: rank, one pass; again without the rows that turned out to hold NaN or Inf.
- pivots, column rules whose result is one more point: computed a tile at a time, within the Gram pass.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.extras import check_stage, extras_for, spread, state_by_row
from byzflow.engine.passes import column_pass, combine_pass, gram_pass, norm_pass
from byzflow.engine.result import Aggregation
from byzflow.engine.row_audit import column_weights
from byzflow.engine.short_call import short_call
from byzflow.engine.walk import RowsWalk, needs_norms_at_most, weights_of
from byzflow.errors import ByzflowError, ContractError, ExtraError, LoweredF, NonFiniteRows, RowsError, warn_caller
from byzflow.gram import Floats, Gram
from byzflow.layout import Flat
from byzflow.operators import (
    Attack,
    Chain,
    CoordinateWise,
    Mixing,
    Nonfinite,
    Operator,
    PreAggregator,
    RowsOperator,
    Step,
    keywords,
)
from byzflow.ranks import RankMean
from byzflow.rows import AnyRows, Ranked, Rows

Columns = Callable[[Tensor], Tensor]


class _Sight(NamedTuple):
    """The input of a stage."""

    rows: AnyRows
    gram: Gram | None


@dataclass
class Call:
    """One call after NaN and Inf were found, with the rows that are left."""

    operator: Operator
    rows: AnyRows
    indices: tuple[int, ...]  # which of the input rows they are
    vectors: Mapping[str, Rows]
    extras: Mapping[str, Any]
    nonfinite: Nonfinite
    bound: int | None  # the f that was declared before rows were rejected
    infinite: Tensor | None = None  # (n,) bool, rows kept although they are not finite

    def taken(self, stage: Operator, method: str | None = None) -> dict[str, Any]:
        """Return the extras that a stage takes, without vectors. With `method`, only those of that method."""
        if not self.extras:
            return {}
        names = stage.accepts - stage.vector_names
        if method is not None:
            names &= keywords(type(stage), method)
        return {name: value for name, value in self.extras.items() if name in names}

    def remembered(self, stage: Operator, value: Any, seen: _Sight, out: AnyRows) -> Mapping[str, Any]:
        """Return the extras that a stage wants in the next call."""
        vectors = {name: each for name, each in self.vectors.items() if name in stage.vector_names}
        found = stage.remember(Step(value, seen.rows, out, seen.gram, self.taken(stage), vectors))
        for name, each in found.items():
            if name not in stage.accepts or isinstance(each, Step):
                what = "must return arguments of the next call, such as step.value"
                raise ContractError(f"{stage.name}: remember(step) {what}; got {name}={type(each).__name__}")
        return state_by_row(stage, found, seen.rows.n, len(self.indices))

    def rule(self, operator: CoordinateWise, n: int) -> RankMean | None:
        """Return the operator as data for the kernels; None if it has extras, or for rows with NaN or Inf."""
        plain = self.infinite is None and not self.taken(operator, "columns")
        return operator.rule(n) if plain else None

    def columns(self, rule: CoordinateWise) -> Columns:
        """Return the function of a coordinate-wise operator, with its extras. NaN ranks as +inf."""
        rank: Columns = partial(rule.columns, **self.taken(rule, "columns"))
        if self.nonfinite == "keep":
            return lambda x: rank(torch.where(torch.isnan(x), torch.inf, x))
        return rank


def execute(
    operator: Operator, rows: AnyRows, nonfinite: Nonfinite, extras: Mapping[str, Any], audit: bool | None
) -> Aggregation:
    """Run an operator, see `Operator.explain`."""
    if nonfinite not in ("reject", "raise", "keep"):
        raise ExtraError(
            f"nonfinite must be 'reject', 'raise' or 'keep', or 'vote' in byzflow.aggregate, got {nonfinite!r}"
        )
    if isinstance(operator, Chain) and len(operator.stages) == 1:
        operator = operator.stages[0]
    if extras:
        extras = {name: value for name, value in extras.items() if value is not None}
        for name in extras.keys() - operator.accepts:
            takes = ", ".join(sorted(operator.accepts)) or "no extras"
            raise ExtraError(f"{operator} does not take {name!r}; it takes {takes}")
    if rows.layout.total is not None:
        check_shards(operator, named=rows.layout.leaves[0].name is not None)
    if not extras and (found := short_call(operator, rows, audit)):
        return found
    first = operator.stages[0] if isinstance(operator, Chain) else operator
    if isinstance(first, CoordinateWise) and not isinstance(first, Mixing):
        return _by_column(first, rows, nonfinite, extras, audit)
    if isinstance(operator, Mixing) and operator.measures == "nothing" and _shows_nonfinite(rows):
        with suppress(ByzflowError):  # said again below, if it is more than that
            return _by_gram(operator, rows, nonfinite, extras, audit, blind=True)
    return _by_gram(operator, rows, nonfinite, extras, audit)


def check_shards(operator: Operator, named: bool = False) -> None:
    """Raise RowsError for an operator that needs whole rows. One that needs some coordinates is refused by its Gram.

    With `named`, each shard has a part of every leaf, which may be empty.
    """
    for stage in operator.parts:
        whole = isinstance(stage, RowsOperator) and not (named and stage.by_leaf)
        if whole or (isinstance(stage, Mixing) and type(stage).finish is not Mixing.finish):
            raise RowsError(f"{stage} needs whole rows, and here each place has some of their coordinates")


def _by_column(
    operator: CoordinateWise, rows: AnyRows, nonfinite: Nonfinite, extras: Mapping[str, Any], audit: bool | None
) -> Aggregation:
    """Run a coordinate-wise operator in one pass, which also finds NaN and Inf.

    If there are any, a second pass reads the rows that are left.
    """
    operator.check(rows.n)
    everything = tuple(range(rows.n))
    problem: ByzflowError | None = None
    try:
        call = Call(operator, rows, everything, {}, extras_for(operator, extras, everything, rows.n), nonfinite, None)
        answers, bad = column_pass(rows, call.columns(operator), rule=call.rule(operator, rows.n))
    except ByzflowError as error:  # of the extras of a row that is not to take part, perhaps
        answers, bad = column_pass(rows, lambda tile: tile[0])
        problem = error
    (bad,) = rows.layout.everywhere(bad)
    if problem is not None and (nonfinite != "reject" or not bool(bad.any())):
        raise problem
    call = _filter(operator, rows, bad, nonfinite, extras)
    assert isinstance(call.operator, CoordinateWise)
    if call.rows is not rows or call.infinite is not None:
        rule = call.rule(call.operator, call.rows.n)
        answers, _ = column_pass(call.rows, call.columns(call.operator), rule=rule)
    value = _restore(call.operator, rows, answers)
    if audit is None:
        return Aggregation(value, "", call.rows.n)
    state: Mapping[str, Any] = {}
    weights = None
    if remembers(call.operator):
        state = call.remembered(call.operator, value, _Sight(call.rows, None), call.rows)
    if audit:
        rule = call.rule(call.operator, call.rows.n)
        weights = column_weights([call.rows], None, call.columns(call.operator), rule)
    return _report(call, rows, value, weights, state, extras)


def _by_gram(
    operator: Operator,
    rows: AnyRows,
    nonfinite: Nonfinite,
    extras: Mapping[str, Any],
    audit: bool | None,
    blind: bool = False,
) -> Aggregation:
    """Compute the Gram and the weights of all stages. Then make the result in one more pass.

    With `blind`, the only stage needs no Gram, and that pass is saved. Raises NonFiniteRows if the result then shows
    that a row holds NaN or Inf.
    """
    call, work = _begin(operator, rows, nonfinite, extras, blind)
    seen: list[_Sight] = []  # by each stage
    stages = call.operator.parts

    def weigh(stage: Mixing) -> Tensor:
        rows_in = work.rows
        for name, pivot in stage.pivots.items():
            if name not in work.names:
                work.add(name, _pivot(rows_in, pivot, call))
        seen.append(_Sight(rows_in, gram := work.measured()))
        return weights_of(stage, gram, call.extras, call.rows.n)

    work.through(stages, weigh)
    last, influence = stages[-1], work.mixing
    if not isinstance(last, Mixing):
        check_stage(last, call.extras, work.rows.n, call.rows.n)
        seen.append(_Sight(work.rows, None))
    if isinstance(last, RowsOperator):
        vectors = {name: call.vectors[name] for name in last.vectors if name in call.vectors}
        answers, influence = _produced(last, work, call.taken(last) | vectors, audit)
    elif isinstance(last, CoordinateWise):
        columns, rule = call.columns(last), call.rule(last, work.rows.n)
        answers, _ = column_pass(work.rows, columns, rule=rule)
    else:
        answers = combine_pass(work.rows)
        assert isinstance(last, Mixing)
        if blind and not _shows_all_finite(work, answers):
            raise NonFiniteRows("a row holds NaN or Inf")
        if type(last).finish is not Mixing.finish:
            assert seen[-1].gram is not None
            for answer in answers:
                last.finish(answer, seen[-1].gram, **call.taken(last, "finish"))
    value = _restore(last, rows, answers)
    if audit is None:
        return Aggregation(value, "", call.rows.n)
    state: dict[str, Any] = {}
    if any(map(remembers, stages)):
        given = [*(each.rows for each in seen[1:]), work.rows]
        for stage, sight, out in zip(stages, seen, given, strict=True):
            state |= call.remembered(stage, value, sight, out)
    if not audit:
        return _report(call, rows, value, None, state, extras)
    if isinstance(last, CoordinateWise):
        influence = column_weights(work.parts, work.mixing, columns, rule)
    report = _report(call, rows, value, influence, state, extras)
    return replace(report, distances=_distances(call, rows.n, seen[0].gram, work.mixing))


def remembers(stage: Operator) -> bool:
    """Return whether an operator has a state."""
    return type(stage).remember is not Operator.remember or "round" in stage.accepts


def _distances(call: Call, n: int, own: Gram | None, mixing: Floats | None) -> Tensor | None:
    """Return the distances of the n input rows to the result; None if they are not known.

    They are known if the result is one combination of the input rows: `mixing` is (1, p - 1).
    """
    last = call.operator.parts[-1]
    plain = isinstance(last, Mixing) and type(last).finish is Mixing.finish
    if not plain or own is None or own.norms_only or mixing is None or mixing.shape != (1, own.origin):
        return None
    heard = own.squared_distances_to(torch.from_numpy(mixing[0])).sqrt()
    if len(heard) == n:
        return heard
    distances = torch.full((n,), torch.inf, dtype=torch.float64)
    distances[list(call.indices)] = heard
    return distances


def _produced(
    operator: RowsOperator, work: RowsWalk, extras: Mapping[str, Any], audit: bool | None
) -> tuple[list[Flat], Floats | None]:
    """Return the answers and, for an audit, the weight of each row in them."""
    asked = operator.explained if audit else operator.produce
    found: Any = asked(work.rows, **extras)
    answers, weights = found if audit else (found, None)
    sizes = [leaf.numel for leaf in work.rows.layout.leaves]
    if not isinstance(answers, list) or any([*map(torch.numel, row)] != sizes for row in answers):
        what = f"a list of rows, each a list of flat tensors with {' and '.join(map(str, sizes))} numbers"
        raise ContractError(f"{operator.name}: produce(rows) must return {what}")
    if weights is None:
        return answers, None
    shares = weights.numpy()[None]
    return answers, shares if work.mixing is None else shares @ work.mixing


def _shows_nonfinite(rows: AnyRows) -> bool:
    """Return whether NaN and Inf in a row would show in the result, where looking for them costs little.

    Float64 hides Inf, because combinations limit it. Shards would see different things.
    """
    return rows.layout.total is None and rows.layout.dtype == torch.float32 and rows.layout.device.type == "cpu"


def _shows_all_finite(work: RowsWalk, answers: list[Flat]) -> bool:
    """Return whether the answers prove that all rows are finite: each row has a weight, and all sums are finite."""
    shared = work.mixing is not None and bool(work.mixing[:, : work.parts[0].n].all())
    return shared and all(bool(leaf.sum().isfinite()) for answer in answers for leaf in answer)


def _begin(
    operator: Operator, rows: AnyRows, nonfinite: Nonfinite, extras: Mapping[str, Any], blind: bool
) -> tuple[Call, RowsWalk]:
    """Find rows with NaN or Inf, in the pass that the first stage needs anyway."""
    vectors = extra_vectors(operator, rows, extras, rows.n)
    first = operator.stages[0] if isinstance(operator, Chain) else operator
    pivoted = isinstance(first, Mixing) and bool(first.pivots)  # then another Gram follows, of the rows that are left
    light = not vectors and (pivoted or needs_norms_at_most(operator))
    if blind:  # NaN, so that no rule can take it for a measure
        inner, bad = (
            torch.full((rows.n + 1,) * 2, torch.nan, dtype=torch.float64),
            torch.zeros(rows.n, dtype=torch.bool),
        )
    else:
        inner, bad = rows.layout.everywhere(*(norm_pass(rows) if light else gram_pass(rows, list(vectors.values()))))
    source = rows if rows.layout.total is None else None
    gram = Gram(inner, rows.n, {name: each.n for name, each in vectors.items()}, norms_only=light, source=source)
    for name in vectors:
        points = list(gram.points(name))
        if not bool(torch.isfinite(inner[points, points]).all()):
            raise ExtraError(f"{name} holds NaN or Inf")
    call = _filter(operator, rows, bad, nonfinite, extras)
    if len(call.indices) < rows.n:
        left = [*call.indices]
        for name, each in vectors.items():
            points = list(gram.points(name))
            left += [points[i] for i in call.indices] if name in operator.memories else points
            vectors[name] = each.take(call.indices) if name in operator.memories else each
        index = torch.tensor([*left, gram.origin])
        counts = {name: each.n for name, each in vectors.items()}
        gram = Gram(inner[index][:, index], len(call.indices), counts, norms_only=light)
    if call.infinite is not None:
        gram = replace(gram, infinite=call.infinite)
    parts = [call.rows, *vectors.values()]
    walk = RowsWalk(gram, None, parts, gram.vectors, call.infinite)
    return replace(call, vectors=vectors) if vectors else call, walk


def extra_vectors(operator: Operator, rows: AnyRows, extras: Mapping[str, Any], n: int) -> dict[str, Rows]:
    """Return the extras that become points of the Gram, as rows.

    An extra has one vector, or one vector for each of the n rows. None in place of a vector is zero.
    """
    vectors = {name: rows.vector(name, extras[name]) for name in operator.vectors if name in extras}
    for name in operator.memories & extras.keys():
        if len(extras[name]) != n:
            raise ExtraError(f"{name} needs one vector a row: {n}, got {len(extras[name])}")
        zero = rows.layout.restore([torch.zeros_like(leaf) for leaf in rows.layout.empty(1)[0]])
        vectors[name] = rows.vectors(name, [zero if each is None else each for each in extras[name]])
    return vectors


def _filter(operator: Operator, rows: AnyRows, bad: Tensor, nonfinite: Nonfinite, extras: Mapping[str, Any]) -> Call:
    """Apply `nonfinite`, then check that the operator is valid for the rows that are left."""
    found = bad.tolist()
    rejected = tuple([i for i, odd in enumerate(found) if odd]) if True in found else ()
    indices, bound = tuple(range(len(found))), operator.made_for
    if rejected and nonfinite == "raise":
        told = f"row {rejected[0]} holds" if len(rejected) == 1 else f"rows {', '.join(map(str, rejected))} hold"
        raise NonFiniteRows(f"{told} NaN or Inf", rejected)
    if not rejected or nonfinite == "keep":
        operator.check(len(found))
        kept = bad if rejected else None
        return Call(
            operator, rows, indices, {}, extras_for(operator, extras, indices, len(found)), nonfinite, bound, kept
        )
    indices = tuple(i for i in indices if i not in rejected)
    if not indices:
        raise NonFiniteRows(f"all {rows.n} rows hold NaN or Inf: nothing is left to aggregate")
    reduced = operator.for_rows_left(rejected, rows.n)
    if reduced.declared < operator.declared:
        warn_caller(
            LoweredF(
                f"{len(rejected)} of {rows.n} rows hold NaN or Inf, so f was lowered from {operator.declared} to "
                f"{reduced.declared}: to keep f, call byzflow.aggregate with nonfinite='vote'"
            )
        )
    return Call(
        reduced, rows.take(indices), indices, {}, extras_for(operator, extras, indices, rows.n), nonfinite, bound
    )


def _pivot(rows: AnyRows, pivot: CoordinateWise, call: Call) -> Ranked:
    columns, rule = call.columns(pivot), call.rule(pivot, rows.n)
    return Ranked(rows, lambda some: column_pass(some, columns, rule=rule)[0][0][0])


def _restore(last: Operator, rows: AnyRows, answers: Sequence[Flat]) -> Any:
    """Return the result in the form of the input: one row, m rows, or the f rows of an attack."""
    if isinstance(last, Attack) and len(answers) == 1:
        copies = ([leaf.clone() for leaf in answers[0]] for _ in range(last.f - 1))
        answers = [answers[0], *copies][: last.f]
    many = isinstance(last, PreAggregator | Attack) or (isinstance(last, RowsOperator) and last.many)
    return rows.layout.restore_all(answers) if many else rows.layout.restore(list(answers[0]))


def _report(
    call: Call,
    rows: AnyRows,
    value: Any,
    shares: Floats | None,
    state: Mapping[str, Any],
    given: Mapping[str, Any],
) -> Aggregation:
    rejected = tuple(sorted(set(range(rows.n)) - set(call.indices)))
    weights = None
    if shares is not None:
        full = shares[:, : len(call.indices)]
        if rejected:
            full = np.zeros((len(shares), rows.n))
            full[:, call.indices] = shares[:, : len(call.indices)]
        weights = torch.from_numpy(full[0] if len(full) == 1 else full)
    return Aggregation(
        value=value,
        operator=str(call.operator),
        n=len(call.indices),
        weights=weights,
        rejected=rejected,
        bound_exceeded=call.bound is not None and len(rejected) > call.bound,
        state=spread(call.operator, state, call.indices, rows.n, given),
    )
