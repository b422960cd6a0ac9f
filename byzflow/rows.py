"""The n rows, wherever they are in memory. They are read tile by tile, and never stacked.

A row is a tensor, a numpy array, or a mapping from names to these (a state dict). `Rows.of` accepts a list of n rows,
or one (n, ...) tensor or array. `tile(span)` copies some coordinates of every row into one small tensor.

Other kinds of rows are computed a tile at a time, so the rows between two stages of a chain never exist as a whole:

- `Mixed`: combinations of other rows
- `Ranked`: one row that a column rule computes from others
- `Shifted`: rows minus one vector, such as models minus the model from which they started
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common.arrays.array_groups import group_by_type
from byzflow.common.arrays.flat_arrays import FLOAT_DTYPES as FLOAT_DTYPES
from byzflow.common.arrays.flat_arrays import check_storage, join_leaves, read_plain_rows
from byzflow.common.arrays.flat_arrays import view_as_tensor as view_as_tensor
from byzflow.errors import RowsError
from byzflow.layout import CPU, Layout, Leaf, Span, send_to_device

# A tile of float64 has about the size of a second-level cache.
TILE_ELEMENTS = 1 << 17
Lines = NDArray[np.float64]
MAX_MAGNITUDE = 1e140  # larger float64 coordinates are clamped in combinations, so that no square overflows


class _Arranged:
    """Base class of all kinds of rows, which are read as `Rows` are. It converts further vectors to their layout."""

    layout: Layout

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the tiles."""
        return self.layout.dtype

    def vector(self, name: str, value: Any) -> Rows:
        """Return one more vector of the same layout, such as a centre, as Rows with n = 1."""
        return self.vectors(name, [value])

    def vectors(self, name: str, values: Sequence[Any]) -> Rows:
        """Return more vectors of the same layout, such as the momentum of each row."""
        plain = read_plain_rows(values) if len(values) else None
        if plain is not None and plain[1].device == self.layout.device and plain[1].leaves == self.layout.leaves:
            return Rows(plain[0], self.layout)
        try:
            sources = tuple(_flatten_row(i, value, self.layout, strict=False) for i, value in enumerate(values))
        except RowsError as error:
            raise RowsError(f"{name} does not fit the rows: {error}") from None
        return Rows(sources, self.layout)


