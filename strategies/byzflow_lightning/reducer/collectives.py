"""Robust aggregation of one gradient per rank over a torch.distributed process group.

There are two ways. In both, every rank gets the aggregate.

- `shard`: an all_to_all gives rank r the r-th part of all n gradients. The aggregator runs on that part, and its sums
  are taken over all ranks. Then the parts of the result are gathered on every rank. A rank sends 2(n - 1)/n of a
  gradient, as in a ring all_reduce. An excluded rank gets an empty part.
- `gather`: every rank gets all n gradients and runs the aggregator on them. A rank sends n - 1 gradients and holds n.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import lru_cache, partial, reduce
from itertools import accumulate, pairwise
from typing import Any, Literal

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from byzflow import Aggregation
from byzflow.gram import Indices
from byzflow.layout import supports_float64
from byzflow.rows import Rows
from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.host.local_links import get_local_links
from byzflow_lightning.reducer.host.side_group import get_side_group, takes_host_tensors
from byzflow_lightning.reducer.program_collectives import hide_collectives

Trust = Literal["shard", "gather"]
# Up to this total size, fewer calls matter more than fewer copies.
MAX_SMALL_BYTES = 1 << 21
# For more bytes of a rank, the links between GPUs are worth a wait.
MAX_SIDE_GROUP_BYTES = 1 << 20
# A gather crosses the network once, and a ring 2(n - 1) times. But it sends n / 2 times the bytes.
MAX_GATHERED_SUM_BYTES = 1 << 18
Aggregate = Callable[[Any], Aggregation]
"""A function from one row per rank to their aggregate. It must decide the same on every rank."""


def round_up_to_multiple(d: int, n: int) -> int:
    return max(1, -(-d // n)) * n


def compute_shard_size(d: int, n: int, rank: int) -> int:
    """Return how many of d coordinates are in the shard of a rank. The last shards may be shorter, or empty."""
    width = round_up_to_multiple(d, n) // n
    return min(width, max(0, d - rank * width))


class Shards:
    """The shards of one aggregation. Each rank of the group owns one, except for those in `excluded`."""

    def __init__(self, group: dist.ProcessGroup, excluded: Collection[int] = ()) -> None:
        self.group = group
        self.owners = [rank for rank in range(group.size()) if rank not in excluded]
        self.is_even = len(self.owners) == group.size()

    def split(self, d: int) -> list[int]:
        """Return how many of d coordinates each rank of the group owns."""
        sizes = [0] * self.group.size()
        for place, owner in enumerate(self.owners):
            sizes[owner] = compute_shard_size(d, len(self.owners), place)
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
        return aggregate(make_sharded_rows(rows, self.group))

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


def make_sharded_rows(rows: Sequence[Any], group: dist.ProcessGroup) -> Rows:
    """Return n pieces of gradients as `Rows` whose other coordinates are on the other ranks of the group."""
    local_rows = Rows.of(list(rows))
    return local_rows.shard(partial(sum_on_host, group=group, device=local_rows.layout.device))


def sum_on_host(part: Tensor, group: dist.ProcessGroup, device: torch.device, appended: int = 0) -> Tensor:
    """Return the sum of the ranks' float64 tensors of the CPU, with equal bits on each.

    The `appended` last numbers of a flat tensor do not change the bits of the others.
    """
    if 0 < appended < len(part):
        places = _interleave_parts(len(part) - appended, appended, group.size())
        message = np.zeros(places[-1] + 1)
        message[places[:-1]] = part.numpy()
        return torch.from_numpy(sum_on_host(torch.from_numpy(message), group, device).numpy()[places[:-1]])
    has_links = get_local_links(group, device) is not None
    if part.nbytes * group.size() <= (MAX_SMALL_BYTES if has_links else MAX_GATHERED_SUM_BYTES):
        part = _sum_as_ring(gather_on_host(part.flatten(), group, device)).view(part.shape)
    elif takes_host_tensors(group, device):
        dist.all_reduce(part, group=group)
    elif (side_group := get_side_group(group, device)) is not None:
        side_group.allreduce([part]).wait()
    elif supports_float64(device):
        part = part.to(device, non_blocking=True)
        dist.all_reduce(part, group=group)
    else:
        part = gather_on_host(part, group, device).sum(0)
    return part.cpu()


@lru_cache(maxsize=64)
def _interleave_parts(first: int, second: int, n: int) -> Indices:
    """Return the places of two parts' numbers in one message, and then its last place.

    A ring adds each n-th of a message in another order. So each number goes to the n-th in which it would be alone.
    """
    widths = [round_up_to_multiple(size, 2 * n) // n for size in (first, second)]
    table = np.arange(n * sum(widths)).reshape(n, -1)
    first_places, second_places = np.hsplit(table, widths[:1])
    return np.concatenate([first_places.ravel()[:first], second_places.ravel()[:second], table[-1, -1:]])


def _sum_as_ring(rows: Tensor) -> Tensor:
    """Return the sum of short rows in the order of gloo's all_reduce, so that it has the same bits on any path."""
    (n, k), table = rows.shape, rows.numpy()
    columns = np.arange(k)
    owners = columns // (round_up_to_multiple(k, 2 * n) // n)
    with np.errstate(all="ignore"):
        return torch.from_numpy(reduce(np.add, table[(owners - np.arange(1, n + 1)[:, None]) % n, columns]))


