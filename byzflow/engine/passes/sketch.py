"""A small linear sketch of the rows: each coordinate gets a fixed random sign, and is added to one of a few buckets.

A coordinate's sign and bucket depend only on its array, and on its index there. So the sketches of shards add up to
that of the whole rows, however these are divided, and can travel with the Gram matrix.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache, lru_cache, partial
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common.arrays.flat_arrays import check_storage
from byzflow.engine.host_copies import HostCopy, copy_rows_to_host, needs_host_copy
from byzflow.engine.passes.with_torch.tiling import choose_tile_width, read_spans
from byzflow.layout import Layout, Span, send_to_device
from byzflow.rows import MAX_MAGNITUDE, AnyRows, Lines, Rows

Indices = NDArray[np.intp]
SKETCH = "sketch"  # its key in `Gram.notes`
BUCKETS = 512
SIGN_PERIOD = 65521  # a prime, so that the rows of a matrix get different signs
# From this length on, a call for each row takes less time than a copy of the rows.
MIN_IN_PLACE_COORDINATES = 1 << 12


class Placement(NamedTuple):
    """Where the coordinates of a row lie in the arrays of a model, if the row is flat, reordered or a shard."""

    names: tuple[str, ...]
    sizes: tuple[int, ...]
    runs: tuple[tuple[int, int], ...]
    """The row's coordinates in their order, as ranges (start, length) of those of all arrays."""


@dataclass(frozen=True, kw_only=True)
class PlacedLayout(Layout):
    """Its `total` also takes `appended`: how many last numbers must not change the rounding of the others."""

    placement: Placement


class _Segment(NamedTuple):
    """Adjacent coordinates of one leaf and one bucket. `phase` is the place of the first one's sign."""

    span: Span
    phase: int


class _Tile(NamedTuple):
    """Segments that are copied together. `offsets` has the start of each in the flat tile, and then its end."""

    spans: list[Span]
    signs: list[Tensor]
    offsets: Tensor


class _Plan(NamedTuple):
    """How to sketch some rows. `buckets` has the bucket of each long segment, and then of each segment of the tiles."""

    long_segments: list[_Segment]
    tiles: list[_Tile]
    buckets: Indices
    width: int


def place_rows(rows: Any, placement: Placement) -> Rows:
    """Return the rows with the places of their coordinates in the arrays of a model."""
    rows = Rows.of(rows)
    old = rows.layout
    layout = PlacedLayout(old.leaves, old.device, old.arrays, old.stacked, old.listed, old.total, placement=placement)
    return Rows(rows.sources, layout)


def find_placement(layout: Layout) -> Placement:
    """Return the given placement. Without one, each leaf is an array, and a shard as a whole is one."""
    if isinstance(layout, PlacedLayout):
        return layout.placement
    if layout.total is not None:  # all shards need equally many buckets
        return Placement(("",), (max(layout.d, BUCKETS),), ((0, layout.d),))
    names = tuple(leaf.name or "" for leaf in layout.leaves)
    return Placement(names, tuple(leaf.numel for leaf in layout.leaves), ((0, layout.d),))


def count_buckets(sizes: Sequence[int]) -> Indices:
    """Return each array's number of buckets. It grows with the root of its size, so that small arrays count too."""
    roots = np.sqrt(sizes)
    counts: Indices = np.rint(BUCKETS * roots / max(roots.sum(), 1)).clip(1, None).astype(np.intp)
    return np.minimum(counts, sizes)