@dataclass(frozen=True)
class Rows(_Arranged):
    """n rows in memory. `sources[i][k]` is leaf k of row i, a flat tensor that shares the caller's memory.

    The rows hold that memory, also if the caller's tensor gets other `.data`. A storage that shrinks raises RowsError.
    """

    sources: tuple[Sequence[Tensor], ...]
    layout: Layout

    @classmethod
    def of(cls, rows: Any) -> Rows:
        """Return rows from a list of n rows or one (n, ...) tensor or array. Raises RowsError, naming the row."""
        if isinstance(rows, Rows):
            return rows
        stacked = isinstance(rows, (Tensor, np.ndarray))  # half the time of a union
        if stacked and rows.ndim < 2:
            raise RowsError(f"rows must be (n, d) or a list of n vectors, got shape {tuple(rows.shape)}")
        listed = isinstance(rows, list) or (isinstance(rows, Sequence) and not isinstance(rows, str | bytes))
        if not (stacked or listed):
            raise RowsError(f"rows must be a list of n vectors or an (n, d) tensor, got {type(rows).__name__}")
        if len(rows) == 0:
            raise RowsError("no rows: the list is empty")
        if stacked:
            tensor = _to_tensor(0, None, rows)
            leaf = Leaf(None, tuple(tensor.shape[1:]), tensor.dtype, tensor[0].numel())
            layout = Layout((leaf,), tensor.device, isinstance(rows, np.ndarray))
            return cls(tuple((row.reshape(-1),) for row in tensor), layout)
        first = rows[0]
        if not (
            type(first) is Tensor and first.ndim == 1 and first.dtype in FLOAT_DTYPES and first.layout == torch.strided
        ):
            if (plain := read_plain_rows(rows)) is not None:
                return cls(*plain)
            layout = _infer_layout(first)
            return cls(tuple([_flatten_row(i, row, layout) for i, row in enumerate(rows)]), layout)
        form = (first.shape, first.dtype, first.device, first.layout)
        layout = _make_vector_layout(*form[:3])  # the most frequent case, without the checks of _flatten_row
        sources = [
            (row.data,)  # an alias, which is made faster than by detach()
            if type(row) is Tensor and (row.shape, row.dtype, row.device, row.layout) == form
            else _flatten_row(i, row, layout)
            for i, row in enumerate(rows)
        ]
        return cls(tuple(sources), layout)

    def shard(self, total: Callable[[Tensor], Tensor]) -> Rows:
        """Return these rows as one shard of longer rows, whose other coordinates are elsewhere.

        `total` takes a float64 vector on the CPU and returns its sum over all shards, with equal bits on each. An
        operator runs on all shards at once, and calls `total` equally often on each. Every shard gets its part of the
        result, and the same weights, rejections and errors.
        """
        return Rows(self.sources, replace(self.layout, total=total))

    @property
    def n(self) -> int:
        """The number of rows."""
        return len(self.sources)

    @property
    def width(self) -> int:
        """The number of rows that a tile reads."""
        return self.n

    def take(self, indices: Sequence[int]) -> Rows:
        """Return the rows at these indices. They share memory."""
        return Rows(tuple(self.sources[i] for i in indices), self.layout)

    def tile(self, span: Span) -> Tensor:
        """Return a copy of these coordinates of every row: (n, stop - start) in the layout's dtype."""
        k, a, b = span
        if not self.sources:
            return torch.empty((0, b - a), dtype=self.layout.dtype, device=self.layout.device)
        is_whole = b - a == self.layout.leaves[k].numel
        check_storage(leaves := [source[k] for source in self.sources])
        tile = torch.stack(leaves if is_whole else [leaf[a:b] for leaf in leaves])
        return tile if tile.dtype == self.layout.dtype else tile.to(self.layout.dtype)

    def pick(self, coordinates: Tensor) -> Tensor:
        """Return some coordinates of every row, numbered through the leaves: (n, k) in the layout's dtype."""
        if len(self.layout.leaves) == 1:
            check_storage(source[0] for source in self.sources)
            positions = send_to_device(coordinates, self.layout.device)
            return torch.stack([source[0].index_select(0, positions) for source in self.sources]).to(self.layout.dtype)
        out = torch.empty((self.n, coordinates.numel()), dtype=self.layout.dtype, device=self.layout.device)
        leaves = self.layout.leaves
        groups = group_by_type([(k, leaf.numel, leaf.dtype) for k, leaf in enumerate(leaves)], self.layout.device)
        sizes = [sum([leaves[k].numel for k in group]) for group in groups]
        joined = Layout(tuple(Leaf(None, (size,), out.dtype, size) for size in sizes), self.layout.device)
        for k, indices, positions in joined.places(coordinates):
            picked = [join_leaves(source, groups[k]).index_select(0, positions) for source in self.sources]
            out[:, indices] = torch.stack(picked).to(out.dtype)
        return out

    def cut(self, span: Span) -> Rows:
        """Return rows that hold only these coordinates. They share memory."""
        k, a, b = span
        return Rows(tuple((source[k][a:b],) for source in self.sources), self.layout.only(span))


