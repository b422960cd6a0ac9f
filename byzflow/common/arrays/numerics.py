"""Small computations on tensors and arrays that several layers need."""

import cmath
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

# A block of float32 fits into a second-level cache.
BLOCK_ELEMENTS = 1 << 17
BITS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
FLOAT16_INF_BITS, FLOAT16_MINUS_INF_BITS = 0x7C00, 0xFC00  # larger patterns of the same sign are NaN


def is_finite(values: Tensor | NDArray[Any]) -> bool:
    """Return whether no value is NaN or Inf. Both survive a sum, so one fast pass nearly always decides."""
    if isinstance(values, Tensor):
        if values.dtype == torch.float16 and values.is_cpu and values.layout == torch.strided and values.numel():
            return all(map(math.isfinite, values.detach().aminmax()))  # its sum overflows at 65,504
        return cmath.isfinite(values.sum().item()) or bool(values.isfinite().all())
    if values.dtype == np.float16:  # numpy converts such numbers one by one, and compares integers much faster
        positive, negative = values.view(np.int16).max(initial=0), values.view(np.uint16).max(initial=0)
        return bool(positive < FLOAT16_INF_BITS and negative < FLOAT16_MINUS_INF_BITS)
    with np.errstate(over="ignore", invalid="ignore"):
        return bool(np.isfinite(values.sum())) or bool(np.isfinite(values).all())


def view_bits(array: Tensor) -> Tensor:
    """Return integers that are equal only for the same bits, so also for NaN, but not for 0.0 and -0.0."""
    return array.view(BITS[array.itemsize])


def view_as_bytes(tensor: Tensor) -> Tensor:
    """Return the values as flat bytes. Even a contiguous tensor may have any stride, if it has at most one value."""
    flat = tensor.detach().resolve_conj().resolve_neg().reshape(-1)
    return (flat if flat.stride(0) == 1 else flat.clone(memory_format=torch.contiguous_format)).view(torch.uint8)


def compute_sum(values: Tensor) -> Tensor:
    """Return the sum of all values in float32, without a wider copy of them."""
    sums = [block.sum(dtype=torch.float32) for block in _split_for_widening(values)]
    return sums[0] if len(sums) == 1 else torch.stack(sums).sum()


def compute_norm(values: Tensor) -> Tensor:
    """Return the Euclidean norm of all values in float32 or wider, without a wider copy of them."""
    dtype = torch.promote_types(values.dtype, torch.float32)
    norms: list[Tensor] = [torch.linalg.vector_norm(block, dtype=dtype) for block in _split_for_widening(values)]
    return norms[0] if len(norms) == 1 else compute_norm(torch.stack(norms))


def _split_for_widening(values: Tensor) -> Sequence[Tensor]:
    """Return views that cover a tensor. On the CPU, torch copies all of a 16-bit tensor to reduce it in float32."""
    if values.itemsize > 2 or not values.is_cpu or values.layout != torch.strided or values.numel() <= BLOCK_ELEMENTS:
        return (values,)
    if values.is_contiguous():
        return torch.split(values.view(-1), BLOCK_ELEMENTS)
    return values.chunk(-(-values.numel() // BLOCK_ELEMENTS), values.shape.index(max(values.shape)))


def select_lower_median[Array: (Tensor, NDArray[Any])](stacked: Array) -> Array:
    """Return the lower median along the first axis. Each element of the result is a value of some row."""
    ordered = stacked.sort(0).values if isinstance(stacked, Tensor) else np.sort(stacked, axis=0)
    median: Array = ordered[(len(stacked) - 1) // 2]
    return median
