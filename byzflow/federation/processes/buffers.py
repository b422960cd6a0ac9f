"""The buffers of a model in a star of processes, such as BatchNorm's statistics. The server has no data for them.

The server sends its buffers before its model, and so asks for those of the worker.
A worker sends its buffers just before its update, so the server never waits for them.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from byzflow.common.arrays.module_arrays import get_saved_buffers
from byzflow.common.arrays.numerics import view_as_bytes
from byzflow.peers.catch_up import compute_median_buffer
from byzflow.peers.network.description_frames import check_bytes
from byzflow.peers.network.messages import NodeId
from byzflow.peers.network.protocol import Contract

BUFFERS = "buffers"
"""The type of the messages. Their value is a list with one array of bytes, which `bits` does not round."""
PREFIX = "buffer/"
"""Before the name of a buffer in a state."""
FRAME_RESERVE_BYTES = 512


class SharedBuffers:
    """The buffers of a module that travel: the smallest ones that fit into a frame together."""

    def __init__(self, module: nn.Module, contract: Contract) -> None:
        self._module = module
        self._sizes: dict[str, int] = {}
        self.too_large: list[str] = []
        room = contract.limits.body - FRAME_RESERVE_BYTES
        for name, buffer in sorted(get_saved_buffers(module, PREFIX).items(), key=lambda item: item[1].nbytes):
            room -= buffer.nbytes
            if room >= 0:
                self._sizes[name] = buffer.nbytes
            else:
                self.too_large.append(name.removeprefix(PREFIX))

    def _get_arrays(self) -> dict[str, Tensor]:
        buffers = get_saved_buffers(self._module, PREFIX) if self._sizes else {}
        return {name: buffers[name] for name in self._sizes if name in buffers}

    def pack(self) -> list[Tensor] | None:
        """Return the value of a message. None without buffers, and if training has changed the size of one."""
        arrays = self._get_arrays()
        if not arrays or {name: array.nbytes for name, array in arrays.items()} != self._sizes:
            return None
        return [torch.cat([view_as_bytes(array.cpu()) for array in arrays.values()])]

    def check(self, contract: Contract, value: Any) -> str | None:
        """Return the fault of a message's value; None if it is valid."""
        match value:
            case [data] if not check_bytes(contract, data) and len(data) == sum(self._sizes.values()):
                return None
        return "not the buffers of this model"

    def _unpack(self, value: Sequence[Tensor]) -> dict[str, Tensor]:
        parts, arrays = torch.split(value[0], [*self._sizes.values()]), {}
        for (name, buffer), part in zip(self._get_arrays().items(), parts, strict=True):
            numbers = part != 0 if buffer.dtype is torch.bool else part.clone().view(buffer.dtype)
            arrays[name] = numbers.view(buffer.shape)
        return arrays

    def load(self, value: Sequence[Tensor]) -> None:
        """Give the module the buffers of a valid message."""
        if self.pack() is not None:
            for buffer, array in zip(self._get_arrays().values(), self._unpack(value).values(), strict=True):
                buffer.copy_(array)

    def compute_medians(self, values: Collection[Sequence[Tensor]], f: int) -> dict[str, Tensor]:
        """Return the median of each buffer over valid messages. The module does not change."""
        claims = [self._unpack(value) for value in values]
        arrays = self._get_arrays().items()
        return {name: compute_median_buffer(last.cpu(), [claim[name] for claim in claims], f) for name, last in arrays}


Claims = dict[tuple[int, NodeId], Sequence[Tensor]]
"""The values of the workers' messages, by round and sender."""


def warn_of_untrained_buffers(
    shared: SharedBuffers, module: nn.Module, is_finished: bool, warn: Callable[[str], None]
) -> None:
    """Warn of the buffers that a server's model never gets. With `is_finished`, no round is left."""
    if names := ", ".join(shared.too_large[:3]):
        warn(f"buffers of more than twice the parameters' size do not travel: the server never trains {names}")
    counters = [buffer for name, buffer in module.named_buffers() if name.endswith("num_batches_tracked")]
    if is_finished and counters and not any(counters):
        advice = "after loading the model, find them with torch.optim.swa_utils.update_bn"
        warn(f"the checkpoint has no statistics of BatchNorm: {advice}")
