"""Gathers and sums of tensors over a group of ranks, each by the fastest path for its size and device."""

from functools import lru_cache, reduce
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from byzflow.gram import Indices
from byzflow.layout import supports_float64
from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.host.local_links import get_local_links
from byzflow_lightning.reducer.host.side_group import get_side_group, takes_host_tensors
from byzflow_lightning.reducer.program_collectives import hide_collectives

# Up to this total size, fewer calls matter more than fewer copies.
MAX_SMALL_BYTES = 1 << 21
# For more bytes of a rank, the links between GPUs are worth a wait.
MAX_SIDE_GROUP_BYTES = 1 << 20
# A gather crosses the network once, and a ring 2(n - 1) times. But it sends n / 2 times the bytes.
MAX_GATHERED_SUM_BYTES = 1 << 18


def round_up_to_multiple(d: int, n: int) -> int:
    return max(1, -(-d // n)) * n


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


def gather_over_replicas(table: Tensor, mesh: Any, device: torch.device) -> Tensor:
    """Return the rows of all replicas of a hybrid mesh, by ascending rank. Every rank must call this."""
    tables = gather_on_host(table.flatten(), mesh.get_group(0), device)
    gathered: Tensor = tables.view(-1, table.shape[1])[mesh.mesh.cpu().flatten().argsort()]
    return gathered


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
