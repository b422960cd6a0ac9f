"""The changed coordinates of a flat vector of buffers, and the ranks that combine them.

All ranks get all values of a small vector. Of a large one, each owner gets one shard and returns its result, as with
the gradients. So a rank sends about twice the vector, for any number of ranks.
"""

from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor

from byzflow_lightning.reducer.buffers.flat_buffers import FlatBuffers
from byzflow_lightning.reducer.buffers.statistics_mean import EVERY_RANK
from byzflow_lightning.reducer.gathers import gather_on_host, round_up_to_multiple
from byzflow_lightning.reducer.host.copies import view_as_bytes

# Up to this size of all ranks' vectors together, a further call costs more than their bytes.
MAX_GATHERED_BYTES = 1 << 16
ALIGNMENT_BYTES = 16  # of the widest dtype


class FlatPart:
    """`coordinates` come from `FlatBuffers.select_coordinates`. Without `owners`, each rank combines all of them."""

    def __init__(self, flat: FlatBuffers, coordinates: Any, owners: list[int], group: dist.ProcessGroup) -> None:
        self.flat = flat
        self.coordinates = coordinates
        self.owners = owners
        self._group = group
        indices = np.arange(len(flat.last))[coordinates]
        self.coordinate_owners = np.full(len(indices), EVERY_RANK)
        self._shards = [slice(0, len(indices))] * group.size()  # of `indices`, by rank
        if owners:  # a coordinate keeps its owner, whichever others have changed
            self.coordinate_owners = np.array(owners)[indices * len(owners) // len(flat.last)]
            bounds = np.searchsorted(self.coordinate_owners, range(group.size() + 1)).tolist()
            self._shards = list(map(slice, bounds[:-1], bounds[1:]))
        self._counts = [shard.stop - shard.start for shard in self._shards]
        self.own_coordinates = indices[self._shards[group.rank()]]
        self.width = round_up_to_multiple(max(self._counts) * flat.dtype.itemsize, ALIGNMENT_BYTES)

    def is_for(self, flat: FlatBuffers, coordinates: Any, owners: list[int]) -> bool:
        return flat is self.flat and owners == self.owners and np.array_equal(coordinates, self.coordinates)

    def pack_rows(self) -> Tensor:
        """Return the bytes of this rank's values for each rank, (n, width)."""
        items = self.flat.read_bytes(self.coordinates).numpy().reshape(-1, self.flat.dtype.itemsize)
        rows = np.zeros((len(self._shards), self.width), np.uint8)
        for row, shard in zip(rows, self._shards, strict=True):
            row[: items[shard].size] = items[shard].ravel()
        return torch.from_numpy(rows)

    def unpack_rows(self, data: Tensor) -> Tensor:
        """Return all ranks' values at `own_coordinates`, from the bytes that they have sent."""
        return data.view(self.flat.dtype)[:, : len(self.own_coordinates)]

    def gather_shards(
        self, value: Tensor | None, squares: NDArray[np.float64], device: torch.device
    ) -> tuple[Tensor | None, NDArray[np.float64]]:
        """Return the joined results of all owners, or None if one has none, and the sum of their `squares`."""
        dtype = self.flat.dtype
        shard = torch.full((self.width // dtype.itemsize,), torch.nan, dtype=dtype, device="cpu")
        if value is not None:
            shard[: len(value)] = value
        message = torch.cat([view_as_bytes(shard), view_as_bytes(torch.from_numpy(squares))])
        table = gather_on_host(message, self._group, device)
        rows = table[:, : self.width].view(dtype)
        joined = torch.cat([row[:count] for row, count in zip(rows, self._counts, strict=True)]).double()
        total = table[:, self.width :].view(torch.float64).sum(0).numpy()
        return joined if np.isfinite(joined.numpy()).all() else None, total
