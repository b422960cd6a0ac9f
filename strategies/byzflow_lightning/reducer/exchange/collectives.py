"""Robust aggregation of one gradient per rank over a torch.distributed process group.

There are two ways. In both, every rank gets the aggregate.

- `shard`: an all_to_all gives rank r the r-th part of all n gradients. The aggregator runs on that part, and its sums
  are taken over all ranks. Then the parts of the result are gathered on every rank. A rank sends 2(n - 1)/n of a
  gradient, as in a ring all_reduce. An excluded rank gets an empty part.
- `gather`: every rank gets all n gradients and runs the aggregator on them. A rank sends n - 1 gradients and holds n.
"""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from byzflow import Aggregation
from byzflow.rows import Rows
from byzflow_lightning.reducer.gathers import all_gather_rows, round_up_to_multiple, start_all_gather, sum_on_host

Trust = Literal["shard", "gather"]
Aggregate = Callable[[Any], Aggregation]
"""A function from one row per rank to their aggregate. It must decide the same on every rank."""


class Shards:
    """The shards of one aggregation. Each rank of the group owns one, except for those in `excluded`."""

    def __init__(self, group: dist.ProcessGroup, excluded: Collection[int] = ()) -> None:
        self.group = group
        self.owners = [rank for rank in range(group.size()) if rank not in excluded]
        self.is_even = len(self.owners) == group.size()

    def split(self, d: int) -> list[int]:
        """Return how many of d coordinates each rank of the group owns. The last shards may be shorter, or empty."""
        width = round_up_to_multiple(d, len(self.owners)) // len(self.owners)
        sizes = [0] * self.group.size()
        for place, owner in enumerate(self.owners):
            sizes[owner] = min(width, max(0, d - place * width))
        return sizes

    def locate_shard(self, d: int) -> tuple[int, int]:
        """Return the first of d coordinates that this rank owns, and their number."""
        sizes = self.split(d)
        return sum(sizes[: self.group.rank()]), sizes[self.group.rank()]

    def view_shard(self, flat: Tensor, rank: int) -> Tensor:
        """Return the coordinates of a flat gradient, without padding, that a rank owns."""
        sizes = self.split(len(flat))
        return flat.narrow(0, sum(sizes[:rank]), sizes[rank])

    def aggregate(self, aggregate: Aggregate, rows: Sequence[Any], sent: Sequence[Tensor]) -> Aggregation:
        """Aggregate this rank's shard of all gradients. `sent` is its own gradient, in flat parts."""
        local_rows = Rows.of(list(rows))
        return aggregate(local_rows.shard(partial(sum_on_host, group=self.group, device=local_rows.layout.device)))

    def start_gather(self, flat: Tensor) -> list[Any]:
        """Start to fill a flat result with each owner's shard of it. Return the operations to await.

        If all ranks own a shard, `flat` must be padded to a multiple of n, and otherwise it must not be.
        """
        if self.is_even:
            return start_all_gather(flat, flat.view(self.group.size(), -1)[self.group.rank()], self.group)
        works = []
        for rank, shard in enumerate(flat.split_with_sizes(self.split(len(flat)))):
            if len(shard):
                works.append(dist.broadcast(shard, dist.get_global_rank(self.group, rank), self.group, async_op=True))
        return works

    def check_result(self, gathered: Sequence[Tensor]) -> None:
        """Raise RowsError on all ranks if the gathered result, in flat parts, is known to be wrong."""


def aggregate_sharded(
    aggregate: Aggregate,
    row: Tensor,
    recv_buffer: Tensor,
    sizes: int | Sequence[int],
    group: dist.ProcessGroup,
    shards: Shards | None = None,
) -> Aggregation:
    """Write the aggregate of the rows of all ranks to `recv_buffer`. Every rank must call this.

    `sizes` is the number of coordinates d, or the sizes of the layers if the aggregator must see them.
    `row` is flat, is padded to a multiple of n, and does not change; `recv_buffer` has the same size. An error of
    `aggregate` is the same on every rank. The value in the result is this rank's shard.
    """
    shards = shards or Shards(group)
    n, rank = group.size(), group.rank()
    d = sizes if isinstance(sizes, int) else sum(sizes)
    counts = shards.split(d)
    count = counts[rank]
    if shards.is_even:
        dist.all_to_all_single(recv_buffer, row, group=group)
        parts = recv_buffer.view(n, -1)[:, :count]
    else:  # a larger shard of all gradients does not fit into `recv_buffer`
        parts = row.new_empty(n, count)
        dist.all_to_all_single(parts.view(-1), row[:d], [count] * n, counts, group=group)
    local = shards.view_shard(recv_buffer[:d], rank)
    if isinstance(sizes, int):
        result = shards.aggregate(aggregate, parts.unbind(), [row[:d]])
        local[:] = result.value
    else:
        layer_counts = _count_layer_coordinates(sizes, sum(counts[:rank]), count)
        layers = [part.split_with_sizes(layer_counts) for part in parts]
        result = shards.aggregate(aggregate, layers, [row[:d]])
        local[:] = torch.cat(result.value)
    for work in shards.start_gather(recv_buffer if shards.is_even else recv_buffer[:d]):
        work.wait()
    shards.check_result([recv_buffer[:d]])
    return result


def _count_layer_coordinates(sizes: Sequence[int], start: int, width: int) -> list[int]:
    ends = [min(max(end - start, 0), width) for end in accumulate(sizes, initial=0)]
    return [end - begin for begin, end in pairwise(ends)]


def aggregate_gathered(
    aggregate: Aggregate, row: Tensor, recv_buffer: Tensor, sizes: int | Sequence[int], group: dist.ProcessGroup
) -> Aggregation:
    """Do the same as `aggregate_sharded`, with whole gradients on every rank."""
    d = sizes if isinstance(sizes, int) else sum(sizes)
    gradients = all_gather_rows(row, group)[:, :d]
    if isinstance(sizes, int) or len(sizes) == 1:
        result = aggregate(gradients)
        recv_buffer[:d] = result.value
        return result
    names = [str(k) for k in range(len(sizes))]
    result = aggregate([dict(zip(names, grad.split_with_sizes(list(sizes)), strict=True)) for grad in gradients])
    torch.cat([result.value[name] for name in names], out=recv_buffer[:d])
    return result
