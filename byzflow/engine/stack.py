"""Runs one operator on many problems at once: a fleet of runs, or the neighbourhoods of a graph.

The operator is the one that serves a single problem. A class that is `stackable` finds the weights of all problems in
one call; the others are asked for each. Column rules take the problems side by side, as more columns.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.engine import kernels
from byzflow.engine.execute import remembers
from byzflow.engine.extras import about_rows
from byzflow.engine.passes import column_pass, nonfinite
from byzflow.engine.walk import Walk, needs_norms_at_most, weights_of
from byzflow.errors import ByzflowError, SpecError
from byzflow.gram import Gram
from byzflow.operators import Attack, CoordinateWise, Mixing, Operator, PreAggregator, RowsOperator
from byzflow.rows import Mixed, Rows, saturated

AT_ONCE = 1 << 20  # coordinates that are gathered
FEW = 64  # rows; more are work enough for one call, and some rules have a quicker way for them
LONG = 512  # coordinates; a call for each problem then costs less than to copy its rows
PRODUCTS = 1 << 23  # of rows, 64 MB: a complete graph of 1000 nodes has a thousand times a million


@dataclass(frozen=True, eq=False)
class Answers:
    """The results of many problems."""

    values: Tensor
    """(problems, d), or (problems, f, d) of an attack; NaN where a problem has an error."""
    weights: Tensor | None = None
    """(problems, n) float64: how much of each row is in the result; None of a column rule, or where problems differ."""
    errors: dict[int, Exception] = field(default_factory=dict)
    """By problem: what the operator raised."""
    state: dict[str, list[Any]] = field(default_factory=dict)
    """Extras for the next call, one entry a problem; empty for an operator without state."""


class Vectors(list[Tensor]):
    """Flat, contiguous vectors of one dtype, which many problems share."""

    @cached_property
    def bad(self) -> Tensor:
        """Which vectors hold NaN or Inf, (m,) bool."""
        if (library := _library(self)) is not None:
            return kernels.nonfinite(library, self, self.addresses)
        step = _step(len(self[0]))
        return torch.cat([nonfinite(torch.stack([*self[i : i + step]])).cpu() for i in range(0, len(self), step)])

    @cached_property
    def addresses(self) -> Tensor:
        """The addresses in memory, (m,) int."""
        return torch.tensor([each.data_ptr() for each in self])


@torch.no_grad()
def run_stack(
    operator: Operator, rows: Tensor | Sequence[Tensor], near: Tensor | None = None, **extras: Any
) -> Answers:
    """Run an aggregator or an attack on many problems of n rows each. Each result is the same as that of a single call.

    Parameters
    ----------
    rows : (problems, n, d). Or m contiguous vectors (d,) of one dtype, which several problems may share.
    near : with such vectors, the indices of the n vectors of each problem: (problems, n) int.
    extras : each has one entry for each problem.

    Rows with NaN or Inf are rejected. For several calls with the same vectors, pass them as `Vectors`.
    """
    if near is None:
        assert isinstance(rows, Tensor)
        near = torch.arange(rows.shape[0] * rows.shape[1]).view(rows.shape[:2])
        rows = rows.flatten(0, 1)
    if not isinstance(rows, Vectors):
        rows = Vectors(rows.contiguous().unbind() if isinstance(rows, Tensor) else rows)
    last = operator.parts[-1]
    if isinstance(last, PreAggregator) or (isinstance(last, RowsOperator) and last.many):
        raise SpecError(f"{operator} gives several rows: end the chain with an aggregator")
    more = (operator.out_rows(near.shape[1]),) if isinstance(last, Attack) else ()
    values = rows[0].new_empty(len(near), *more, len(rows[0]))
    alone: list[int] = []
    for smaller, group, kept in _alike(operator, near, rows.bad, extras):
        if smaller is None:
            alone += group.tolist()
            continue
        try:
            mine = {name: about_rows(operator)[name].read(value, *near.shape) for name, value in extras.items()}
            if len(group) == len(near) and bool(kept.all()):
                return Answers(*_served(smaller, rows, near, mine))
            left = near[group][kept].view(len(group), -1)
            mine = {name: value[group][kept].view(left.shape) for name, value in mine.items()}
            values[group], _ = _served(smaller, rows, left, mine)
        except Exception:  # of one problem, perhaps: each shall have its own
            alone += group.tolist()
    answers = Answers(values)
    for k in alone:
        mine = {name: value[k] for name, value in extras.items()}
        try:
            run = operator.run(_gathered(rows, near[k]), nonfinite="reject", audit=False, **mine)
        except Exception as error:
            answers.errors[k] = error
            values[k] = torch.nan
            continue
        values[k] = run.value
        for name, value in run.state.items():
            answers.state.setdefault(name, [None] * len(near))[k] = value
    return answers


def _alike(
    operator: Operator, near: Tensor, bad: Tensor, extras: Mapping[str, Any]
) -> Iterator[tuple[Operator | None, Tensor, Tensor]]:
    """Yield groups of problems for one call: the operator, the problems' indices, and which of their rows are left.

    A group without an operator runs one by one.
    """
    if not _at_once(operator, extras):
        yield None, torch.arange(len(near)), torch.ones_like(near, dtype=torch.bool)
        return
    if not bool(bad.any()):
        yield operator, torch.arange(len(near)), torch.ones(1, dtype=torch.bool)
        return
    gone = bad.cpu()[near]
    hit = gone.any(1)
    whole = (~hit).nonzero().flatten()
    if len(whole):
        yield operator, whole, ~gone[whole]
    found: dict[tuple[int, ...], tuple[str, int]] = {}
    smaller: dict[tuple[str, int], Operator | None] = {}
    groups: dict[tuple[str, int], list[int]] = defaultdict(list)
    for k in hit.nonzero().flatten().tolist():
        rejected = tuple(gone[k].nonzero().flatten().tolist())
        if rejected not in found:
            try:
                left = operator.for_rows_left(rejected, near.shape[1])
            except ByzflowError:
                left = None
            found[rejected] = str(left), len(rejected)
            smaller[found[rejected]] = left
        groups[found[rejected]].append(k)
    for key, group in groups.items():
        yield smaller[key], torch.tensor(group), ~gone[group]


def _at_once(operator: Operator, extras: Mapping[str, Any]) -> bool:
    """Return whether the operator needs nothing but the rows, and numbers that speak of them one by one."""
    if type(operator).run not in (Operator.run, Attack.run) or any(map(remembers, operator.parts)):
        return False
    if isinstance(operator, Attack) and operator.knowledge != "omniscient":
        return False
    for k, stage in enumerate(operator.parts):
        if isinstance(stage, Mixing):
            if stage.pivots or type(stage).finish is not Mixing.finish or (k and stage.starts_from_own):
                return False
        elif not isinstance(stage, CoordinateWise) or extras:
            return False
    return extras.keys() <= {"weights", *operator.per_row} & operator.accepts


def _served(
    operator: Operator, rows: Vectors, near: Tensor, extras: Mapping[str, Tensor]
) -> tuple[Tensor, Tensor | None]:
    """Return the values for finite rows, and the weights of the rows if the operator is a combination of them."""
    operator.check(near.shape[1])
    most = max(1, PRODUCTS // (near.shape[1] + 1) ** 2)
    if len(near) > most:
        cuts = [slice(start, start + most) for start in range(0, len(near), most)]
        parts = [_served(operator, rows, near[cut], {k: v[cut] for k, v in extras.items()}) for cut in cuts]
        shares = [part for _, part in parts if part is not None]
        return torch.cat([found for found, _ in parts]), torch.cat(shares) if shares else None
    walk = Walk(_measured(operator, rows, near))
    walk.through(operator.parts, lambda stage: _weights(stage, walk, rows, near, extras))
    last, mixing = operator.parts[-1], None if walk.mixing is None else torch.from_numpy(walk.mixing)
    if isinstance(last, CoordinateWise):
        values, mixing = _ranked(last, rows, near, mixing), None
    else:
        assert mixing is not None
        values = _combined(rows, near, mixing)
    if isinstance(operator, Attack):
        return values.expand(-1, operator.f, -1), None
    return values.squeeze(1), None if mixing is None else mixing.squeeze(1)


def _weights(stage: Mixing, walk: Walk, rows: Vectors, near: Tensor, extras: Mapping[str, Tensor]) -> Tensor:
    """Return the weights of a stage, (problems, n) or (problems, m, n)."""
    gram, n, each = walk.gram, near.shape[1], []
    if gram.n <= FEW and vars(type(stage)).get("stackable", False):
        return weights_of(stage, gram, extras, n)
    for k, inner in enumerate(gram.inner):
        own = Rows.of([rows[i] for i in near[k].tolist()])
        source = own if walk.mixing is None else Mixed([own], walk.mixing[k])
        one = Gram(inner, gram.n, norms_only=gram.norms_only, source=source)
        each.append(weights_of(stage, one, {name: value[k] for name, value in extras.items()}, n))
    return torch.stack(each)


def _measured(operator: Operator, rows: Vectors, near: Tensor) -> Gram:
    """Return only the measurements that the first stages need: none, squared lengths, or all inner products."""
    first, (problems, n) = operator.parts[0], near.shape
    inner = torch.from_numpy(np.zeros((problems, n + 1, n + 1)))  # torch would start threads, which then spin
    if not isinstance(first, Mixing) or (first is operator and first.measures == "nothing"):
        return Gram(inner.fill_(torch.nan), n, norms_only=True)  # so that no rule can take it for a measure
    from_own = first is operator and first.measures == "own"
    library = _library(rows)
    if from_own or needs_norms_at_most(operator):
        own = getattr(first, "reference_index", None) or 0 if from_own else -1
        if library is not None:
            squares = inner.new_empty(problems, n)
            kernels.each(library.squares, rows, rows.addresses[near], own, out=squares)
        else:
            lengths = (tile if own < 0 else tile - tile[:, own : own + 1] for tile in _tiles(rows, near))
            squares = torch.cat([each.square().sum(-1).cpu() for each in lengths])
        inner.diagonal(dim1=1, dim2=2)[:, :n] = squares
        if from_own:
            inner[:, n, n] = torch.nan  # the origin lies somewhere else
        return Gram(inner, n, norms_only=True)
    if library is not None:
        return Gram(kernels.each(library.grams, rows, rows.addresses[near], out=inner), n)
    found = []
    for tile in _tiles(rows, near):
        middle = torch.linalg.vector_norm(tile, dim=2).argsort(1)[:, (n - 1) // 2]
        points = torch.cat([tile, torch.zeros_like(tile[:, :1])], 1) - tile[range(len(tile)), middle].unsqueeze(1)
        found.append((points @ points.mT).cpu())
    return Gram(torch.cat(found), n)


def _library(rows: Sequence[Tensor]) -> kernels.Library | None:
    served = rows[0].device.type == "cpu" and rows[0].dtype in (torch.float32, torch.float64)
    return kernels.library() if served else None


def _step(coordinates: int) -> int:
    """Return how many vectors of this length are gathered at once."""
    return max(1, AT_ONCE // max(1, coordinates))


def _gathered(rows: Sequence[Tensor], near: Tensor) -> Tensor:
    """Return the rows of one problem, (n, d), or of several, (problems, n, d)."""
    return torch.stack([rows[i] for i in near.flatten().tolist()]).view(*near.shape, -1)


def _tiles(rows: Sequence[Tensor], near: Tensor) -> Iterator[Tensor]:
    """Yield the rows of a few problems at a time, (problems, n, d) float64."""
    for some in torch.split(near, _step(near.shape[1] * len(rows[0]))):
        yield saturated(_gathered(rows, some))


def _combined(rows: Vectors, near: Tensor, weights: Tensor) -> Tensor:
    """Return the combinations of the rows, (problems, m, d), for weights (problems, m, n)."""
    library, like = _library(rows), rows[0]
    if library is None:
        parts = torch.split(weights.to(like.device), _step(near.shape[1] * len(like)))
        return torch.cat([(part @ tile).to(like.dtype) for part, tile in zip(parts, _tiles(rows, near), strict=True)])
    out = like.new_empty(len(near), weights.shape[1], len(like))
    return kernels.each(library.combines, rows, rows.addresses[near], weights.contiguous(), weights.shape[1], out=out)


def _ranked(operator: CoordinateWise, rows: Vectors, near: Tensor, mixing: Tensor | None) -> Tensor:
    """Return the results of a coordinate-wise operator, (problems, 1, d). Short problems run side by side."""
    library, rule = _library(rows), operator.rule(near.shape[1] if mixing is None else mixing.shape[1])
    if library is not None and rule is not None and len(rows[0]) >= LONG and near.shape[1] <= kernels.MAX_RANKED:
        out = rows[0].new_empty(len(near), 1, len(rows[0]))
        weights = None if mixing is None else mixing.numpy()
        for k, own in enumerate(near.tolist()):
            kernels.run(library, [rows[i] for i in own], None if weights is None else weights[k], rule, out[k, 0])
        return out
    answers, step = [], _step(near.shape[1] * len(rows[0]))
    for start in range(0, len(near), step):
        some = near[start : start + step]
        tile = _gathered(rows, some) if mixing is None else _combined(rows, some, mixing[start : start + step])
        beside = Rows.of(tile.transpose(0, 1).flatten(1))
        ((answer,),), _ = column_pass(beside, operator.columns, rule=operator.rule(beside.n))
        answers.append(answer.view(len(some), 1, -1))
    return torch.cat(answers)