class Mixed(_Arranged):
    """m rows that are combinations of other rows. Rows of weight 0 are never read."""

    def __init__(self, parts: Sequence[AnyRows], weights: Tensor | Lines) -> None:
        """`weights` is (m, total number of rows in `parts`) float64, on the CPU."""
        self.layout = parts[0].layout
        parts, lines = _expand_shifted_rows(parts, np.asarray(weights))
        self.n, points = lines.shape
        live = np.nonzero(lines if self.n == 1 else lines.any(0))[-1]
        if len(live) < points:
            lines, used, start = lines.take(live, 1), live.tolist(), 0
            used_parts = []
            for part in parts:
                indices = [i - start for i in used if start <= i < start + part.n]
                used_parts += [part.take(indices)] if indices else []
                start += part.n
            parts = used_parts
        self.parts, self.lines = parts, lines

    @cached_property
    def weights(self) -> Tensor:
        """(m, rows of the parts) float64, where the rows are."""
        return send_to_device(torch.from_numpy(self.lines), self.layout.device)

    @property
    def width(self) -> int:
        """The number of rows that a tile reads."""
        return sum(part.width for part in self.parts)

    @property
    def dtype(self) -> torch.dtype:
        """float64, whatever dtype the rows have."""
        return torch.float64

    def tile(self, span: Span) -> Tensor:
        """Return these coordinates of every row: (m, stop - start) float64."""
        if not self.parts:
            return self.weights.new_zeros(self.n, span.stop - span.start)
        return combine_tile(self.weights, torch.cat([clamp_to_float64(part.tile(span)) for part in self.parts]))

    def pick(self, coordinates: Tensor) -> Tensor:
        """Return some coordinates of every row, numbered through the leaves: (m, k) float64."""
        if not self.parts:
            return self.weights.new_zeros(self.n, coordinates.numel())
        return combine_tile(self.weights, torch.cat([clamp_to_float64(part.pick(coordinates)) for part in self.parts]))

    def take(self, indices: Sequence[int]) -> Mixed:
        """Return the rows at these indices."""
        return self.copy_with(self.layout, self.parts, self.lines[list(indices)])

    def cut(self, span: Span) -> Mixed:
        """Return rows that hold only these coordinates."""
        return self.copy_with(self.layout.only(span), [part.cut(span) for part in self.parts], self.lines)

    def copy_with(self, layout: Layout, parts: Sequence[AnyRows], lines: Lines) -> Mixed:
        """Return combinations of exactly these parts, none of which is `Shifted`."""
        other = object.__new__(Mixed)
        other.layout, other.n, other.parts, other.lines = layout, len(lines), parts, lines
        return other


class Shifted(_Arranged):
    """n rows minus one vector, such as models minus the model from which they were trained.

    Differences only exist a tile at a time. Combinations and inner products use the original rows instead. Differences
    are float64 for float64 rows, else float32.
    """

    def __init__(self, rows: Any, origin: Any) -> None:
        """`rows` are as for `Rows.of`; `origin` has the form of one row. Raises RowsError if they do not fit."""
        self.rows = Rows.of(rows)
        self.origin = origin if isinstance(origin, Rows) else self.rows.vector("origin", origin)
        self.layout = self.rows.layout

    @property
    def n(self) -> int:
        return self.rows.n

    @property
    def width(self) -> int:
        return self.rows.n + 1

    def tile(self, span: Span) -> Tensor:
        return self.rows.tile(span).sub_(self.origin.tile(span))

    def pick(self, coordinates: Tensor) -> Tensor:
        return self.rows.pick(coordinates).sub_(self.origin.pick(coordinates))

    def take(self, indices: Sequence[int]) -> Shifted:
        return Shifted(self.rows.take(indices), self.origin)

    def cut(self, span: Span) -> Shifted:
        return Shifted(self.rows.cut(span), self.origin.cut(span))


def _expand_shifted_rows(parts: Sequence[AnyRows], weights: Lines) -> tuple[Sequence[AnyRows], Lines]:
    """Return the same combinations, with each shifted row written as its row minus the origin."""
    if Shifted not in [type(part) for part in parts]:
        return parts, weights
    expanded: list[AnyRows] = []
    columns: list[Lines] = []
    start = 0
    for part in parts:
        part_weights = weights[:, start : start + part.n]
        start += part.n
        expanded += [part.rows, part.origin] if isinstance(part, Shifted) else [part]
        columns += [part_weights, -part_weights.sum(1, keepdims=True)] if isinstance(part, Shifted) else [part_weights]
    return expanded, np.concatenate(columns, axis=1)


def combine_tile(weights: Tensor, tile: Tensor) -> Tensor:
    """Return weights @ tile. A value that is not finite only affects combinations in which its row has a weight."""
    if tile.device == CPU:
        out = weights @ tile
        if bool(torch.isfinite(out.sum())):  # on another device, the host would wait for this
            return out
    bad = ~torch.isfinite(tile)
    out = weights @ tile.masked_fill(bad, 0)
    return out.masked_fill((weights != 0).to(out.dtype) @ bad.to(out.dtype) > 0, torch.nan)


