"""Exchange of gradients during the backward pass.

Each bucket is sent as soon as DDP has filled it, and the aggregator runs after the last one. So `backward` leaves the
aggregate in the gradients, as with plain DDP. DDP's own buckets are sent, so only received gradients take extra memory.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from byzflow import Aggregation
from byzflow.errors import RowsError
from byzflow_lightning.reducer.collectives import Aggregate, held, padded, shard, start_gather
from byzflow_lightning.reducer.step_audit import StepAudit


@dataclass
class Sent:
    """A bucket that is being exchanged."""

    buffer: Tensor
    row: Tensor  # the buffer, or a padded copy
    received: Tensor  # (n, width): this rank's part of the bucket, from every rank
    work: Any
    result: torch.futures.Future[Tensor]


class Overlap:
    """Communication hook for DDP, with one asynchronous all_to_all per bucket and one aggregation for all buckets."""

    def __init__(self, aggregate: Aggregate, group: dist.ProcessGroup) -> None:
        """Create the hook. `aggregate(rows)` returns the aggregate of one row per rank."""
        self.aggregate, self.group = aggregate, group
        self.audit = StepAudit("")
        self._sent: list[Sent] = []
        self._rooms: dict[int, Tensor] = {}  # buffers for received data, by bucket

    def hook(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Send a bucket. After the last one, aggregate, and complete the futures of all buckets."""
        buffer, n = bucket.buffer(), self.group.size()
        row = buffer
        if padded(buffer.numel(), n) != buffer.numel():
            row = buffer.new_zeros(padded(buffer.numel(), n))
            row[: buffer.numel()] = buffer
        room = self._rooms.get(bucket.index())
        if room is None or room.shape != row.shape or room.dtype != row.dtype:
            if room is not None:  # DDP rebuilds its buckets once, and then the other buffers do not fit either
                self._rooms.clear()
            room = self._rooms[bucket.index()] = torch.empty_like(row)
        work = dist.all_to_all_single(room, row, group=self.group, async_op=True)
        devices = [buffer.device] if buffer.device.type == "cuda" else None
        result: torch.futures.Future[Tensor] = torch.futures.Future(devices=devices)
        self._sent.append(Sent(buffer, row, room.view(n, -1), work, result))
        if bucket.is_last():
            sent, self._sent = self._sent, []
            self._finish(sent)
        return result

    def _finish(self, sent: list[Sent]) -> None:
        start = time.perf_counter()
        for each in sent:
            each.work.wait()
        try:
            self.audit = StepAudit.of(self._aggregate(sent), time.perf_counter() - start)
        except RowsError:
            self.audit = StepAudit.of_none(self.group.size())
            for each in sent:
                each.buffer.fill_(torch.inf)
        for each in sent:
            each.result.set_result(each.buffer)

    def _aggregate(self, sent: list[Sent]) -> Aggregation:
        """Aggregate this rank's part of all buckets, and gather the result into the buckets."""
        n, rank = self.group.size(), self.group.rank()
        here = [held(each.buffer.numel(), n, rank) for each in sent]
        rows = [{str(b): each.received[i, : here[b]] for b, each in enumerate(sent)} for i in range(n)]
        aggregation = self.aggregate(shard(rows, self.group))
        works = []
        for b, each in enumerate(sent):
            mine = each.row.view(n, -1)[rank]
            mine[: here[b]] = aggregation.value[str(b)]
            works += start_gather(each.row, mine, self.group)
        for work in works:
            work.wait()
        for each in sent:
            if each.row is not each.buffer:
                each.buffer.copy_(each.row[: each.buffer.numel()])
        return aggregation
