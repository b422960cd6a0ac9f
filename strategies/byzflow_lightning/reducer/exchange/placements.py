"""Which parameter each coordinate of a flat gradient belongs to, so that its sketch does not depend on the shards."""

import math
from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any

from torch import Tensor, nn

from byzflow import Aggregation
from byzflow.engine.passes.sketch import Placement, place_rows
from byzflow_lightning.reducer.exchange.collectives import Aggregate, Shards


def aggregate_placed(aggregate: Aggregate, placement: Placement, rows: Any) -> Aggregation:
    return aggregate(place_rows(rows, placement))


class BucketPlacer:
    """Places a rank's shards of DDP's buckets. DDP reorders these after the first step, and so after each resume."""

    def __init__(self, parameters: Mapping[str, Tensor]) -> None:
        self._names = tuple(parameters)
        self._sizes = tuple(p.numel() for p in parameters.values())
        self._ranges = dict(zip(map(id, parameters.values()), _list_ranges(self._sizes), strict=True))
        self._last: tuple[Any, Placement] | None = None

    def place_shards(self, buckets: Sequence[tuple[int, tuple[int, ...]]], shards: Shards) -> Placement:
        """Return the placement for these buckets, each with its size and the ids of its parameters."""
        key = buckets, shards.owners
        if self._last is None or self._last[0] != key:
            self._last = key, self._create_placement(buckets, shards)
        return self._last[1]

    def _create_placement(self, buckets: Sequence[tuple[int, tuple[int, ...]]], shards: Shards) -> Placement:
        names, sizes = self._names, self._sizes
        bucket_sizes = [size for size, _ in buckets]
        contents = [[self._ranges.get(key, (0, 0)) for key in ids] for _, ids in buckets]
        if [sum(length for _, length in ranges) for ranges in contents] != bucket_sizes:  # as with complex parameters
            names, sizes = ("",), (sum(bucket_sizes),)
            contents = [[whole] for whole in _list_ranges(bucket_sizes)]
        runs: list[tuple[int, int]] = []
        for size, ranges in zip(bucket_sizes, contents, strict=True):
            runs += _cut_ranges(ranges, *shards.locate_shard(size))
        return Placement(names, sizes, tuple(runs))


def _list_ranges(sizes: Sequence[int]) -> list[tuple[int, int]]:
    return list(zip(accumulate(sizes, initial=0), sizes, strict=False))


def _cut_ranges(ranges: Sequence[tuple[int, int]], first: int, count: int) -> Iterator[tuple[int, int]]:
    """Yield `count` of the coordinates of some ranges (start, length), from the `first` on."""
    for start, length in ranges:
        begin = max(first, 0)
        end = min(first + count, length)
        if begin < end:
            yield start + begin, end - begin
        first -= length


def list_fsdp_chunks(module: nn.Module, name: str, unit_ids: Container[int], n: int) -> list[tuple[str, int]]:
    """Return the name and the shard's size of each parameter that `fully_shard` reduces with a module, in its order."""
    chunks = []
    for child_name, child in module.named_children():
        if id(child) not in unit_ids:
            chunks += list_fsdp_chunks(child, f"{name}.{child_name}".lstrip("."), unit_ids, n)
    for parameter_name, p in module.named_parameters(name, recurse=False):
        if p.requires_grad and p.ndim:
            chunks.append((parameter_name, -(-len(p) // n) * math.prod(p.shape[1:])))
    return chunks


def place_fsdp_shard(name: str, chunks: Sequence[tuple[str, int]], size: int, n: int, rank: int) -> Placement:
    """Return the placement of a module's shard. If its chunks do not add up, as with tied weights, it is one array."""
    if sum(length for _, length in chunks) != size:
        chunks = [(name, size)]
    names, lengths = zip(*chunks, strict=True)
    runs = [(n * start + rank * length, length) for start, length in _list_ranges(lengths)]
    return Placement(names, tuple(n * length for length in lengths), tuple(runs))
