"""A checksum of the bits of many tensors, computed on their devices in one pass.

The bytes are read as rows of 64-bit integers, and each column is summed modulo 2**64. So every flipped bit changes the
checksum, and so does any other change, unless it cancels in all columns. It is no protection from a malicious rank.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor

from byzflow.common.torch_internals import flatten_tensors
from byzflow_lightning.reducer.host.copies import view_as_bytes

COLUMNS = 509  # a prime, so that the rows or columns of a layer spread over all of them
ROW_BYTES = 8 * COLUMNS
MIN_IN_PLACE_BYTES = 1 << 17  # smaller tensors are joined: a copy takes less time than the calls for each
MAX_JOINED_BYTES = 1 << 22  # the extra memory is at most twice this
MULTIPLIER = 0x5851F42D4C957F2D  # odd, so that a product loses no bit


def compute_checksum(tensors: Iterable[Tensor], device: torch.device) -> Tensor:
    """Return `COLUMNS` integers on a device, without waiting for it. Tensors may have any dtype, strides and device."""
    by_kind: dict[tuple[torch.device, torch.dtype], list[Tensor]] = defaultdict(list)
    for tensor in tensors:
        by_kind[tensor.device, tensor.dtype].append(tensor.view(torch.uint8) if tensor.dtype == torch.bool else tensor)
    checksum = torch.zeros(COLUMNS, dtype=torch.int64, device=device)
    for (own_device, _), group in by_kind.items():
        part = torch.zeros_like(checksum, device=own_device)
        for block in _iterate_blocks(group):
            part = torch.add(block.view(torch.int64).view(-1, COLUMNS).sum(0), part, alpha=MULTIPLIER)
        checksum = torch.add(part.to(device, non_blocking=own_device.type == "cpu"), checksum, alpha=MULTIPLIER)
    return checksum


def _iterate_blocks(tensors: list[Tensor]) -> Iterator[Tensor]:
    """Yield all bytes of tensors of one dtype, in blocks of whole rows. Large ones are mostly read in place."""
    pieces: list[Tensor] = []
    size = 0
    for tensor in tensors:
        is_small = tensor.nbytes < MIN_IN_PLACE_BYTES
        for piece in (tensor,) if is_small else _iterate_flat_parts(tensor):
            if not is_small and piece.storage_offset() * piece.itemsize % 8 == 0:
                end = piece.nbytes // (2 * ROW_BYTES) * 2 * ROW_BYTES // piece.itemsize  # an element has up to 16 bytes
                yield view_as_bytes(piece[:end])
                piece = piece[end:]
            for part in (piece,) if is_small else torch.split(piece, MAX_JOINED_BYTES // piece.itemsize):
                pieces.append(part)
                size += part.nbytes
                if size >= MAX_JOINED_BYTES:
                    yield _join_pieces(pieces, size)
                    pieces, size = [], 0
    if size:
        yield _join_pieces(pieces, size)


def _join_pieces(pieces: list[Tensor], size: int) -> Tensor:
    padding = pieces[0].new_zeros(-size % (2 * ROW_BYTES) // pieces[0].itemsize)
    return view_as_bytes(flatten_tensors([*pieces, padding]))


def _iterate_flat_parts(tensor: Tensor) -> Iterator[Tensor]:
    """Yield the elements in the order of memory. Only a tensor with gaps is copied, in parts."""
    if not tensor.is_contiguous():
        tensor = tensor.permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
    if tensor.is_contiguous() or tensor.nbytes <= MAX_JOINED_BYTES:
        yield tensor.contiguous().view(-1)
    else:
        for half in tensor.chunk(2, tensor.shape.index(max(tensor.shape))):
            yield from _iterate_flat_parts(half)