def list_bucket_starts(sizes: Sequence[int]) -> Indices:
    """Return the first coordinate of each bucket, numbered through the arrays."""
    array_starts = np.cumsum([0, *sizes])
    counts = enumerate(count_buckets(sizes))
    return np.concatenate([array_starts[k] + np.arange(count) * sizes[k] // max(count, 1) for k, count in counts])


class Sketch:
    """The sketch of some rows. On a GPU, reading it costs no wait if the host has waited since its creation."""

    def __init__(self, rows: AnyRows) -> None:
        if needs_host_copy(rows.layout.device):
            rows = copy_rows_to_host(rows)
        layout = rows.layout
        placement = find_placement(layout)
        leaf_sizes = tuple(leaf.numel for leaf in layout.leaves)
        is_float32 = all(leaf.dtype == torch.float32 for leaf in layout.leaves)
        in_place = isinstance(rows, Rows) and layout.device.type == "cpu" and is_float32
        tiling = rows.n, choose_tile_width(rows), layout.device, in_place
        self._plan = _make_plan(placement.sizes, placement.runs, leaf_sizes, *tiling)
        self.n = rows.n
        with np.errstate(all="ignore"):
            sums = [_sum_tile(rows, tile) for tile in self._plan.tiles]
            if isinstance(rows, Rows) and self._plan.long_segments:
                sums.insert(0, _sum_in_place(rows, self._plan.long_segments))
        self._sums = HostCopy(torch.cat(sums, 1)) if sums else None

    def read(self) -> Lines:
        """Return the sketch of this shard, (n, buckets). A sum that is NaN or has overflowed counts as 0."""
        width = self._plan.width
        if self._sums is None:
            return np.zeros((self.n, width))
        sums = self._sums.read().numpy().astype(np.float64)
        sums[~(np.abs(sums) < MAX_MAGNITUDE)] = 0
        places = np.arange(self.n)[:, None] * width + self._plan.buckets
        return np.bincount(places.ravel(), sums.ravel(), self.n * width).reshape(self.n, width)


def sum_with_sketch(layout: Layout, sums: Sequence[Tensor], sketch: Sketch) -> list[Tensor]:
    """Return `layout.everywhere(*sums)`, and then the sketch of the whole rows. They share one message."""
    local = torch.from_numpy(sketch.read())
    if layout.total is not None and isinstance(layout, PlacedLayout):
        layout = replace(layout, total=partial(layout.total, appended=local.numel()))  # type: ignore[call-arg]
    return layout.everywhere(*sums, local)


def _sum_in_place(rows: Rows, segments: Sequence[_Segment]) -> Tensor:
    signs = make_signs(torch.device("cpu")).numpy()
    leaves = {}
    for leaf in {segment.span.leaf for segment in segments}:
        check_storage(source[leaf] for source in rows.sources)
        leaves[leaf] = [source[leaf].numpy(force=True) for source in rows.sources]
    sums = []
    for (leaf, start, stop), phase in segments:
        own_signs = signs[phase : phase + stop - start]
        sums.append([own_signs.dot(values[start:stop]) for values in leaves[leaf]])
    return torch.from_numpy(np.array(sums).T)


def _sum_tile(rows: AnyRows, tile: _Tile) -> Tensor:
    values = read_spans(rows, tile.spans).mul_(torch.cat(tile.signs)).view(-1)
    if values.is_cpu:  # torch takes several times as long there
        sums = torch.from_numpy(np.add.reduceat(values.numpy(), tile.offsets.numpy()[:-1]))
    else:  # unlike `index_add_`, it adds in a fixed order
        sums = torch.segment_reduce(values, "sum", offsets=tile.offsets, unsafe=True)
    return sums.view(rows.n, -1)


@cache
def make_signs(device: torch.device) -> Tensor:
    """Return two periods of the signs. Checkpoints hold sums of sketches, so no library's generator draws them."""
    random_bytes = np.frombuffer(hashlib.shake_128(b"byzflow").digest(SIGN_PERIOD), np.uint8)
    signs = np.where(random_bytes % 2, np.float32(1), np.float32(-1))
    return send_to_device(torch.from_numpy(np.tile(signs, 2)), device)


@lru_cache(maxsize=128)
def _make_plan(
    sizes: tuple[int, ...],
    runs: tuple[tuple[int, int], ...],
    leaf_sizes: tuple[int, ...],
    n: int,
    tile_width: int,
    device: torch.device,
    in_place: bool,
) -> _Plan:
    bucket_starts = list_bucket_starts(sizes)
    long_segments: list[_Segment] = []
    long_buckets: list[int] = []
    groups: list[list[_Segment]] = []
    tile_buckets: list[int] = []
    room = 0
    for span, position in _cut_segments(runs, leaf_sizes, bucket_starts, min(tile_width, SIGN_PERIOD)):
        segment = _Segment(span, position % SIGN_PERIOD)
        bucket = int(bucket_starts.searchsorted(position, "right")) - 1
        length = span.stop - span.start
        if in_place and length >= MIN_IN_PLACE_COORDINATES:
            long_segments.append(segment)
            long_buckets.append(bucket)
            continue
        if length > room:
            groups.append([])
            room = tile_width
        groups[-1].append(segment)
        tile_buckets.append(bucket)
        room -= length
    tiles = [_make_tile(group, n, device) for group in groups]
    return _Plan(long_segments, tiles, np.array(long_buckets + tile_buckets, np.intp), len(bucket_starts))


def _cut_segments(
    runs: Sequence[tuple[int, int]], leaf_sizes: Sequence[int], bucket_starts: Indices, max_length: int
) -> list[tuple[Span, int]]:
    """Return spans that cross no leaf, run or bucket, each with its position among the coordinates of all arrays."""
    leaf_starts = np.cumsum([0, *leaf_sizes])
    segments = []
    run_start = 0
    for position, length in runs:
        shift = position - run_start
        run_stop = run_start + length
        inner = np.concatenate([leaf_starts, bucket_starts - shift])
        inner = inner[(run_start < inner) & (inner < run_stop)]
        for first, last in pairwise(sorted({run_start, run_stop, *inner.tolist()})):
            leaf = int(leaf_starts.searchsorted(first, "right")) - 1
            base = int(leaf_starts[leaf])
            for start in range(first, last, max_length):
                segments.append((Span(leaf, start - base, min(start + max_length, last) - base), start + shift))
        run_start = run_stop
    return segments


def _make_tile(segments: Sequence[_Segment], n: int, device: torch.device) -> _Tile:
    """Return a tile. Adjacent segments become one span, and one slice of the signs, to save calls."""
    spans: list[Span] = []
    windows: list[list[int]] = []
    for span, phase in segments:
        if spans and (spans[-1].leaf, spans[-1].stop) == (span.leaf, span.start):
            spans[-1] = spans[-1]._replace(stop=span.stop)
        else:
            spans.append(span)
        if not windows or windows[-1][1] != phase:
            windows.append([phase, phase])
        windows[-1][1] += span.stop - span.start
    lengths = [span.stop - span.start for span, _ in segments]
    offsets = torch.from_numpy(np.cumsum([0, *lengths * n]))
    signs = make_signs(device)
    return _Tile(spans, [signs[start:stop] for start, stop in windows], send_to_device(offsets, device))
