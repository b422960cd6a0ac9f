"""Copies from a device to the host that start now and are read later."""

from collections.abc import Sequence

import torch
from torch import Tensor

from byzflow.common.arrays.numerics import view_as_bytes as view_as_bytes
from byzflow.engine.host_copies import HostCopy as HostCopy


class JoinedCopy:
    """Copies of many tensors on their way to the host. The tensors of one device share one transfer."""

    def __init__(self, sources: Sequence[Tensor]) -> None:
        self._tensors = list(sources)
        indices: dict[torch.device, list[int]] = {}
        for index, source in enumerate(sources):
            if not source.is_cpu:
                indices.setdefault(source.device, []).append(index)
        self._copies = [
            (part, HostCopy(torch.cat([view_as_bytes(sources[index]) for index in part]))) for part in indices.values()
        ]

    def read(self) -> list[Tensor]:
        for indices, copy in self._copies:
            parts = copy.read().split_with_sizes([self._tensors[index].nbytes for index in indices])
            for index, part in zip(indices, parts, strict=True):
                source = self._tensors[index]
                self._tensors[index] = part.clone().view(source.dtype).view(source.shape)
        self._copies = []
        return self._tensors
