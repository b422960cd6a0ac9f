"""A checksum of the bits of many tensors, computed on their devices in one pass.

The bytes are read as rows of 64-bit integers, and each column is summed modulo 2**64. So every flipped bit changes the
checksum, and so does any other change, unless it cancels in all columns. It is no protection from a malicious rank.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from byzflow_lightning.reducer.messages import view_as_bytes

COLUMNS = 509  # a prime, so that the rows or columns of a layer spread over all of them
ROW_BYTES = 8 * COLUMNS
MIN_IN_PLACE_BYTES = 1 << 17  # smaller tensors are joined: a copy takes less time than the calls for each
MAX_JOINED_BYTES = 1 << 22  # the extra memory is at most twice this
MULTIPLIER = 0x5851F42D4C957F2D  # odd, so that a product loses no bit


def compute_checksum(tensors: Iterable[Tensor], device: torch.device) -> Tensor:
    """Return `COLUMNS` integers on a device, without waiting for it. Tensors may have any dtype, strides and device."""
    by_device: dict[torch.device, list[Tensor]] = defaultdict(list)
    for tensor in tensors:
        by_device[tensor.device].append(tensor)
    checksum = torch.zeros(COLUMNS, dtype=torch.int64, device=device)
    for own_device in sorted(by_device, key=str):
        part = torch.zeros_like(checksum, device=own_device)
        for block in _iterate_blocks(by_device[own_device]):
            part = torch.add(block.view(torch.int64).view(-1, COLUMNS).sum(0), part, alpha=MULTIPLIER)
        checksum += part.to(device, non_blocking=own_device.type == "cpu")
    return checksum


def _iterate_blocks(tensors: list[Tensor]) -> Iterator[Tensor]:
    """Yield all bytes of the tensors, in blocks of whole rows."""
    pieces: list[Tensor] = []
    size = 0
    for tensor in tensors:
        for data in _iterate_bytes(tensor):
            if data.numel() >= MIN_IN_PLACE_BYTES and data.storage_offset() % 8 == 0:
                end = data.numel() // ROW_BYTES * ROW_BYTES
                yield data[:end]
                data = data[end:]
            for piece in data.split(MAX_JOINED_BYTES) if data.numel() > MAX_JOINED_BYTES else (data,):
                pieces.append(piece)
                size += piece.numel()
                if size >= MAX_JOINED_BYTES:
                    yield torch.cat([*pieces, piece.new_zeros(-size % ROW_BYTES)])
                    pieces, size = [], 0
    if size:
        yield torch.cat([*pieces, pieces[0].new_zeros(-size % ROW_BYTES)])


def _iterate_bytes(tensor: Tensor) -> Iterator[Tensor]:
    """Yield the bytes in the order of memory. Only a tensor with gaps is copied, in parts."""
    if not tensor.is_contiguous():
        tensor = tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
    if tensor.is_contiguous() or tensor.nbytes <= MAX_JOINED_BYTES:
        if tensor.numel():
            yield view_as_bytes(tensor)
    else:
        for half in tensor.chunk(2, tensor.shape.index(max(tensor.shape))):
            yield from _iterate_bytes(half)
