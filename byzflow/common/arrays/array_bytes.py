"""Arrays as bytes: one line of JSON, [[name, dtype, shape], ...], and then their raw values."""

import math
from collections.abc import Mapping
from typing import Any

import msgspec
import numpy as np
import torch

from byzflow.common.arrays.numerics import view_as_bytes
from byzflow.errors import ByzflowError
from byzflow.layout import CPU, create_on_cpu


def array_to_bytes(value: Any) -> bytes:
    """Return the bytes of an array, a tensor, or a mapping of names to these, as they are digested and kept."""
    leaves = value if isinstance(value, Mapping) else {None: value}
    headers: list[tuple[str | None, str, list[int]]] = []
    bodies: list[bytes] = []
    for name, leaf in leaves.items():
        tensor = torch.as_tensor(leaf, device=CPU)
        headers.append((name, str(tensor.dtype).removeprefix("torch."), list(tensor.shape)))
        bodies.append(view_as_bytes(tensor).numpy().tobytes())
    return msgspec.json.encode(headers) + b"\n" + b"".join(bodies)


@create_on_cpu
def array_from_bytes(data: bytes) -> Any:
    """Return the tensor, or dict of tensors, from the bytes of `array_to_bytes`. Raises ByzflowError."""
    header, _, body = data.partition(b"\n")
    leaves: dict[str | None, torch.Tensor] = {}
    offset = 0
    try:
        for name, dtype, shape in msgspec.json.decode(header, type=list[tuple[str | None, str, list[int]]]):
            torch_dtype = getattr(torch, dtype)
            size = math.prod(shape) * torch.empty(0, dtype=torch_dtype).element_size()
            raw = np.frombuffer(bytearray(body[offset : offset + size]), np.uint8)
            flat = torch.from_numpy(raw).view(torch_dtype) if size else torch.empty(0, dtype=torch_dtype)
            leaves[name], offset = flat.reshape(shape), offset + size
    except (msgspec.MsgspecError, AttributeError, TypeError, RuntimeError, ValueError) as error:
        raise ByzflowError(f"malformed stored array: {error}") from None
    if offset != len(body):
        raise ByzflowError(f"malformed stored array: its header declares {offset} bytes, got {len(body)}")
    return leaves[None] if list(leaves) == [None] else leaves
