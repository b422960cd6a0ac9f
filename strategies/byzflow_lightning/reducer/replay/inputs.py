"""The arguments of a call as a tree of plain values and one buffer of bytes, so that another rank can rebuild them.

A rank never takes a class or a function from another rank. For those, it uses what its own call had in the same place.
"""

import math
import re
from collections.abc import Iterator
from copy import copy
from enum import Enum
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Annotated, Any

import msgspec
import numpy as np
import torch
from torch import Tensor, nn

from byzflow_lightning.reducer.messages import DTYPES

MAX_DEPTH = 12
ALIGNMENT_BYTES = 16  # the size of the widest dtype
NOT_DATA = (nn.Module, Tensor, type, Enum, FunctionType, MethodType, ModuleType, partial)
SURROGATE = re.compile("[\ud800-\udfff]")  # text with one has no UTF-8
Size = Annotated[int, msgspec.Meta(ge=0)]


class Node(msgspec.Struct, array_like=True):
    """A value or a container. `path` is its place among the arguments; the items of a list share one."""

    kind: str
    path: str
    value: bool | int | float | str | None = None
    children: list[Node] = []


class Layout(msgspec.Struct, array_like=True):
    """A tensor without its values. `shape` is in the order of memory, and `dims` restores the tensor's own order.

    An expanded dimension has the size 1 in `shape`, and its own in `expanded_shape`.
    """

    dtype: str
    shape: list[Size]
    dims: list[Size]
    expanded_shape: list[Size]
    requires_grad: bool
    is_on_host: bool

    def count_bytes(self) -> int:
        return math.prod(self.shape) * DTYPES.get(self.dtype, torch.uint8).itemsize


class Inputs:
    """Takes nested values apart.

    Attributes
    ----------
    root : their structure.
    tensors : their dense tensors, each once.
    objects : the containers and all other objects, by path.
    """

    def __init__(self, value: Any) -> None:
        self.tensors: list[Tensor] = []
        self.objects: dict[str, Any] = {}
        self._indices: dict[int, int] = {}  # by the id of a tensor; attention asks whether `query is key`
        self.root = self._encode(value, "", ())

    def _encode(self, value: Any, path: str, parents: tuple[int, ...]) -> Node:
        if _is_plain_value(value):
            return Node("value", path, value)
        if isinstance(value, Tensor) and value.layout == torch.strided and not (value.is_nested or value.is_quantized):
            return Node("tensor", path, self._add_tensor(value))
        if isinstance(value, np.ndarray) and value.dtype.kind in "bif":
            return Node("array", path, self._add_tensor(torch.from_numpy(value.copy())))
        self.objects[path] = value
        if isinstance(value, NOT_DATA) or id(value) in parents or len(parents) == MAX_DEPTH:
            return Node("own", path)
        encode = partial(self._encode, parents=(*parents, id(value)))
        if isinstance(value, list):
            return Node("list", path, None, [encode(item, f"{path}[]") for item in value])
        if isinstance(value, tuple):
            return Node("tuple", path, None, [encode(item, f"{path}({k})") for k, item in enumerate(value)])
        if isinstance(value, dict):
            pairs = [(encode(key, f"{path}[key]"), encode(item, f"{path}[{key!r}]")) for key, item in value.items()]
            return Node("dict", path, None, [node for pair in pairs for node in pair])
        if not hasattr(value, "__dict__"):
            return Node("own", path)
        attributes = encode(vars(value), f"{path}.")
        return Node("object", path, None, [attributes]) if _has_tensor(attributes) else Node("own", path)

    def _add_tensor(self, tensor: Tensor) -> int:
        if id(tensor) not in self._indices:
            self._indices[id(tensor)] = len(self.tensors)
            self.tensors.append(tensor)
        return self._indices[id(tensor)]


def _is_plain_value(value: Any) -> bool:
    if type(value) is int:
        return value.bit_length() < 64
    return value is None or type(value) in (bool, float) or (type(value) is str and not SURROGATE.search(value))


