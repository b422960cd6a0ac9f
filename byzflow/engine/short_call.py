"""A call on few coordinates, with the same bits as execute.py, whose rare cases would take longer than the passes.

Here each call of a Python function counts. So the kernels are called directly, on one table of addresses. The facts
that follow from the operator and n alone are found once.
"""

from __future__ import annotations

import ctypes
from collections.abc import Mapping
from contextlib import suppress
from functools import cache, cached_property
from struct import pack
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.engine import kernels
from byzflow.engine.extras import select_extras
from byzflow.engine.result import Aggregation, wrap_value
from byzflow.engine.row_audit import compute_row_weights
from byzflow.engine.row_table import KINDS
from byzflow.engine.walk import RowsChainMixer, compute_stage_weights, has_state, needs_norms_at_most
from byzflow.errors import ByzflowError
from byzflow.gram import Floats, Gram
from byzflow.layout import Layout, create_on_cpu
from byzflow.operators import Attack, CoordinateWise, Mixing, Operator, PreAggregator, reads_sketch
from byzflow.rows import Rows, check_first_leaves

MAX_ELEMENTS = 16 * kernels.MIN_SPLIT_COORDINATES - 1  # coordinates of all rows together; more would get threads
MAX_RECIPES = 256
_PackedRows = tuple[bytes, int, int, torch.dtype]  # addresses, n, d and dtype; a named tuple would cost a call
_Table = tuple[bytes, bytes, bytes, int, int, int]  # the kernels' first arguments: addresses, sizes, kinds, n, 0 and d


class _Recipe:
    """The facts about an operator on n rows that do not depend on their values. Raises the errors of `check`."""

    def __init__(self, operator: Operator, n: int) -> None:
        operator.check(n)
        self.operator, self.n, self.stages = operator, n, operator.parts
        last = self.stages[-1]
        self.mixes = isinstance(self.stages[0], Mixing)
        self.ranks = last if isinstance(last, CoordinateWise) else None
        self.makes_rows = isinstance(last, PreAggregator)
        self.has_report = any(has_state(stage) or getattr(stage, "drops_rows", False) for stage in self.stages)
        self.norms_only = needs_norms_at_most(operator)
        self.flags = ctypes.c_char * n
        self.kinds = {kind: bytes([kind]) * n for kind in KINDS.values()}
        self.measures_nothing = len(self.stages) == 1 and isinstance(last, Mixing) and last.measures == "nothing"
        self.fixed: Floats | None = None
        """The weights without extras, if they are the same for all rows: a stackable stage reads only the Gram."""
        if self.measures_nothing and _is_stackable(last):
            self.fixed = _compute_blind_mixing(self, None, {})

    @cached_property
    def spec(self) -> str:
        return str(self.operator)

    @cached_property
    def extra_names(self) -> frozenset[str]:
        """The extras that only change the weights of mixings."""
        return self.operator.accepts - self.operator.vector_names - (self.ranks.accepts if self.ranks else set())


_recipes: dict[tuple[int, int], _Recipe] = {}
"""By the operator's identity and n. A recipe holds its operator, so no other one gets that identity."""


class _LazyRows(Rows):
    """The caller's tensors, which become rows only if a rule or the audit reads their coordinates."""

    given: Any

    def __init__(self, given: Any) -> None:
        self.__dict__["given"] = given

    @cached_property
    def _rows(self) -> Rows:
        return Rows.of(self.given)

    @property
    def sources(self) -> Any:
        return self._rows.sources

    @property
    def layout(self) -> Layout:  # type: ignore[override]
        return self._rows.layout