class Streamed(_Arranged):
    """Updates that are read in chunks, because they exceed memory or are stored remotely.

    The result of an aggregator is then one tensor of d coordinates.

    Parameters
    ----------
    read : `read(start, stop)` returns coordinates start to stop of all rows, an (n, stop - start) array or tensor. A
        pass calls it over all d coordinates, in order.
    n, d : the number of updates, and of coordinates per update.
    dtype : the dtype of the result.

    >>> import byzflow
    >>> import torch
    >>> stored = torch.tensor([[1.0, 5.0], [2.0, 4.0], [90.0, 90.0]])  # or a numpy.memmap
    >>> rows = byzflow.Streamed(lambda start, stop: stored[:, start:stop], n=3, d=2)
    >>> byzflow.aggregate("median", rows, f=1)
    tensor([2., 5.])
    """

    def __init__(self, read: Callable[[int, int], Any], n: int, d: int, dtype: torch.dtype = torch.float32) -> None:
        if n < 1 or d < 0 or dtype not in FLOAT_DTYPES:
            raise RowsError(f"streamed rows need n >= 1, d >= 0 and a floating dtype, got n={n}, d={d}, {dtype}")
        self.layout = Layout((Leaf(None, (d,), dtype, d),), torch.device("cpu"), stacked=False)
        self.n = n
        self.width: int = n
        self._read, self._indices = read, list(range(n))

    def tile(self, span: Span) -> Tensor:
        """Return these coordinates of every row: (n, stop - start) in the layout's dtype."""
        tile = torch.as_tensor(self._read(span.start, span.stop))
        shape = (max(self._indices, default=-1) + 1, span.stop - span.start)
        if tile.ndim != 2 or tile.shape[0] < shape[0] or tile.shape[1] != shape[1] or tile.dtype not in FLOAT_DTYPES:
            raise RowsError(f"read({span.start}, {span.stop}) gave {tile.dtype} of shape {tuple(tile.shape)}")
        return tile[self._indices].to(self.layout.dtype)

    def pick(self, coordinates: Tensor) -> Tensor:
        """Return some coordinates of every row: (n, k) in the layout's dtype. Each needed tile is read once."""
        out = torch.empty((self.n, coordinates.numel()), dtype=self.layout.dtype)
        tiles = coordinates // max(64, TILE_ELEMENTS // max(1, self.width))
        for tile in torch.unique(tiles):
            indices = (tiles == tile).nonzero().flatten()
            positions = coordinates[indices]
            first = int(positions.min())
            out[:, indices] = self.tile(Span(0, first, int(positions.max()) + 1))[:, positions - first]
        return out

    def take(self, indices: Sequence[int]) -> Streamed:
        """Return the rows at these indices."""
        other = Streamed(self._read, len(indices), self.layout.d, self.layout.leaves[0].dtype)
        other._indices, other.width = [self._indices[i] for i in indices], self.width
        return other

    def cut(self, span: Span) -> Streamed:
        """Return rows that hold only these coordinates."""
        other = self.take(range(self.n))
        other.layout = self.layout.only(span)
        other._read = lambda start, stop: self._read(span.start + start, span.start + stop)
        return other


class Ranked(_Arranged):
    """One row that a column rule computes from other rows, such as their median."""

    n = width = 1

    def __init__(self, rows: AnyRows, rank: Callable[[AnyRows], Tensor]) -> None:
        """`rank` takes rows of one leaf with any number d of coordinates, and returns the d results."""
        self.layout, self.rows, self.rank = rows.layout, rows, rank

    def tile(self, span: Span) -> Tensor:
        return self.rank(self.rows.cut(span)).to(self.dtype).unsqueeze(0)

    def pick(self, coordinates: Tensor) -> Tensor:
        return self.rank(Rows.of(self.rows.pick(coordinates))).to(self.dtype).unsqueeze(0)

    def take(self, indices: Sequence[int]) -> Ranked:
        """Return the row itself: there is only one."""
        return self

    def cut(self, span: Span) -> Ranked:
        return Ranked(self.rows.cut(span), self.rank)


AnyRows = Rows | Mixed | Shifted | Streamed | Ranked


def clamp_to_float64(tile: Tensor) -> Tensor:
    """Return a tile in float64, limited so that products of its coordinates are finite."""
    return tile.clamp_(-MAX_MAGNITUDE, MAX_MAGNITUDE) if tile.dtype == torch.float64 else tile.double()


@lru_cache(maxsize=64)
def _make_vector_layout(shape: torch.Size, dtype: torch.dtype, device: torch.device) -> Layout:
    return Layout((Leaf(None, tuple(shape), dtype, shape[0]),), device, stacked=False)


