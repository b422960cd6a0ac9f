"""Vectors that travel in 16 bits. They stay so until a program reads them, because aggregators need no wider copy."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from byzflow.peers.network.messages import NodeId


@dataclass(slots=True, eq=False)
class QuantizedVector:
    """A float32 vector whose numbers were rounded to bfloat16. `stored` is bfloat16 until the first `widen`."""

    stored: Tensor


def quantize(value: Any, dtype: torch.dtype | None = None) -> Any:
    """Return a floating tensor rounded to bfloat16, for a receiver that `widen` gives it in `dtype`, or in its own.

    Any other value stays as it is.
    """
    if not isinstance(value, Tensor) or not value.is_floating_point():
        return value
    rounded, dtype = value.to(torch.bfloat16), dtype or value.dtype
    return QuantizedVector(rounded) if dtype == torch.float32 else rounded.to(dtype)


def widen(value: Any) -> Any:
    """Return the value of a message as a program gets it. All receivers of a vector share one copy."""
    if not isinstance(value, QuantizedVector):
        return value
    value.stored = value.stored.float()
    return value.stored


def get_stored(value: Any) -> Any:
    """Return the value of a message without a conversion."""
    return value.stored if isinstance(value, QuantizedVector) else value


class QuantizedValues(Mapping[NodeId, Any]):
    """The values of messages by sender. A quantized vector is widened when it is read."""

    def __init__(self, values: Mapping[NodeId, Any]) -> None:
        self._values = values

    def __getitem__(self, sender: NodeId) -> Any:
        return widen(self._values[sender])

    def __contains__(self, sender: object) -> bool:
        return sender in self._values

    def __iter__(self) -> Iterator[NodeId]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def get_bfloat16_vectors(self) -> dict[NodeId, Tensor] | None:
        """Return the vectors without a copy; None unless all are quantized, still in 16 bits, and on the CPU."""
        vectors = {node: value.stored for node, value in self._values.items() if isinstance(value, QuantizedVector)}
        is_narrow = all(vector.dtype == torch.bfloat16 and vector.is_cpu for vector in vectors.values())
        return vectors if is_narrow and len(vectors) == len(self) else None


def wrap_values(values: dict[NodeId, Any]) -> Mapping[NodeId, Any]:
    """Return the values of messages by sender, as a program gets them."""
    return QuantizedValues(values) if QuantizedVector in map(type, values.values()) else values