def run_small_call(
    operator: Operator, rows: Rows | list[Any] | Tensor, extras: Mapping[str, Any], audit: bool | None
) -> Aggregation | None:
    """Run an operator on `Rows`, on a list that starts with a tensor, or on one tensor (n, ...).

    Return None for all that execute.py has to do or to refuse, such as NaN, rows that do not fit, or too few rows.
    """
    lib = kernels.load_library()
    small_rows = _read_small_rows(rows)
    if lib is None or small_rows is None:
        return None
    tensors, layout, kind, (addresses, n, d, dtype) = small_rows
    recipe = _recipes.get((id(operator), n)) or _prepare_recipe(operator, n)
    if recipe is None or (recipe.has_report and audit is not None) or (extras and extras.keys() - recipe.extra_names):
        return None
    table, kernel_dtype = (addresses, pack("n", d), recipe.kinds[kind], n, 0, d), torch.float32 if kind else dtype

    gram = mixing = None
    if recipe.mixes:
        gram, mixing = _weigh_rows(lib, recipe, table, kernel_dtype, rows, extras)
        if mixing is None:
            return None
    value = _compute_value(lib, recipe, table, kernel_dtype, kind, tensors, mixing)
    if value is None:
        return None
    if layout is not None:
        value = layout.restore_all([[row] for row in value]) if recipe.makes_rows else layout.restore([value])
    if not audit:
        return wrap_value(value, "" if audit is None else recipe.spec, n)
    return Aggregation(value, recipe.spec, n, *_compute_audit(recipe, _LazyRows(rows), gram, mixing))


def _read_small_rows(rows: Rows | list[Any] | Tensor) -> tuple[Any, Layout | None, int, _PackedRows] | None:
    """Return the tensors, the layout of `Rows`, the kind of dtype and the addresses; None if no kernel takes them."""
    layout = None
    tensors: Any = rows
    if type(rows) is not list and isinstance(rows, Rows):
        layout = rows.layout
        if len(layout.leaves) != 1 or layout.total or not 0 < rows.n * layout.d <= MAX_ELEMENTS:
            return None
        if not layout.arrays:  # torch cannot resize the memory of numpy
            check_first_leaves(rows)
        tensors = [source[0] for source in rows.sources]
    try:
        packed = _pack_listed_rows(tensors) if type(tensors) is list else _pack_stacked_rows(tensors)
    except RuntimeError:  # sparse tensors have no address
        return None
    if packed is None:
        return None
    dtype = packed[3]
    kind = KINDS.get(dtype)
    if kind is None or (kind and kernels.get_sum_order() < 4) or (layout and dtype != layout.leaves[0].dtype):
        return None
    return tensors, layout, kind, packed


def _weigh_rows(
    lib: kernels.Library, recipe: _Recipe, table: _Table, dtype: torch.dtype, rows: Any, extras: Mapping[str, Any]
) -> tuple[Gram | None, Floats | None]:
    """Return the Gram, if it was needed, and the weights of the mixing stages; no weights if execute.py must run."""
    gram = mixing = None
    if recipe.measures_nothing and dtype is not torch.float64:  # combinations of float64 clamp Inf, and so hide it
        mixing = recipe.fixed
        if mixing is None or extras:
            mixing = _compute_blind_mixing(recipe, _LazyRows(rows), extras)
    if mixing is None:
        if (gram := _compute_finite_gram(lib, recipe, table, dtype, _LazyRows(rows))) is None:
            return None, None
        mixing = _compute_mixing(recipe.operator, gram, extras)
        if recipe.makes_rows and not _uses_all_rows(mixing):
            return None, None  # execute.py leaves such rows out, which may change the order of sums
    return gram, mixing