def _has_tensor(node: Node) -> bool:
    return node.kind in ("tensor", "array") or any(map(_has_tensor, node.children))


def rebuild_value(node: Node, tensors: list[Tensor], objects: dict[str, Any]) -> Any:
    """Return the value of any rank's node. Raises KeyError if it needs an object that this rank's call lacked."""
    if node.kind == "value":
        return node.value
    if node.kind in ("tensor", "array"):
        tensor = tensors[int(node.value or 0)]
        return tensor if node.kind == "tensor" else tensor.numpy()
    if node.kind == "own":
        return objects[node.path]
    items = [rebuild_value(child, tensors, objects) for child in node.children]
    if node.kind == "list":
        return items
    if node.kind == "object":
        rebuilt = copy(objects[node.path])
        vars(rebuilt).update(items[0])
        return rebuilt
    own: Any = objects.get(node.path)
    if node.kind == "tuple":
        return tuple.__new__(type(own), items) if hasattr(own, "_fields") else tuple(items)
    entries = dict(zip(items[::2], items[1::2], strict=True))
    if type(own) is dict or not isinstance(own, dict):
        return entries
    rebuilt = copy(own)
    for key, item in entries.items():
        rebuilt[key] = item
    return rebuilt


def sort_dims_by_memory(tensor: Tensor) -> list[int]:
    """Return the permutation that makes a dense tensor contiguous, such as a transposed or channels-last one."""
    dims = list(range(tensor.dim()))
    return dims if tensor.is_contiguous() else sorted(dims, key=tensor.stride, reverse=True)


def undo_expansion(tensor: Tensor) -> Tensor:
    """Return a view without the repetitions of `expand`, which a copy would fill."""
    for dim, stride in enumerate(tensor.stride()):
        if stride == 0 and tensor.shape[dim] > 1:
            tensor = tensor.narrow(dim, 0, 1)
    return tensor


def describe_tensor(tensor: Tensor) -> Layout:
    stored = undo_expansion(tensor.detach())
    order = sort_dims_by_memory(stored)
    shape = [stored.shape[dim] for dim in order]
    dims = [order.index(dim) for dim in range(tensor.dim())]
    return Layout(str(tensor.dtype), shape, dims, list(tensor.shape), tensor.requires_grad, tensor.is_cpu)


def count_expanded_bytes(layouts: list[Layout]) -> int:
    """Return the memory that the tensors take if a module copies them. It is no less than that of their buffer."""
    sizes = [math.prod(layout.expanded_shape) * DTYPES.get(layout.dtype, torch.uint8).itemsize for layout in layouts]
    return max(sum(sizes), count_buffer_bytes(layouts))


def count_buffer_bytes(layouts: list[Layout]) -> int:
    return sum(_align(layout.count_bytes()) for layout in layouts)


def pack_tensors(tensors: list[Tensor], layouts: list[Layout], buffer: Tensor) -> None:
    for tensor, view in zip(tensors, _iter_views(layouts, buffer), strict=True):
        view.copy_(undo_expansion(tensor.detach()))


def unpack_tensors(layouts: list[Layout], buffer: Tensor) -> list[Tensor]:
    """Return copies of the tensors in a buffer, without gradients."""
    tensors = []
    for layout, view in zip(layouts, _iter_views(layouts, buffer), strict=True):
        tensor = view.to("cpu" if layout.is_on_host else buffer.device, copy=True)
        tensors.append(tensor.expand(layout.expanded_shape).detach())
    return tensors


def _iter_views(layouts: list[Layout], buffer: Tensor) -> Iterator[Tensor]:
    start = 0
    for layout in layouts:
        size = layout.count_bytes()
        yield buffer[start : start + size].view(DTYPES[layout.dtype]).view(layout.shape).permute(layout.dims)
        start += _align(size)


def _align(size: int) -> int:
    return size + -size % ALIGNMENT_BYTES
