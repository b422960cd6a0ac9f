"""Cut rows into tiles, and read them.

On a GPU, each operation has a fixed cost and each result on the host a wait. So there a tile covers several leaves of
one dtype, and one operation reads it. The leaves of a result lie in one block, so one operation writes it.
"""

from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from byzflow.common.torch_internals import copy_tensors
from byzflow.errors import ContractError
from byzflow.layout import CPU, Flat, Layout, Span, call_on_rows
from byzflow.rows import TILE_ELEMENTS, AnyRows, Mixed, Rows, Shifted, clamp_to_float64, combine_tile

Columns = Callable[[Tensor], Tensor]


def choose_tile_width(rows: AnyRows, vector_count: int = 0) -> int:
    """Return the number of coordinates in a tile of these rows and of `vector_count` extra vectors."""
    elements = TILE_ELEMENTS if rows.layout.device.type == "cpu" else TILE_ELEMENTS << 7
    return max(64, elements // max(1, rows.width + vector_count))


def iter_tiles(rows: AnyRows, vector_count: int = 0) -> Iterator[list[Span]]:
    """Yield the spans of each tile. On the CPU a tile has one span: ledgers hold that order of the sums."""
    if rows.layout.device == CPU:
        return ([span] for span in rows.layout.spans(choose_tile_width(rows, vector_count)))
    return iter_joined_tiles(rows, vector_count)


def iter_joined_tiles(rows: AnyRows, vector_count: int = 0) -> Iterator[list[Span]]:
    for leaves in group_leaves(rows.layout).values():
        yield from _group_spans(rows.layout, leaves, choose_tile_width(rows, vector_count))


def read_tile(rows: AnyRows, spans: Sequence[Span], in_float64: bool = False) -> Tensor:
    """Return a copy of a tile of `iter_tiles`."""
    if rows.layout.device == CPU:
        tile = rows.tile(spans[0])
        return clamp_to_float64(tile) if in_float64 else tile
    return read_float64([rows], spans) if in_float64 else read_spans(rows, spans)


def group_leaves(layout: Layout) -> dict[torch.dtype, list[int]]:
    """Return the numbers of the leaves of each dtype."""
    groups: dict[torch.dtype, list[int]] = {}
    for k, leaf in enumerate(layout.leaves):
        groups.setdefault(leaf.dtype, []).append(k)
    return groups


def _group_spans(layout: Layout, leaves: Sequence[int], width: int) -> Iterator[list[Span]]:
    """Yield the spans of each tile of these leaves. All tiles but the last have `width` coordinates."""
    spans: list[Span] = []
    room = width
    for k in leaves:
        start, size = 0, layout.leaves[k].numel
        while start < size:
            stop = min(size, start + room)
            spans.append(Span(k, start, stop))
            room, start = room - (stop - start), stop
            if not room:
                yield spans
                spans, room = [], width
    if spans:
        yield spans


def read_spans(rows: AnyRows, spans: Sequence[Span]) -> Tensor:
    """Return a copy of these spans of every row, side by side: (n, b), in the dtype of `rows.tile`."""
    if isinstance(rows, Rows):
        return read_rows([rows], spans, rows.dtype)
    if isinstance(rows, Shifted):
        tile = read_spans(rows.rows, spans).sub_(read_spans(rows.origin, spans))
    elif isinstance(rows, Mixed) and rows.parts:
        points = read_float64(rows.parts, spans)
        tile = rows.weights @ points if rows.lines.all() else combine_tile(rows.weights, points)
    else:
        tile = torch.cat([rows.tile(span) for span in spans], 1)
    return tile


def read_float64(parts: Sequence[AnyRows], spans: Sequence[Span]) -> Tensor:
    """Return these spans of the rows of all parts, as `clamp_to_float64` makes them."""
    stored = [part for part in parts if isinstance(part, Rows)]
    if len(stored) == len(parts) and not any(part.sources[0][spans[0].leaf].itemsize == 8 for part in stored if part.n):
        return read_rows(stored, spans, torch.float64)
    tiles = [clamp_to_float64(read_spans(part, spans)) for part in parts]
    return torch.cat(tiles) if tiles[1:] else tiles[0]


def read_rows(parts: Sequence[Rows], spans: Sequence[Span], dtype: torch.dtype) -> Tensor:
    """Return these spans of the rows of all parts. They are converted to `dtype` while they are copied."""
    layout, sources = parts[0].layout, [source for part in parts for source in part.sources]
    tile = torch.empty((len(sources), sum(b - a for _, a, b in spans)), dtype=dtype, device=layout.device)
    pieces = [
        source[k] if b - a == layout.leaves[k].numel else source[k][a:b] for source in sources for k, a, b in spans
    ]
    if pieces and tile.is_cuda and pieces[0].dtype != dtype:  # to convert, CUDA's `cat` starts a kernel for each piece
        copy_tensors(tile.view(-1).split_with_sizes([len(piece) for piece in pieces]), pieces)
    elif pieces:
        torch.cat(pieces, out=tile.view(-1))
    return tile


def allocate_answers(layout: Layout, count: int) -> tuple[list[Flat], list[tuple[list[int], Tensor]]]:
    """Return uninitialised results, and for each dtype its leaves and their memory, (count, their coordinates)."""
    blocks, memory = [], dict[int, Tensor]()
    for dtype, leaves in group_leaves(layout).items():
        sizes = [layout.leaves[k].numel for k in leaves]
        block = torch.empty((count, sum(sizes)), dtype=dtype, device=layout.device)
        memory.update(zip(leaves, block.split_with_sizes(sizes, 1), strict=True))
        blocks.append((leaves, block))
    return [[memory[k][i] for k in range(len(layout.leaves))] for i in range(count)], blocks


def pair_tiles(layout: Layout, leaves: Sequence[int], block: Tensor, width: int) -> Iterator[tuple[list[Span], Tensor]]:
    """Yield the spans of each tile of these leaves, and its place in their block of `allocate_answers`."""
    for number, spans in enumerate(_group_spans(layout, leaves, width)):
        yield spans, block[:, number * width : (number + 1) * width]


def find_nonfinite_rows(tile: Tensor) -> Tensor:
    """Return which rows of a tile hold NaN or Inf, (n,) bool."""
    return ~torch.isfinite(tile.amax(1)) | ~torch.isfinite(tile.amin(1))


def apply_columns(columns: Columns, tile: Tensor, count: int) -> Tensor:
    """Return the results of a coordinate-wise operator, (count, b). Raises ContractError for other results."""
    result = call_on_rows(tile.device, columns, tile)
    if not isinstance(result, Tensor):  # such as torch's (values, indices) of a median
        actual = type(result).__name__
        raise ContractError(f"columns(x) must return a tensor with a value for each column, got {actual}")
    if result.numel() != count * tile.shape[1]:
        actual = str(tuple(result.shape))
        raise ContractError(f"columns(x) must return {tile.shape[1]} values, one a column, got {actual}")
    return result.view(count, -1)