def _compute_value(
    lib: kernels.Library,
    recipe: _Recipe,
    table: _Table,
    dtype: torch.dtype,
    kind: int,
    tensors: Any,
    mixing: Floats | None,
) -> Any:
    """Return the weighted sums or the order statistics of the rows; None if execute.py must run."""
    n, d = recipe.n, table[5]
    m, lines = (n, None) if mixing is None else (len(mixing), mixing.tobytes())
    if lines is not None and not 0 < m * n * d < kernels.MIN_SPARSE_PRODUCTS:
        return None  # in so large a mixing, rows without weight would change the order of sums

    is_list = type(tensors) is list
    value: Any  # torch parses `size` faster as a keyword
    if recipe.makes_rows:
        value = _allocate_rows(tensors[0], m) if is_list else tensors.new_empty(size=(m, *tensors.shape[1:]))
        targets = pack(f"{m}P", *map(Tensor.data_ptr, value)) if is_list else _pack_row_addresses(value, m)
    else:
        value = torch.empty_like(tensors[0]) if is_list else tensors.new_empty(size=tensors.shape[1:])
        targets = pack("P", value.data_ptr())
    if recipe.ranks is None:
        if lib.combine[dtype](*table, lines, None, m if recipe.makes_rows else 1, targets, kind):
            return None  # a result is not finite: without a Gram, this is the search for NaN and Inf
    else:
        rule, bad = recipe.ranks.rule(m), recipe.flags()
        if rule is None or m > kernels.MAX_RANKED_ROWS:
            return None
        program, _ = kernels.compile_rule(rule, m, kernels.get_sum_order() == 1)
        if lib.ranked[dtype](*table, lines, None, m, ctypes.byref(program), targets, kind, bad) or 1 in bad.raw:
            return None
    return value


def _pack_listed_rows(rows: list[Any]) -> _PackedRows | None:
    """Return the addresses of the rows; None unless they are short and alike, and the kernels can read them."""
    first, n = rows[0], len(rows)
    d = first.numel()
    if not 0 < n * d <= MAX_ELEMENTS:
        return None
    shape, dtype = first.shape, first.dtype
    addresses = []
    for row in rows:
        if not (type(row) is Tensor and row.dtype is dtype and (row is first or row.shape == shape)):
            return None
        if not (row.is_cpu and row.is_contiguous() and (address := row.data_ptr())):  # 0 if it was freed
            return None
        addresses.append(address)
    return pack(f"{n}P", *addresses), n, d, dtype


def _pack_stacked_rows(rows: Tensor) -> _PackedRows | None:
    """Return the same as `_pack_listed_rows`, for one tensor (n, ...)."""
    is_small = rows.ndim >= 2 and 0 < (size := rows.numel()) <= MAX_ELEMENTS and rows.is_cpu and rows.data_ptr()
    if not is_small or not (rows.is_contiguous() or rows[0].is_contiguous()):
        return None
    n = rows.shape[0]
    return _pack_row_addresses(rows, n), n, size // n, rows.dtype


def _pack_row_addresses(rows: Tensor, n: int) -> bytes:
    start, step = rows.data_ptr(), rows.stride(0) * rows.itemsize
    return pack(f"{n}P", *[start + i * step for i in range(n)])


def _allocate_rows(like: Tensor, count: int) -> list[Tensor]:
    if like.dtype is torch.float32 and like.ndim:  # numpy needs half the time
        return [*map(torch.from_numpy, np.empty((count, *like.shape), np.float32))]
    return [torch.empty_like(like) for _ in range(count)]


def _prepare_recipe(operator: Operator, n: int) -> _Recipe | None:
    """Make a recipe and keep it; None if the operator needs execute.py, or is not valid for n rows."""
    if not _are_simple_stages(*map(type, operator.parts)) or any(map(reads_sketch, operator.parts)):
        return None
    if len(_recipes) >= MAX_RECIPES:
        _recipes.clear()
    with suppress(ByzflowError):  # execute.py raises it, unless it first finds NaN or Inf
        return _recipes.setdefault((id(operator), n), _Recipe(operator, n))
    return None


@cache
def _are_simple_stages(*stages: type[Operator]) -> bool:
    """Return whether stages of these classes make their result by weights or ranks alone."""
    for cls in stages:
        if issubclass(cls, Mixing) == issubclass(cls, CoordinateWise):
            return False
        if issubclass(cls, Mixing) and (cls.pivots, cls.finish) != (Mixing.pivots, Mixing.finish):
            return False
        if cls.accepts != Operator.accepts:
            return False
    return not issubclass(stages[-1], Attack)


def _is_stackable(stage: Operator) -> bool:
    return bool(vars(type(stage)).get("stackable"))


