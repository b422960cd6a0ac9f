"""A copy of a nested state, which the training thread renews after each step, and which another thread can read."""

import time
from collections.abc import Callable
from contextlib import nullcontext
from copy import copy, deepcopy
from dataclasses import dataclass
from os import PathLike
from typing import Any

import torch
from torch import Tensor

from byzflow.common.torch_internals import copy_tensors
from byzflow_lightning.batches import iter_leaves

Place = tuple[Any, ...]  # the keys and indices that lead to a value
CONSTANT_TYPES = (str, bytes, int, float, type(None), PathLike)
MAX_SHARE_OF_FREE_MEMORY = 0.5  # a later batch may be larger than the first
MAX_GROWTH = 1.1  # of a state that keeps its place: one that grows in each step must not move each time
# A reader waits so long for a renewal that is under way.
READ_ATTEMPTS = 50
READ_PAUSE_S = 0.1


@dataclass
class Shared:
    """Marks a part of a state that never changes, and so needs no copy."""

    value: Any


@dataclass
class _Version:
    """A state, with the events before and after the device copies its tensors. The CPU has no events."""

    state: Any
    start: Any
    end: Any = None
    is_issued: bool = False


class StateCopy:
    """Each version overwrites the tensors of the last one, in the order of the device's stream.

    The host may be steps ahead of a GPU that waits for ever. The tensors then belong to the last version that the GPU
    has reached, so the versions keep their other values until it has passed them.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module = None if device.type == "cpu" else torch.get_device_module(device)
        self._is_on_device = self._module is None  # on a GPU, not until a step has shown how much memory it needs
        self._placed_bytes = 0  # the size of the state for which that was decided
        self._targets: dict[Place, Tensor] = {}
        self._versions: tuple[_Version, ...] = ()

    def renew(self, state: Any, has_trained: bool) -> None:
        """Copy a state. The host does not wait for the device."""
        self._versions = self._list_current_versions()
        if has_trained:
            self._place_copy(state)
        targets: dict[Place, Tensor] = {}
        sources: list[Tensor] = []

        def assign_target(place: Place, tensor: Tensor) -> Tensor:
            if tensor.device != self._device:
                return tensor.detach().clone()
            targets[place] = self._find_target(place, tensor)
            sources.append(tensor)
            return targets[place]

        version = _Version(_copy_nested(state, assign_target), self._record_event())
        self._versions = (*self._list_current_versions(), version)
        with torch.no_grad():
            if sources and self._is_on_device:
                copy_tensors(list(targets.values()), sources)
            else:
                for target, source in zip(targets.values(), sources, strict=True):
                    target.copy_(source, non_blocking=True)
        version.end = self._record_event()
        version.is_issued = True
        self._targets = targets

    def read(self, select: Callable[[Any], Any] = lambda state: state) -> Any:
        """Return a part of the last complete version on the CPU, or None."""
        for _ in range(READ_ATTEMPTS):
            if not (versions := self._list_current_versions()) or not _is_complete(versions[0].start):
                return None
            version = versions[0]
            if version.is_issued:
                if version.end is not None:
                    version.end.synchronize()  # only copies lie between the two events
                with self.use_own_stream():
                    part = _copy_nested(select(version.state), lambda _, tensor: tensor.to("cpu", copy=True))
                if self._list_current_versions()[0] is version:
                    return part
            time.sleep(READ_PAUSE_S)
        return None

    def use_own_stream(self) -> Any:
        """Return a context for work on the device. The training's stream may wait for a lost rank."""
        return nullcontext() if self._module is None else self._module.stream(self._module.Stream(self._device))

    def _list_current_versions(self) -> tuple[_Version, ...]:
        """Return the last version that the device has begun, and the later ones."""
        versions = self._versions
        while len(versions) > 1 and _is_complete(versions[1].start):
            versions = versions[1:]
        return versions

    def _record_event(self) -> Any:
        if self._module is None:
            return None
        event = self._module.Event()
        event.record(self._module.current_stream(self._device))
        return event

    def _place_copy(self, state: Any) -> None:
        """Choose the device if the memory that torch has not reserved for the step holds a copy, and else the host.

        A state may grow: an optimizer has no moments while a loss scale skips its steps, or a layer is frozen.
        """
        if self._module is None:
            return
        tensors = filter(torch.is_tensor, iter_leaves(state))
        size = sum(tensor.numel() * tensor.itemsize for tensor in tensors if not tensor.is_cpu)
        if size <= MAX_GROWTH * self._placed_bytes:
            return
        if self._is_on_device:  # a new copy may not fit beside the old one, so it waits on the host for a step
            self._is_on_device = False
            return
        self._placed_bytes = size
        free_bytes, _ = self._module.mem_get_info(self._device)
        self._is_on_device = size <= MAX_SHARE_OF_FREE_MEMORY * free_bytes

    def _find_target(self, place: Place, tensor: Tensor) -> Tensor:
        device = self._device if self._is_on_device else torch.device("cpu")
        target = self._targets.get(place)
        if target is not None and (target.shape, target.dtype, target.device) == (tensor.shape, tensor.dtype, device):
            return target
        target = torch.empty_like(tensor, device=device)
        return target if device == self._device else target.pin_memory()  # else a copy makes the host wait


def _is_complete(event: Any) -> bool:
    return event is None or bool(event.query())


def _copy_nested(state: Any, copy_tensor: Callable[[Place, Tensor], Any]) -> Any:
    """Return a deep copy whose dense tensors come from a function. Tied tensors stay tied."""
    copies: dict[Any, Any] = {}

    def visit(place: Place, value: Any) -> Any:
        if isinstance(value, Tensor):
            if type(value) not in (Tensor, torch.nn.Parameter) or value.layout != torch.strided or value.is_quantized:
                return value.detach().clone()
            key = (value.device, value.data_ptr(), value.dtype, value.shape, value.stride())
            if key not in copies:
                copies[key] = copy_tensor(place, value)
            return copies[key]
        if isinstance(value, CONSTANT_TYPES):
            return value
        if isinstance(value, dict):
            result = copy(value)  # a module's state dict has attributes
            for name, entry in value.items():
                result[name] = visit((*place, name), entry)
            return result
        if type(value) in (list, tuple):
            return type(value)([visit((*place, index), entry) for index, entry in enumerate(value)])
        return value if isinstance(value, Shared) or callable(value) else deepcopy(value)

    return visit((), state)