def _infer_layout(row: Any) -> Layout:
    """Return the layout of a single row. Raises RowsError for one that cannot be aggregated."""
    arrays_of_row = _flatten_leaves(0, row)
    if not arrays_of_row:
        raise RowsError("row 0 is empty: it has nothing to aggregate")
    leaves = tuple(Leaf(name, shape, value.dtype, value.numel()) for name, shape, value in arrays_of_row)
    _, first = _list_named_arrays(row)[0]
    arrays, listed = isinstance(first, np.ndarray | np.generic), isinstance(row, list | tuple)
    return Layout(leaves, arrays_of_row[0][2].device, arrays, stacked=False, listed=listed)


def _to_tensor(index: int, name: str | None, value: Any) -> Tensor:
    label = f"row {index}" if name is None else f"row {index}, key {name!r}"
    if isinstance(value, np.ndarray | np.generic):
        if value.dtype.kind != "f" or value.dtype.itemsize not in (2, 4, 8):
            raise RowsError(f"{label} is {value.dtype}: only floating-point rows can be aggregated, convert it")
        return view_as_tensor(np.asarray(value))
    if not isinstance(value, Tensor):
        raise RowsError(f"{label} is {type(value).__name__}: a row is a tensor, an array, or a list or mapping of them")
    if value.layout != torch.strided:
        raise RowsError(f"{label} is {value.layout}: only dense rows can be aggregated, call to_dense() first")
    if value.dtype not in FLOAT_DTYPES:
        hint = ", call .float()" if name is None else "; byzflow.aggregate also accepts models with integers"
        if value.is_floating_point():
            raise RowsError(f"{label} is {value.dtype}: rows need 16 bits or more, call .bfloat16()")
        raise RowsError(f"{label} is {value.dtype}: only floating-point rows can be aggregated{hint}")
    check_storage([value])
    return value.detach()


def _list_named_arrays(row: Any) -> list[tuple[str | None, Any]]:
    """Return the arrays of a row with their names: their positions in a list, None for a single array."""
    if isinstance(row, list | tuple):
        return [(str(place), value) for place, value in enumerate(row)]
    return list(row.items()) if isinstance(row, Mapping) else [(None, row)]


def _flatten_leaves(index: int, row: Any) -> list[tuple[str | None, tuple[int, ...], Tensor]]:
    """Return the name, the shape and the flat values of each array.

    An array is flattened before it becomes a tensor, because a view of a tensor takes twice the memory of a tensor.
    """
    leaves = []
    for name, value in _list_named_arrays(row):
        flat = _to_tensor(index, name, value.reshape(-1) if isinstance(value, np.ndarray) else value)
        leaves.append((name, tuple(np.shape(value)), flat if flat.ndim == 1 else flat.reshape(-1)))
    return leaves


def _flatten_row(index: int, row: Any, layout: Layout, strict: bool = True) -> tuple[Tensor, ...]:
    """Return the leaves of a row as flat tensors, matched by key. If not strict, shape and dtype may differ."""
    by_name = {name: (shape, value) for name, shape, value in _flatten_leaves(index, row)}
    names = [leaf.name for leaf in layout.leaves]
    if set(by_name) != set(names):
        if None in by_name or None in names:
            raise RowsError(f"row {index} is not of the same kind as row 0: one is a single array, the other is not")
        missing = sorted(str(k) for k in set(names) - set(by_name))
        extra = sorted(str(k) for k in set(by_name) - set(names))
        subject = f"row {index} has other keys than row 0" if strict else "it has other keys"
        raise RowsError(f"{subject}: missing {missing}, extra {extra}")
    flat = []
    for leaf in layout.leaves:
        shape, value = by_name[leaf.name]
        label = f"row {index}" if leaf.name is None else f"row {index}, key {leaf.name!r}"
        if value.numel() != leaf.numel or (strict and shape != leaf.shape):
            expected = f"{'row 0 has' if strict else 'a row has'} {leaf.shape}"
            raise RowsError(f"{label} has shape {shape}, {expected}: all need one shape")
        if strict and value.dtype != leaf.dtype:
            raise RowsError(f"{label} is {value.dtype}, row 0 is {leaf.dtype}: convert them to one dtype")
        if not strict and value.device == CPU:  # such as a state from a checkpoint
            value = value.to(layout.device)
        if value.device != layout.device:
            raise RowsError(f"{label} is on {value.device}, row 0 is on {layout.device}: move them to one device")
        flat.append(value)
    return tuple(flat)
