"""Exchange of gradients during the backward pass.

Each bucket is sent as soon as DDP has filled it, and the aggregator runs after the last one. So `backward` leaves the
aggregate in the gradients, as with plain DDP. DDP's own buckets are sent, so only received gradients take extra memory.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from byzflow import Aggregation
from byzflow.errors import RowsError
from byzflow_lightning.reducer.exchange import collectives
from byzflow_lightning.reducer.exchange.placements import BucketPlacer, aggregate_placed
from byzflow_lightning.reducer.exchange.rank_history import BackwardAggregation
from byzflow_lightning.reducer.gathers import round_up_to_multiple
from byzflow_lightning.reducer.step_audit import StepAudit, rejects_all_ranks


@dataclass
class SentBucket:
    buffer: Tensor
    received: Tensor  # (n, width): this rank's part of the bucket, from every rank
    work: Any
    result: torch.futures.Future[Tensor]
    parameter_ids: tuple[int, ...]


def make_future(device: torch.device) -> torch.futures.Future[Tensor]:
    """Return a future for DDP. On devices whose streams a future knows, its readers wait for the stream that set it."""
    return torch.futures.Future(devices=[device] if device.type in ("cuda", "xpu") else None)


class Overlap:
    """Communication hook for DDP, with one asynchronous all_to_all per bucket and one aggregation for all buckets."""

    def __init__(
        self,
        aggregate: BackwardAggregation,
        group: dist.ProcessGroup,
        create_shards: Callable[[dist.ProcessGroup, Mapping[str, Any]], collectives.Shards],
        parameters: Mapping[str, Tensor],
    ) -> None:
        self._placer = BucketPlacer({name: p for name, p in parameters.items() if p.requires_grad})
        self.aggregate, self.group = aggregate, group
        self._create_shards = create_shards
        self._shards = collectives.Shards(group)  # of this backward pass
        self.audit = StepAudit("")
        self._sent: list[SentBucket] = []
        self._recv_buffers: dict[int, Tensor] = {}  # by bucket

    def send_bucket(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Start to send a bucket. After the last one, aggregate, and complete the futures of all buckets."""
        buffer, n = bucket.buffer(), self.group.size()
        if not self._sent:
            self._shards = self._create_shards(self.group, self.aggregate.load_state())
        # No padded copy here: DDP cannot complete a backward pass in which this hook runs out of memory.
        sizes = self._shards.split(buffer.numel())
        width = sizes[self.group.rank()]
        recv_buffer = self._recv_buffers.get(bucket.index())
        if recv_buffer is None or len(recv_buffer) != n * width or recv_buffer.dtype != buffer.dtype:
            if recv_buffer is not None:  # DDP rebuilds its buckets once, and then the other buffers do not fit either
                self._recv_buffers.clear()
            recv_buffer = self._recv_buffers[bucket.index()] = buffer.new_empty(n * width)
        work = dist.all_to_all_single(recv_buffer, buffer, [width] * n, sizes, group=self.group, async_op=True)
        result = make_future(buffer.device)
        parameter_ids = tuple(map(id, bucket.parameters()))
        self._sent.append(SentBucket(buffer, recv_buffer.view(n, width), work, result, parameter_ids))
        if bucket.is_last():
            buckets, self._sent = self._sent, []
            self._complete_buckets(buckets)
        return result

    def _complete_buckets(self, buckets: list[SentBucket]) -> None:
        start = time.perf_counter()
        for bucket in buckets:
            bucket.work.wait()
        state = self.aggregate.load_state()
        try:
            self.audit = StepAudit.of(self._aggregate_buckets(buckets), time.perf_counter() - start)
        except RowsError:
            self.audit = StepAudit.of_none(self.group.size())
        if self.audit.skipped:
            self.aggregate.states[0] = state
            filler = torch.inf if rejects_all_ranks(self.audit) else 0.0  # 0 if too few ranks had a usable gradient
            for bucket in buckets:
                bucket.buffer.fill_(filler)
        for bucket in buckets:
            bucket.result.set_result(bucket.buffer)

    def _aggregate_buckets(self, buckets: list[SentBucket]) -> Aggregation:
        """Aggregate this rank's part of all buckets, and gather the result into the buckets."""
        n, rank = self.group.size(), self.group.rank()
        shards = self._shards
        buffers = [bucket.buffer for bucket in buckets]
        rows = [{str(b): bucket.received[i] for b, bucket in enumerate(buckets)} for i in range(n)]
        placement = self._placer.place_shards([(len(sent.buffer), sent.parameter_ids) for sent in buckets], shards)
        aggregation = shards.aggregate(partial(aggregate_placed, self.aggregate, placement), rows, buffers)
        works, gathered = [], []
        for b, buffer in enumerate(buffers):
            size = round_up_to_multiple(len(buffer), n) if shards.is_even else len(buffer)
            row = buffer if size == len(buffer) else buffer.new_zeros(size)
            gathered.append(row)
            shards.view_shard(row[: len(buffer)], rank)[:] = aggregation.value[str(b)]
            works += shards.start_gather(row)
        for work in works:
            work.wait()
        for buffer, row in zip(buffers, gathered, strict=True):
            if row is not buffer:
                buffer.copy_(row[: len(buffer)])
        shards.check_result(buffers)
        return aggregation
