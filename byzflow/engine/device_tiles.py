"""Tiles for rows that are not on the CPU, where each operation has a fixed cost and each result on the host a wait.

A tile covers several leaves of one dtype, and one operation reads it. The leaves of a result lie in one block, so one
operation writes it.
"""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from byzflow.common.torch_internals import copy_tensors
from byzflow.layout import Flat, Layout, Span
from byzflow.rows import AnyRows, Mixed, Rows, Shifted, clamp_to_float64, combine_tile


def group_leaves(layout: Layout) -> dict[torch.dtype, list[int]]:
    """Return the numbers of the leaves of each dtype."""
    groups: dict[torch.dtype, list[int]] = {}
    for k, leaf in enumerate(layout.leaves):
        groups.setdefault(leaf.dtype, []).append(k)
    return groups


def group_spans(layout: Layout, leaves: Sequence[int], width: int) -> Iterator[list[Span]]:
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
    for number, spans in enumerate(group_spans(layout, leaves, width)):
        yield spans, block[:, number * width : (number + 1) * width]
