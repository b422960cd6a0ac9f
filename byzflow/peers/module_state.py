"""The part of a user's module that gossip peers exchange, as flat copies on the CPU."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from byzflow.common.module_arrays import check_arrays, get_saved_buffers
from byzflow.errors import ModelError

HASH_DIGITS = 8  # a hash only has to reveal a mistake


class State(NamedTuple):
    """The trainable parameters, and the buffers of the state dict. The buffers are float64, which holds counters."""

    parameters: Tensor
    buffers: Tensor


class ModuleState:
    """Copies a module's state out and in. Its tensors keep their storage, device and dtype."""

    def __init__(self, module: nn.Module) -> None:
        check_arrays(module)
        self._module = module
        trained = {name: array for name, array in module.named_parameters() if array.requires_grad}
        if not trained:
            raise ModelError(f"{type(module).__name__} has no trainable parameters: unfreeze those that peers mix")
        self.layers = _list_shapes(trained)
        self._buffer_shapes = _list_shapes(get_saved_buffers(module))
        self._buffer_dtypes = [_widen_dtype(array.dtype) for array in get_saved_buffers(module).values()]
        self.buffer_names = list(self._buffer_shapes)
        has_doubles = any(array.dtype is torch.float64 for array in trained.values())
        self._dtype = torch.float64 if has_doubles else torch.float32

    def describe(self) -> dict[str, str]:
        """Return the facts in which all peers must agree."""
        frozen = hashlib.sha256()
        for name, array in self._module.named_parameters():
            if name not in self.layers:  # rounded, because a peer may hold them in bfloat16
                frozen.update(array.detach().cpu().bfloat16().contiguous().view(torch.int16).numpy().tobytes())
        count = sum(shape.numel() for shape in self.layers.values())
        shapes = [tuple(shape) for shape in (*self.layers.values(), *self._buffer_shapes.values())]
        return {
            "the model's architecture": f"{count} trainable, hash {compute_hash(shapes)}",
            "the precision": str(self._dtype),
            "the frozen parameters' hash": frozen.hexdigest()[:HASH_DIGITS],
        }

    @torch.no_grad()
    def read(self) -> State:
        parameters, buffers = self._list_arrays()
        return State(_flatten(parameters, self._dtype), _flatten(buffers, torch.float64))

    @torch.inference_mode()  # also writes to a buffer that validation has created
    def load(self, state: State) -> None:
        for arrays, vector in zip(self._list_arrays(), state, strict=True):
            for array, part in _pair_parts(arrays, vector):
                array.copy_(part.to(array.dtype))

    def name_arrays(self, state: State) -> dict[str, Tensor]:
        """Return a state as the part of a state dict that it holds. The parameters are views."""
        arrays = _split_vector(state.parameters, self.layers)
        buffers = _split_vector(state.buffers, self._buffer_shapes)
        for (name, buffer), dtype in zip(buffers.items(), self._buffer_dtypes, strict=True):
            arrays[name] = buffer.to(dtype)
        return arrays

    def join_arrays(self, arrays: Mapping[str, Tensor]) -> State:
        parameters = _flatten([arrays[name] for name in self.layers], self._dtype)
        return State(parameters, _flatten([arrays[name] for name in self._buffer_shapes], torch.float64))

    def _list_arrays(self) -> tuple[list[Tensor], list[Tensor]]:
        named = self._module.named_parameters()
        parameters: dict[str, Tensor] = {
            name: array for name, array in named if array.requires_grad or name in self.layers
        }
        buffers = get_saved_buffers(self._module)
        changed = _list_shapes(parameters | buffers).items() ^ (self.layers | self._buffer_shapes).items()
        if changed:
            raise ModelError(
                f"{min(changed)[0]} was unfrozen, added, removed or resized during gossip: change it before peers join"
            )
        return [parameters[name] for name in self.layers], [buffers[name] for name in self._buffer_shapes]


def compute_hash(value: Any) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:HASH_DIGITS]


def _list_shapes(arrays: Mapping[str, Tensor]) -> dict[str, torch.Size]:
    return {name: array.shape for name, array in arrays.items()}


def _widen_dtype(dtype: torch.dtype) -> torch.dtype:
    return torch.promote_types(dtype, torch.float32) if dtype.is_floating_point else dtype


def _split_vector(vector: Tensor, shapes: Mapping[str, torch.Size]) -> dict[str, Tensor]:
    parts = vector.split_with_sizes([shape.numel() for shape in shapes.values()])
    return {name: part.view(shape) for (name, shape), part in zip(shapes.items(), parts, strict=True)}


def _pair_parts(arrays: list[Tensor], vector: Tensor) -> Iterable[tuple[Tensor, Tensor]]:
    parts = vector.split_with_sizes([array.numel() for array in arrays])
    return [(array, part.view(array.shape)) for array, part in zip(arrays, parts, strict=True)]


def _flatten(arrays: list[Tensor], dtype: torch.dtype) -> Tensor:
    vector = torch.empty(sum(array.numel() for array in arrays), dtype=dtype, device="cpu")
    for array, part in _pair_parts(arrays, vector):
        part.copy_(array.cpu())
    return vector
