"""Run one operator on many problems at once, such as the neighbourhoods of a graph.

The operator is the same as for a single problem. A class that is `stackable` finds the weights of all problems in one
call; the others are called for each. Column rules take the problems side by side, as more columns.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.common.arrays.flat_arrays import check_storage
from byzflow.common.arrays.numerics import is_finite
from byzflow.engine.declared_state import STATE, get_declared_state
from byzflow.engine.extras import get_per_row_extras
from byzflow.engine.host_copies import move_tensors, needs_host_copy
from byzflow.engine.model_clamping import mix_clamped_stack
from byzflow.engine.passes.interface import choose_stack_passes, compute_columns
from byzflow.engine.passes.with_c import kernels
from byzflow.engine.passes.with_c.stacks import CStackPasses
from byzflow.engine.passes.with_torch.stacks import StackPasses
from byzflow.engine.screening import ScreenedMixing, screen_model_stack
from byzflow.engine.walk import ChainMixer, compute_stage_weights, has_state, needs_norms_at_most
from byzflow.errors import ByzflowError, RowsError, SpecError
from byzflow.gram import Floats, Gram
from byzflow.layout import CPU, create_on_cpu
from byzflow.operators import (
    ROUND_START,
    Attack,
    ClampedMixing,
    CoordinateWise,
    Mixing,
    Operator,
    PreAggregator,
    RowsOperator,
    get_own_index,
)
from byzflow.rows import Mixed, Rows

MAX_STACKED_ROWS = 64  # more rows are enough work for one call, and some rules have a faster way for them
MAX_INNER_PRODUCTS = 1 << 23  # inner products at a time, 64 MB: a complete graph of 1000 nodes has a billion


@dataclass(frozen=True, eq=False)
class StackResult:
    """The results of many problems."""

    values: Tensor
    """(problems, d), or (problems, f, d) of an attack; NaN where a problem has an error."""
    weights: Tensor | None = None
    """(problems, n) float64: the weight of each row in the result; None for a column rule, or if problems differ."""
    errors: dict[int, Exception] = field(default_factory=dict)
    """The error that the operator raised, by problem."""
    state: dict[str, list[Any]] = field(default_factory=dict)
    """Extras for the next call, one entry a problem; empty for an operator without state."""


class Vectors(list[Tensor]):
    """Flat, contiguous vectors of one dtype, which many problems share."""

    @cached_property
    @create_on_cpu
    def nonfinite(self) -> Tensor:
        """Which vectors hold NaN or Inf, (m,) bool."""
        return self.passes.find_nonfinite()

    @property
    def passes(self) -> StackPasses:
        return choose_stack_passes(self, self.addresses)

    @cached_property
    def addresses(self) -> Tensor:
        """The addresses in memory, (m,) int."""
        addresses = [*map(Tensor.data_ptr, self)]
        if 0 in addresses:  # of a freed storage
            check_storage(self)
        return torch.tensor(addresses, device=CPU)


@create_on_cpu
@torch.no_grad()
def run_stack(
    operator: Operator, rows: Tensor | Sequence[Tensor], indices: Tensor | None = None, **extras: Any
) -> StackResult:
    """Run an aggregator or an attack on many problems of n rows each. Each result is the same as that of a single call.

    Parameters
    ----------
    rows : (problems, n, d). Or m contiguous vectors (d,) of one dtype, which several problems may share.
    indices : with such vectors, the n vectors of each problem: (problems, n) int.
    extras : each has one entry for each problem.

    Rows with NaN or Inf are rejected. For several calls with the same vectors, pass them as `Vectors`.
    """
    if len(rows) and needs_host_copy(device := rows[0].device):
        on_host = (rows if isinstance(rows, Tensor) else torch.stack([*rows])).cpu()
        result = run_stack(operator, on_host, move_tensors(indices, CPU), **move_tensors(extras, CPU))
        vectors = {name: move_tensors(result.state[name], device) for name in operator.vector_names & {*result.state}}
        return replace(result, values=move_tensors(result.values, device), state=result.state | vectors)
    if indices is None:
        assert isinstance(rows, Tensor)
        indices = torch.arange(rows.shape[0] * rows.shape[1]).view(rows.shape[:2])
        rows = rows.flatten(0, 1)
    indices = indices.cpu()
    if not isinstance(rows, Vectors):
        rows = Vectors(rows.contiguous().unbind() if isinstance(rows, Tensor) else rows)
    elif len({*map(Tensor.numel, rows)}) > 1 or rows.addresses.tolist() != [*map(Tensor.data_ptr, rows)]:
        raise RowsError("a vector has another length or other memory than before: make the Vectors again")
    last = operator.parts[-1]
    if isinstance(last, PreAggregator) or (isinstance(last, RowsOperator) and last.many):
        raise SpecError(f"{operator} gives several rows: end the chain with an aggregator")
    if (clamped := _run_clamped_stack(operator, rows, indices, extras)) is not None:
        return clamped
    attack_axis = (operator.out_rows(indices.shape[1]),) if isinstance(last, Attack) else ()
    values = rows[0].new_empty(len(indices), *attack_axis, len(rows[0]))
    separate: list[int] = []
    for smaller, group, is_left in _group_problems(operator, indices, rows.nonfinite, extras):
        if smaller is None:
            separate += group.tolist()
            continue
        try:
            arguments = {
                name: get_per_row_extras(operator)[name].to_tensor(value, *indices.shape)
                for name, value in extras.items()
            }
            if len(group) == len(indices) and bool(is_left.all()):
                return StackResult(*_run_finite_stack(smaller, rows, indices, arguments))
            remaining = indices[group][is_left].view(len(group), -1)
            arguments = {name: value[group][is_left].view(remaining.shape) for name, value in arguments.items()}
            values[group], _ = _run_finite_stack(smaller, rows, remaining, arguments)
        except Exception:  # perhaps of one problem only: each gets its own error below
            separate += group.tolist()
    answers = StackResult(values)
    passes = rows.passes
    for k in separate:
        arguments = {name: value[k] for name, value in extras.items()}
        try:
            run = operator.run(passes.gather_rows(indices[k]), nonfinite="reject", audit=False, **arguments)
        except Exception as error:
            answers.errors[k] = error
            values[k] = torch.nan
            continue
        values[k] = run.value
        for name, value in run.state.items():
            answers.state.setdefault(name, [None] * len(indices))[k] = value
    return answers


def _run_clamped_stack(
    operator: Operator, rows: Vectors, indices: Tensor, extras: Mapping[str, Any]
) -> StackResult | None:
    """Return the results of a clamped mixing of models; None for other operators, or if problems must run alone."""
    if isinstance(operator, ScreenedMixing):
        return None
    if not isinstance(operator, ClampedMixing) or not vars(type(operator)).get("stackable"):
        return None
    if not operator.starts_from_own or has_state(operator) or not extras.keys() <= {"weights", ROUND_START}:
        return None
    passes = rows.passes
    problems, n = indices.shape
    if not isinstance(passes, CStackPasses) or n > kernels.MAX_RANKED_ROWS or bool(rows.nonfinite[indices].any()):
        return None
    own = get_own_index(operator)
    try:
        operator.check(n)
        starts = _stack_starts(rows, indices[:, own], extras.get(ROUND_START))
        arguments = {}
        if "weights" in extras:
            arguments["weights"] = get_per_row_extras(operator)["weights"].to_tensor(extras["weights"], problems, n)
        parts = []
        for cut in _cut_batches(problems, n + 2):
            own_arguments: dict[str, Any] = {name: value[cut] for name, value in arguments.items()}
            weigh_rows = partial(operator.weights, **own_arguments)
            parts.append(mix_clamped_stack(passes.stack_models(indices[cut], starts[cut]), own, weigh_rows))
    except Exception:  # perhaps of one problem only: each gets its own error if it runs alone
        return None
    if len(parts) == 1:
        return StackResult(*parts[0])
    values, weights = zip(*parts, strict=True)
    return StackResult(torch.cat(values), torch.cat(weights))


def is_screened_stackable(operator: Operator) -> bool:
    """Return whether `run_screened_stack` serves an operator: all of its state must be vectors."""
    if not isinstance(operator, ScreenedMixing) or not vars(type(operator)).get("stackable"):
        return False
    parts = get_declared_state(type(operator)).items()
    stacked = operator.declare_traits().stacked_state
    return all(part.is_vector or name in stacked for name, part in parts)


@create_on_cpu
@torch.no_grad()
def run_screened_stack(
    operator: Operator, rows: Vectors, indices: Tensor, sizes: Sequence[int], extras: Mapping[str, Any]
) -> tuple[StackResult, dict[str, Floats]] | None:
    """Return the results of a `ScreenedMixing` of finite models, and its next state; None if problems must run alone.

    `sizes` are those of the arrays in a vector. `extras` has the starts, the weights, and each vector of the senders'
    state as one table, (problems, n, k). A shared vector is (problems, k).
    """
    passes = rows.passes
    problems, n = indices.shape
    if not isinstance(passes, CStackPasses) or not isinstance(operator, ScreenedMixing) or sum(sizes) != len(rows[0]):
        return None
    names = list(get_declared_state(type(operator)))
    parts, states = [], []
    try:
        operator.check(n)
        starts = _stack_starts(rows, indices[:, get_own_index(operator)], extras[ROUND_START])
        weights = get_per_row_extras(operator)["weights"].to_tensor(extras["weights"], problems, n)
        for cut in _cut_batches(problems, n + 2):
            stack = passes.stack_models(indices[cut], starts[cut])
            states.append(SimpleNamespace(**{name: extras[name][cut].copy() for name in names}))
            arguments = {"weights": weights[cut], STATE: states[-1]}
            parts.append(screen_model_stack(operator, stack, np.array(sizes, np.int64), arguments))
        tables = {name: np.concatenate([getattr(state, name) for state in states]) for name in names}
    except ByzflowError, RuntimeError, TypeError, KeyError, ValueError:  # alone, each problem gets its own error
        return None
    models, shares = zip(*parts, strict=True)
    return StackResult(torch.cat(models), torch.cat(shares)), tables


def _cut_batches(problems: int, points: int) -> list[slice]:
    size = max(1, MAX_INNER_PRODUCTS // points**2)
    return [slice(first, first + size) for first in range(0, problems, size)]


def _stack_starts(rows: Vectors, own_indices: Tensor, starts: Any) -> Tensor:
    """Return the start of each problem, (problems, d): by default its own row. Raises RowsError unless all fit."""
    if starts is None:
        starts = [rows[index] for index in own_indices.tolist()]
    stacked = starts.contiguous() if isinstance(starts, Tensor) else torch.stack([*starts])
    kind = (len(own_indices), len(rows[0])), rows[0].dtype, rows[0].device
    if (stacked.shape, stacked.dtype, stacked.device) != kind or not is_finite(stacked):
        raise RowsError(f"{ROUND_START} needs a finite vector like the rows for each problem")
    return stacked


def _group_problems(
    operator: Operator, indices: Tensor, bad: Tensor, extras: Mapping[str, Any]
) -> Iterator[tuple[Operator | None, Tensor, Tensor]]:
    """Yield the operator, the problems and their remaining rows for each call. With None, they run one by one."""
    if not _can_run_stacked(operator, extras):
        yield None, torch.arange(len(indices)), torch.ones_like(indices, dtype=torch.bool)
        return
    if not bool(bad.any()):
        yield operator, torch.arange(len(indices)), torch.ones(1, dtype=torch.bool)
        return
    is_rejected = bad.cpu()[indices]
    has_rejected = is_rejected.any(1)
    complete = (~has_rejected).nonzero().flatten()
    if len(complete):
        yield operator, complete, ~is_rejected[complete]
    keys: dict[tuple[int, ...], tuple[str, int]] = {}
    smaller: dict[tuple[str, int], Operator | None] = {}
    groups: dict[tuple[str, int], list[int]] = defaultdict(list)
    for k in has_rejected.nonzero().flatten().tolist():
        rejected = tuple(is_rejected[k].nonzero().flatten().tolist())
        if rejected not in keys:
            try:
                reduced = operator.for_rows_left(rejected, indices.shape[1])
            except ByzflowError:
                reduced = None
            keys[rejected] = str(reduced), len(rejected)
            smaller[keys[rejected]] = reduced
        groups[keys[rejected]].append(k)
    for key, group in groups.items():
        yield smaller[key], torch.tensor(group), ~is_rejected[group]


def _can_run_stacked(operator: Operator, extras: Mapping[str, Any]) -> bool:
    """Return whether the operator needs nothing but the rows and per-row numbers."""
    if type(operator).run not in (Operator.run, Attack.run) or any(map(has_state, operator.parts)):
        return False
    if isinstance(operator, Attack) and operator.knowledge != "omniscient":
        return False
    for k, stage in enumerate(operator.parts):
        if isinstance(stage, Mixing):
            if isinstance(stage, PreAggregator) and stage.drops_rows:  # each problem may keep another number of rows
                return False
            if stage.pivots or type(stage).finish is not Mixing.finish or (k and stage.starts_from_own):
                return False
        elif not isinstance(stage, CoordinateWise) or extras:
            return False
    return extras.keys() <= {"weights", *operator.per_row} & operator.accepts


def _run_finite_stack(
    operator: Operator, rows: Vectors, indices: Tensor, extras: Mapping[str, Tensor]
) -> tuple[Tensor, Tensor | None]:
    """Return the values for finite rows, and the weights of the rows if the operator is a combination of them."""
    operator.check(indices.shape[1])
    cuts = _cut_batches(len(indices), indices.shape[1] + 1)
    if len(cuts) > 1:
        batches = [(indices[cut], {name: value[cut] for name, value in extras.items()}) for cut in cuts]
        parts = [_run_finite_stack(operator, rows, *batch) for batch in batches]
        shares = [part for _, part in parts if part is not None]
        return torch.cat([values for values, _ in parts]), torch.cat(shares) if shares else None
    mixer = ChainMixer(_compute_stack_gram(operator, rows, indices))
    mixer.apply_stages(operator.parts, lambda stage: _compute_stack_weights(stage, mixer, rows, indices, extras))
    last, mixing = operator.parts[-1], None if mixer.mixing is None else torch.from_numpy(mixer.mixing)
    if isinstance(last, CoordinateWise):
        values, mixing = _rank_stack(last, rows, indices, mixing), None
    else:
        assert mixing is not None
        values = rows.passes.combine_rows(indices, mixing)
    if isinstance(operator, Attack):
        return values.expand(-1, operator.f, -1), None
    return values.squeeze(1), None if mixing is None else mixing.squeeze(1)


def _compute_stack_weights(
    stage: Mixing, mixer: ChainMixer, rows: Vectors, indices: Tensor, extras: Mapping[str, Tensor]
) -> Tensor:
    """Return the weights of a stage, (problems, n) or (problems, m, n)."""
    gram, n, weights = mixer.gram, indices.shape[1], []
    if gram.n <= MAX_STACKED_ROWS and vars(type(stage)).get("stackable", False):
        return compute_stage_weights(stage, gram, extras, n)
    for k, inner in enumerate(gram.inner):
        own_rows = Rows.of([rows[i] for i in indices[k].tolist()])
        source = own_rows if mixer.mixing is None else Mixed([own_rows], mixer.mixing[k])
        own_gram = Gram(inner, gram.n, norms_only=gram.norms_only, source=source)
        weights.append(compute_stage_weights(stage, own_gram, {name: value[k] for name, value in extras.items()}, n))
    return torch.stack(weights)


def _compute_stack_gram(operator: Operator, rows: Vectors, indices: Tensor) -> Gram:
    """Return only the measurements that the first stages need: none, squared lengths, or all inner products."""
    first, (problems, n) = operator.parts[0], indices.shape
    if not isinstance(first, Mixing) or (first is operator and first.measures == "nothing"):
        unknown = np.full((problems, n + 1, n + 1), np.nan)  # so that no rule can mistake it for a measurement
        return Gram(torch.from_numpy(unknown), n, norms_only=True)
    from_own = first is operator and first.measures == "own"
    if not from_own and not needs_norms_at_most(operator):
        return Gram(rows.passes.compute_inner_products(indices), n)
    inner = torch.from_numpy(np.zeros((problems, n + 1, n + 1)))  # torch would start threads, which then spin
    squares = rows.passes.compute_squared_norms(indices, get_own_index(first) if from_own else -1)
    inner.diagonal(dim1=1, dim2=2)[:, :n] = squares
    if from_own:
        inner[:, n, n] = torch.nan  # the reference is not the origin
    return Gram(inner, n, norms_only=True)


def _rank_stack(operator: CoordinateWise, rows: Vectors, indices: Tensor, mixing: Tensor | None) -> Tensor:
    """Return the results of a coordinate-wise operator, (problems, 1, d). Short problems run side by side."""
    rule = operator.rule(indices.shape[1] if mixing is None else mixing.shape[1])
    if rule is not None and (out := rows.passes.rank_separately(indices, mixing, rule)) is not None:
        return out
    dtype = rows[0].dtype
    if mixing is not None and dtype.itemsize == 2:  # a single call does not round its mixed rows to 16 bits either
        rows = Vectors(row.float() for row in rows)
    passes = rows.passes
    answers, step = [], passes.count_per_gather(indices.shape[1])
    for start in range(0, len(indices), step):
        batch = indices[start : start + step]
        tile = passes.gather_rows(batch) if mixing is None else passes.combine_rows(batch, mixing[start : start + step])
        side_by_side = Rows.of(tile.transpose(0, 1).flatten(1))
        ((answer,),), _ = compute_columns(side_by_side, operator.columns, rule=operator.rule(side_by_side.n))
        answers.append(answer.view(len(batch), 1, -1))
    return torch.cat(answers).to(dtype)
