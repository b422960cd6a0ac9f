"""The addresses of rows in memory, in the form that the compiled kernels take."""

from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import chain, groupby
from operator import attrgetter
from struct import pack
from typing import NamedTuple

import torch
from torch import Tensor

from byzflow.common.arrays.flat_arrays import FlatArrays, check_storage
from byzflow.layout import Layout, Span
from byzflow.rows import TILE_ELEMENTS, AnyRows, Rows

KINDS = {torch.float64: 0, torch.float32: 0, torch.bfloat16: 1, torch.float16: 2}
"""The number by which the kernels know a dtype."""
FLOAT32_KERNEL_DTYPES = {torch.float32, torch.bfloat16, torch.float16}

Dtypes = Sequence[torch.dtype | None]


class RowTable(NamedTuple):
    """Some spans of n rows. Each row has one dtype in all of them."""

    spans: Sequence[Span]
    addresses: bytes
    """(spans, n)."""
    lengths: bytes
    """(spans,)."""
    kinds: bytes
    """(n,), see `KINDS`."""
    d: int
    """The number of coordinates in all spans."""
    dtype: torch.dtype
    """The dtype of the kernel: float32 or float64."""
    tensors: Sequence[Tensor] = ()
    """Tensors to which addresses point, so that they stay in memory."""


def get_kernel_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype of the kernels that read rows of this dtype."""
    return dtype if dtype == torch.float64 else torch.float32


def pack_addresses(addresses: Sequence[int]) -> bytes:
    return pack(f"{len(addresses)}P", *addresses)


def make_vector_table(vectors: Sequence[Tensor]) -> RowTable:
    """Return the table of flat, contiguous tensors of one length and dtype."""
    check_storage(vectors)
    d, dtype = vectors[0].numel(), vectors[0].dtype
    addresses, kinds = pack_addresses([*map(Tensor.data_ptr, vectors)]), bytes([KINDS[dtype]]) * len(vectors)
    return RowTable([Span(0, 0, d)], addresses, pack("n", d), kinds, d, get_kernel_dtype(dtype), vectors)


def iter_row_tables(parts: Sequence[AnyRows], layout: Layout, sum_order: int) -> Iterator[RowTable]:
    """Yield tables that together cover all coordinates of all rows of the parts.

    A leaf is read in place if possible, in one table with the other leaves of its dtypes. Leaves with strides and
    computed ones are copied tile by tile, and the other parts are cut to fit. In the sum orders before 4, rows of 16
    bits are copied too, and each leaf has a table of its own.
    """
    dtype = torch.float64 if torch.float64 in [part.dtype for part in parts] else torch.float32
    readable = FLOAT32_KERNEL_DTYPES if sum_order >= 4 and dtype == torch.float32 else {dtype}
    if len(layout.leaves) == 1 and (vectors := _list_alike_vectors(parts)) and vectors[0].dtype in readable:
        yield make_vector_table(vectors)  # the most frequent case, in a third of the time
        return
    located = [row for part in parts for row in _locate_rows(part)]
    if not located:
        return
    addresses, dtypes = ([*zip(*rows, strict=True)] for rows in zip(*located, strict=True))
    in_place: dict[tuple[torch.dtype, Dtypes], list[Span]] = {}

    def make_table(spans: Sequence[Span]) -> RowTable:
        pointers = [*chain.from_iterable([addresses[span.leaf] for span in spans])]
        return _make_table(spans, pointers, dtypes[spans[0].leaf], dtype)

    spans = _make_whole_spans(tuple(map(attrgetter("numel"), layout.leaves)))
    keys = [*zip(map(attrgetter("dtype"), layout.leaves), dtypes, strict=True)]
    for key, run in groupby(spans, lambda span: keys[span.leaf]):  # a model has long runs of one dtype
        if not readable.issuperset(key[1]):
            for span in run:
                yield from _iter_tile_tables(parts, span, addresses[span.leaf], key[1], readable, dtype)
        elif sum_order < 4:
            yield from (make_table([span]) for span in run)
        else:
            in_place.setdefault(key, []).extend(run)
    yield from map(make_table, in_place.values())


@lru_cache(maxsize=16)
def _make_whole_spans(sizes: tuple[int, ...]) -> tuple[Span, ...]:
    """Return the span of each leaf that is not empty."""
    return tuple(Span(k, 0, size) for k, size in enumerate(sizes) if size)


def _list_alike_vectors(parts: Sequence[AnyRows]) -> list[Tensor]:
    """Return the only leaf of each row, if all are in memory, contiguous, not empty and of one dtype; else none."""
    vectors: list[Tensor] = []
    for part in parts:
        if not isinstance(part, Rows):
            return []
        vectors += [source[0] for source in part.sources]
    dtype = vectors[0].dtype if vectors and vectors[0].numel() else None
    return vectors if all(vector.dtype is dtype and vector.is_contiguous() for vector in vectors) else []


def _locate_rows(rows: AnyRows) -> list[tuple[Sequence[int], Dtypes]]:
    """Return the address and the dtype of each leaf of each row. Only contiguous leaves have a dtype."""
    if not isinstance(rows, Rows):
        return [([0] * len(rows.layout.leaves), [None] * len(rows.layout.leaves))] * rows.n
    return [*map(_locate_leaves, rows.sources)]


def _locate_leaves(source: Sequence[Tensor]) -> tuple[Sequence[int], Dtypes]:
    if isinstance(source, FlatArrays):
        return source.list_addresses(), source.dtypes
    if not isinstance(source, (tuple, list)):  # it may make copies, which would not stay in memory
        return [0] * len(source), [None] * len(source)
    check_storage(source)
    return [*map(Tensor.data_ptr, source)], [leaf.dtype if leaf.is_contiguous() else None for leaf in source]


def _iter_tile_tables(
    parts: Sequence[AnyRows],
    whole: Span,
    addresses: Sequence[int],
    dtypes: Dtypes,
    readable: set[torch.dtype],
    dtype: torch.dtype,
) -> Iterator[RowTable]:
    """Yield the tables of one leaf, of which the kernels cannot read some parts in place."""
    copied, first = [], 0
    for part in parts:
        if not readable.issuperset(dtypes[first : first + part.n]):
            copied.append((part, slice(first, first + part.n)))
        first += part.n
    step = max(64, TILE_ELEMENTS // sum(part.width for part, _ in copied))
    for start in range(0, whole.stop, step):
        span, stored, tiles = Span(whole.leaf, start, min(start + step, whole.stop)), [*dtypes], []
        pointers = [a + start * kind.itemsize if kind else 0 for a, kind in zip(addresses, dtypes, strict=True)]
        for part, place in copied:
            tiles.append(part.tile(span).to(dtype).contiguous())
            row_bytes = (span.stop - start) * dtype.itemsize
            pointers[place] = range(tiles[-1].data_ptr(), tiles[-1].data_ptr() + part.n * row_bytes, row_bytes)
            stored[place] = [dtype] * part.n
        yield _make_table([span], pointers, stored, dtype, tiles)


def _make_table(
    spans: Sequence[Span], addresses: Sequence[int], dtypes: Dtypes, dtype: torch.dtype, copies: Sequence[Tensor] = ()
) -> RowTable:
    lengths, kinds = [span.stop - span.start for span in spans], bytes([KINDS[kind or dtype] for kind in dtypes])
    return RowTable(
        spans, pack_addresses(addresses), pack(f"{len(spans)}n", *lengths), kinds, sum(lengths), dtype, copies
    )