@hide_collectives
def gather_on_host(local: Tensor, group: dist.ProcessGroup, device: torch.device) -> Tensor:
    """Return the flat CPU tensors of all ranks as (n, k), on the CPU. `device` is where the group's ranks compute."""
    is_small = local.nbytes <= MAX_SIDE_GROUP_BYTES
    if is_small and (links := get_local_links(group, device)) is not None:
        return links.gather(local.new_empty(group.size(), local.numel()), local)
    if device.type == "cpu" or (is_small and takes_host_tensors(group, device)):
        return all_gather_rows(local, group)
    if is_small and (side_group := get_side_group(group, device)) is not None:
        rows = local.new_empty(group.size(), local.numel())
        copies = view_as_bytes(local).repeat(group.size())
        side_group.alltoall_base(view_as_bytes(rows), copies, [], [], dist.AllToAllOptions()).wait()
        return rows
    return all_gather_rows(local.view(torch.uint8).to(device, non_blocking=True), group).cpu().view(local.dtype)


@hide_collectives
def transpose_on_host(rows: Tensor, group: dist.ProcessGroup, device: torch.device) -> Tensor:
    """Send row r of some bytes on the CPU, (n, k), to rank r. Return the row from each rank."""
    if (links := get_local_links(group, device)) is not None:
        return links.transpose(rows)
    side_group = None
    if not takes_host_tensors(group, device):
        side_group = get_side_group(group, device)
        if side_group is None:
            rows = rows.to(device, non_blocking=True)
    received = torch.empty_like(rows)
    if side_group is None:
        dist.all_to_all_single(received, rows, group=group)
    else:
        side_group.alltoall_base(received, rows, [], [], dist.AllToAllOptions()).wait()
    return received.cpu()


def gather_on_first_host(local: Tensor, group: dist.ProcessGroup, device: torch.device) -> Tensor | None:
    """Return the same as `gather_on_host` on the group's lowest global rank. The others get None, with less work."""
    ranks = dist.get_process_group_ranks(group)
    options = dist.GatherOptions()
    options.rootRank = ranks.index(min(ranks))
    is_first = group.rank() == options.rootRank
    rows = local.new_empty(group.size() if is_first else 0, local.numel())
    if (links := get_local_links(group, device)) is not None:
        links.gather(rows, local, options.rootRank)
    elif (host_group := group if takes_host_tensors(group, device) else get_side_group(group, device)) is not None:
        host_group.gather([list(rows)] if is_first else [], [local], options).wait()
    else:
        rows = gather_on_host(local, group, device)
    return rows if is_first else None


def start_all_gather(row: Tensor, local: Tensor, group: dist.ProcessGroup) -> list[Any]:
    """Start to fill `row` with `local` of all ranks, which may be a view of `row`. Return the operations to await."""
    n, rank = group.size(), group.rank()
    can_send = row.is_cpu and dist.get_backend(group) == "gloo"  # for a GPU, gloo has collective operations only
    if can_send and row.nbytes <= MAX_SMALL_BYTES and (links := get_local_links(group, row.device)) is not None:
        links.gather(row, local)
        return []
    if can_send and row.nbytes <= MAX_SMALL_BYTES:  # gloo's all_gather is a ring, which takes twice the CPU time
        copies = view_as_bytes(local).repeat(n)
        return [dist.all_to_all_single(row.view(torch.uint8), copies, group=group, async_op=True)]
    if not can_send:
        gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # newer torch has the first
        return [gather(row, local.clone() if row.nbytes <= MAX_SMALL_BYTES else local, group=group, async_op=True)]
    # gloo's all_gather allocates new memory each time, which takes three times as long as the n - 1 messages
    shards = row.view(n, -1)
    peers = [dist.get_global_rank(group, k) for k in range(n)]  # older torch takes no ranks of the group
    works = [dist.isend(local, peers[(rank + k) % n], group) for k in range(1, n)]
    works += [dist.irecv(shards[rank - k], peers[rank - k], group) for k in range(1, n)]
    if shards[rank].data_ptr() != local.data_ptr():
        shards[rank].copy_(local)
    return works


def all_gather_rows(local: Tensor, group: dist.ProcessGroup) -> Tensor:
    """Return the flat tensors of all ranks as (n, k). All must have the same number of elements."""
    gathered_rows = local.new_empty(group.size() * local.numel())
    for work in start_all_gather(gathered_rows, local, group):
        work.wait()
    return gathered_rows.view(group.size(), -1)
