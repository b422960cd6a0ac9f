"""The form of one row: named arrays with shape and dtype. Results are brought back into this form."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

CPU = torch.device("cpu")
SMALL = 1 << 12  # bytes up to which torch's own memory is as good
HUGE = 1 << 21  # bytes of a huge page
HEAD = 256  # bytes more than an answer needs: once freed, the memory also holds a .npy file of it

Flat = list[Tensor]
"""One result during the computation: a flat tensor for each leaf."""


class Span(NamedTuple):
    """Coordinates `start` to `stop` of leaf number `leaf`."""

    leaf: int
    start: int
    stop: int


@dataclass(frozen=True)
class Leaf:
    """One array of a row, with its name."""

    name: str | None
    shape: tuple[int, ...]
    dtype: torch.dtype
    numel: int


@dataclass(frozen=True)
class Layout:
    """The arrays of one row, their device, and the kind in which the caller gave the rows."""

    leaves: tuple[Leaf, ...]
    device: torch.device
    arrays: bool = False  # rows came as numpy arrays
    stacked: bool = True  # rows came as one (n, ...) tensor or array
    listed: bool = False  # each row came as a list of arrays
    total: Callable[[Tensor], Tensor] | None = field(default=None, compare=False)
    """For a shard of longer rows: turns a sum over this shard's coordinates into the sum over all shards."""

    @cached_property
    def d(self) -> int:
        """The number of coordinates in one row."""
        return sum(leaf.numel for leaf in self.leaves)

    @cached_property
    def dtype(self) -> torch.dtype:
        """The dtype of tiles: float64 if any leaf has it, else float32."""
        return torch.float64 if any(leaf.dtype == torch.float64 for leaf in self.leaves) else torch.float32

    def spans(self, width: int) -> Iterator[Span]:
        """Yield spans of at most `width` coordinates that cover the whole row. No span crosses two leaves."""
        for k, leaf in enumerate(self.leaves):
            cuts = [*range(0, leaf.numel, width), leaf.numel]
            yield from (Span(k, a, b) for a, b in pairwise(cuts) if a < b)

    def places(self, coordinates: Tensor) -> Iterator[tuple[int, Tensor, Tensor]]:
        """Yield the leaves that hold some of these coordinates, which are numbered through all leaves.

        Each comes with the index of its coordinates in `coordinates`, and their positions in the leaf.
        """
        ends = torch.tensor([leaf.numel for leaf in self.leaves]).cumsum(0)
        leaf = torch.searchsorted(ends, coordinates.cpu(), right=True)
        for k in sorted(set(leaf.tolist())):
            here = (leaf == k).nonzero().flatten().to(self.device)
            yield k, here, coordinates.to(self.device)[here] - (int(ends[k]) - self.leaves[k].numel)

    def only(self, span: Span) -> Layout:
        """Return the layout of these coordinates alone, as a vector without a name."""
        size = span.stop - span.start
        leaf = Leaf(None, (size,), self.leaves[span.leaf].dtype, size)
        return Layout((leaf,), self.device, stacked=False, total=self.total)

    def everywhere(self, *sums: Tensor) -> list[Tensor]:
        """Return sums over all shards from sums over this one. A bool is True if it is True on any shard."""
        if self.total is None:
            return [*sums]
        flat = self.total(torch.cat([each.double().flatten() for each in sums]))  # one message for all sums
        parts = flat.split_with_sizes([each.numel() for each in sums])
        return [
            (part > 0 if each.dtype == torch.bool else part).view(each.shape)
            for each, part in zip(sums, parts, strict=True)
        ]

    def empty(self, count: int) -> list[Flat]:
        """Return uninitialised memory for `count` results."""
        blocks = [_room(count, leaf, self.device) for leaf in self.leaves]
        return [[block[i] for block in blocks] for i in range(count)]

    def restore(self, answer: Flat) -> Any:
        """Return one result in the kind of one row."""
        shaped: list[Any] = [
            flat if len(leaf.shape) == 1 else flat.view(leaf.shape)
            for flat, leaf in zip(answer, self.leaves, strict=True)
        ]
        if self.arrays:
            shaped = [each.numpy() for each in shaped]
        if self.listed:
            return shaped
        if self.leaves[0].name is None:
            return shaped[0]
        return {leaf.name: value for leaf, value in zip(self.leaves, shaped, strict=True)}

    def restore_all(self, answers: Sequence[Flat]) -> Any:
        """Return several results in the kind of the rows: an (m, ...) tensor or array, or a list of m rows."""
        if not self.stacked:
            return [self.restore(answer) for answer in answers]
        leaf = self.leaves[0]
        whole = _adjoining([answer[0] for answer in answers]) if answers else None
        if whole is not None:
            out = whole.view(len(answers), *leaf.shape)
            return out.numpy() if self.arrays else out
        out = torch.empty((len(answers), *leaf.shape), dtype=leaf.dtype, device=self.device)
        for row, answer in zip(out, answers, strict=True):
            row.copy_(answer[0].view(leaf.shape))
        return out.numpy() if self.arrays else out


def _adjoining(rows: Sequence[Tensor]) -> Tensor | None:
    """Return flat tensors that lie side by side in one block as one (m, numel) tensor, without a copy; else None."""
    first = rows[0]
    step, begin = first.numel(), first.storage_offset()
    storage = first.untyped_storage().data_ptr()
    for i, row in enumerate(rows):
        if row.untyped_storage().data_ptr() != storage or row.storage_offset() != begin + i * step:
            return None
    return first.as_strided((len(rows), step), (max(1, step), 1))


def _room(count: int, leaf: Leaf, device: torch.device) -> Tensor | list[Tensor]:
    """Return `count` uninitialised flat tensors, in one block if they are large: on huge pages, which are faster."""
    size = count * leaf.numel * leaf.dtype.itemsize
    if size < SMALL:
        return [torch.empty(leaf.numel, dtype=leaf.dtype, device=device) for _ in range(count)]
    if device != CPU:
        return torch.empty(count, leaf.numel, dtype=leaf.dtype, device=device)
    # numpy asks for huge pages from 4 MiB on, torch does not; they must be whole and aligned
    room = np.empty(max(size + HUGE, 2 * HUGE) if size >= HUGE else size + HEAD, dtype=np.uint8)
    block = room[-room.ctypes.data % HUGE if size >= HUGE else 0 :][:size]
    return torch.from_numpy(block).view(leaf.dtype).view(count, leaf.numel)
