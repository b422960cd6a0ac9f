"""Robust aggregation of one gradient per rank over a torch.distributed process group.

There are two ways. In both, every rank gets the aggregate.

- `shard`: an all_to_all gives rank r the r-th part of all n gradients. The aggregator runs on that part, and its sums
  are taken over all ranks. Then the parts of the result are gathered on every rank. A rank sends 2(n - 1)/n of a
  gradient, as in a ring all_reduce.
- `gather`: every rank gets all n gradients and runs the aggregator on them. A rank sends n - 1 gradients and holds n.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from byzflow import Aggregation
from byzflow.rows import Rows

Trust = Literal["shard", "gather"]
SMALL = 1 << 16  # bytes; up to this size, fewer messages matter more than less memory
Aggregate = Callable[[Any], Aggregation]
"""A function from one row per rank to their aggregate. It must decide the same on every rank."""


def padded(d: int, n: int) -> int:
    """Return the smallest positive multiple of n that is at least d."""
    return max(1, -(-d // n)) * n


def held(d: int, n: int, rank: int) -> int:
    """Return how many of d coordinates are in the shard of a rank. The last shards may be shorter, or empty."""
    width = padded(d, n) // n
    return min(width, max(0, d - rank * width))


def sharded(
    aggregate: Aggregate, row: Tensor, room: Tensor, leaves: int | Sequence[int], group: dist.ProcessGroup
) -> Aggregation:
    """Write the aggregate of the rows of all ranks to `room`. Every rank must call this.

    `row` is flat, has `padded(d, n)` elements, and stays as it is; `room` is a buffer of the same size. An error of
    `aggregate` is the same on every rank. The value in the result is this rank's shard.

    `leaves` is d, or the sizes of the layers if the aggregator must see them. Their sum is d.
    """
    n, rank = group.size(), group.rank()
    dist.all_to_all_single(room, row, group=group)
    parts, mine = room.view(n, -1), room.view(n, -1)[rank]
    here = [held(leaves, n, rank)] if isinstance(leaves, int) else _within(leaves, rank * len(mine), len(mine))
    pieces = parts[:, : sum(here)]
    if isinstance(leaves, int):
        result = aggregate(shard(pieces.unbind(), group))
        mine[: sum(here)] = result.value
    else:
        result = aggregate(shard([each.split_with_sizes(here) for each in pieces], group))
        mine[: sum(here)] = torch.cat(result.value)
    for work in start_gather(room, mine, group):
        work.wait()
    return result


def _within(leaves: Sequence[int], start: int, width: int) -> list[int]:
    """Return how many coordinates of each leaf are among the `width` from `start` on."""
    ends = [min(max(end - start, 0), width) for end in accumulate(leaves, initial=0)]
    return [end - begin for begin, end in pairwise(ends)]


def gathered(
    aggregate: Aggregate, row: Tensor, room: Tensor, leaves: int | Sequence[int], group: dist.ProcessGroup
) -> Aggregation:
    """Do the same as `sharded`, with whole gradients on every rank."""
    d = leaves if isinstance(leaves, int) else sum(leaves)
    gradients = from_all(row, group)[:, :d]
    if isinstance(leaves, int) or len(leaves) == 1:
        result = aggregate(gradients)
        room[:d] = result.value
        return result
    names = [str(k) for k in range(len(leaves))]
    result = aggregate([dict(zip(names, each.split_with_sizes(list(leaves)), strict=True)) for each in gradients])
    torch.cat([result.value[name] for name in names], out=room[:d])
    return result


def shard(rows: Sequence[Any], group: dist.ProcessGroup) -> Rows:
    """Return n pieces of gradients as `Rows` whose other coordinates are on the other ranks of the group."""
    made = Rows.of(list(rows))
    device = made.layout.device

    def total(part: Tensor) -> Tensor:
        part = part.to(device)
        dist.all_reduce(part, group=group)
        return part.cpu()

    return made.shard(total)


def start_gather(row: Tensor, mine: Tensor, group: dist.ProcessGroup) -> list[Any]:
    """Start to fill `row` with the `mine` of all ranks, in order, and return the operations to wait for.

    `mine` may be its own place in `row`.
    """
    n, rank = group.size(), group.rank()
    if dist.get_backend(group) != "gloo" or row.nbytes <= SMALL:
        gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # newer torch has the first
        return [gather(row, mine.clone() if row.nbytes <= SMALL else mine, group=group, async_op=True)]
    # gloo's all_gather allocates new memory each time, which takes three times as long as the n - 1 messages
    places = row.view(n, -1)
    peers = [dist.get_global_rank(group, k) for k in range(n)]  # older torch takes no ranks of the group
    works = [dist.isend(mine, peers[(rank + k) % n], group) for k in range(1, n)]
    works += [dist.irecv(places[rank - k], peers[rank - k], group) for k in range(1, n)]
    if places[rank].data_ptr() != mine.data_ptr():
        places[rank].copy_(mine)
    return works


def from_all(mine: Tensor, group: dist.ProcessGroup) -> Tensor:
    """Return the flat tensors of all ranks as (n, k). All must have the same number of elements."""
    everything = mine.new_empty(group.size() * mine.numel())
    for work in start_gather(everything, mine, group):
        work.wait()
    return everything.view(group.size(), -1)