def _compute_blind_mixing(recipe: _Recipe, source: Rows | None, extras: Mapping[str, Any]) -> Floats | None:
    """Return the weights of a stage that measures nothing; None unless NaN in any row would reach the result."""
    n = recipe.n
    unknown = np.empty((n + 1, n + 1))
    unknown.fill(np.nan)  # so that no rule can mistake it for a measurement
    try:
        mixing = _compute_mixing(recipe.operator, Gram(torch.from_numpy(unknown), n, {}, None, True, source), extras)
    except ByzflowError:  # it may come from the extras of a row with NaN
        return None
    return mixing if _uses_all_rows(mixing if recipe.makes_rows else mixing[:1]) else None


def _uses_all_rows(mixing: Floats) -> bool:
    """Return True only if each row has a weight. Weights that cancel may count as none."""
    if len(mixing) == mixing.shape[1] and 0.0 not in mixing.diagonal().tolist():
        return True  # as for most pre-aggregators
    return 0.0 not in np.add.reduce(mixing).tolist()


def _compute_finite_gram(
    lib: kernels.Library, recipe: _Recipe, table: _Table, dtype: torch.dtype, source: Rows
) -> Gram | None:
    """Return the Gram of the rows; None if one holds NaN or Inf."""
    n, bad = recipe.n, recipe.flags()
    if not recipe.norms_only:
        inner = torch.from_numpy(np.empty((n + 1, n + 1)))
        failed = lib.gram[dtype](*table, n, inner.data_ptr(), bad) or 1 in bad.raw
        return None if failed else Gram(inner, n, {}, None, False, source)
    squares, products = np.zeros(n), np.zeros((n + 1, n + 1))
    squared_norms = torch.from_numpy(squares)
    lib.norms[dtype](*table, squared_norms.data_ptr(), bad)
    products.ravel()[: -1 : n + 2] = squares
    gram = Gram(torch.from_numpy(products), n, {}, None, True, source)
    vars(gram)["squared_norms"] = squared_norms  # the cached property would compute the same numbers
    return None if 1 in bad.raw else gram


@create_on_cpu
def _compute_mixing(operator: Operator, gram: Gram, extras: Mapping[str, Any]) -> Floats:
    """Return the joined weights of the mixing stages, (m, n) float64."""
    stages: tuple[Any, ...] = operator.parts
    n = gram.n
    if extras:
        given = {name: value for name, value in extras.items() if value is not None}
        extras = select_extras(operator, given, range(n), n)
    if len(stages) == 1 or not (isinstance(stages[1], Mixing) or stages[0].drops_rows or stages[1].starts_from_own):
        mixing = compute_stage_weights(stages[0], gram, extras, n).numpy().reshape(-1, n)
    else:
        mixer = RowsChainMixer(gram, None, [gram.rows])

        def weigh_stage(stage: Mixing) -> Tensor:
            reads_rows = stage.starts_from_own or not _is_stackable(stage)  # as in a stack, the others get no rows
            return compute_stage_weights(stage, mixer.update_gram() if reads_rows else mixer.gram, extras, n)

        mixer.apply_stages(stages, weigh_stage, extras=extras)
        assert mixer.mixing is not None
        mixing = mixer.mixing
    return mixing.astype(np.float64, copy=False)


@create_on_cpu
def _compute_audit(
    recipe: _Recipe, rows: Rows, gram: Gram | None, mixing: Floats | None
) -> tuple[Tensor | None, Tensor | None]:
    """Return the weights of the rows in the result and their distances to it, where these are known."""
    if recipe.ranks is not None:
        rule = recipe.ranks.rule(recipe.n if mixing is None else len(mixing))
        shares = compute_row_weights([rows], mixing, recipe.ranks.columns, rule)
        return None if shares is None else torch.from_numpy(shares[0]), None
    assert mixing is not None
    if recipe.makes_rows and len(mixing) > 1:
        return torch.from_numpy(mixing.copy() if mixing is recipe.fixed else mixing), None
    weights = torch.from_numpy(mixing[0].copy())  # fixed weights serve the next call, too
    return weights, None if gram is None or gram.norms_only else gram.squared_distances_to(weights).sqrt()
