"""Any object as bytes and buffers, by pickle. Only for processes of one owner, never for bytes from other machines."""

from __future__ import annotations

import io
import pickle
import sys
from collections.abc import Sequence
from importlib import import_module
from types import ModuleType
from typing import Any

import cloudpickle
import torch

from byzflow.common.devices import list_gpus
from byzflow.errors import ArgumentError, format_error
from byzflow.transport.link import Frame, Unreadable

MIN_OUT_OF_BAND_BYTES = 1 << 14  # smaller buffers stay in the pickle: a shared slot costs two more messages


# Pickles name these three functions, also on Ray's other machines, so their names stay.
def _parameter(*tensor: Any) -> torch.nn.Parameter:
    values = _tensor(*tensor)
    return torch.nn.Parameter(values.detach(), values.requires_grad)


def _tensor(buffer: Any, dtype: torch.dtype, shape: Sequence[int], requires_grad: bool) -> torch.Tensor:
    memory = memoryview(buffer)
    if memory.readonly:  # the values were inside the pickle
        memory = memoryview(bytearray(memory))
    flat = torch.frombuffer(memory, dtype=dtype) if memory.nbytes else torch.empty(0, dtype=dtype, device="cpu")
    return flat.reshape(tuple(shape)).requires_grad_(requires_grad)


def _on_device(values: torch.Tensor, device: torch.device, requires_grad: bool, is_parameter: bool) -> torch.Tensor:
    """Return a tensor on the GPU from which it came; on the CPU if this process does not have that GPU."""
    values = values.to(device) if device in list_gpus() else values
    return torch.nn.Parameter(values, requires_grad) if is_parameter else values.requires_grad_(requires_grad)


class _CodePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler for the functions and classes of a script or a notebook, with the modules that they use."""

    def reducer_override(self, value: Any) -> Any:
        # cloudpickle knows only plain modules. Those of torch.backends, for example, are of a subclass.
        is_special_module = issubclass(type(value), ModuleType) and type(value) is not ModuleType
        if is_special_module:
            name = value.__name__
            if sys.modules.get(name) is value:
                return import_module, (name,)
        return super().reducer_override(value)


class _Pickler(_CodePickler):
    """A pickler that also sends tensors as buffers."""

    def reducer_override(self, value: Any) -> Any:
        is_dense = type(value) in (torch.Tensor, torch.nn.Parameter) and value.layout == torch.strided
        if is_dense and not value.is_meta and not value.is_quantized and not value.is_complex():
            if value.device.type != "cpu":
                is_parameter = type(value) is torch.nn.Parameter
                return _on_device, (value.detach().cpu(), value.device, value.requires_grad, is_parameter)
            flat = value.detach().contiguous().reshape(-1).view(torch.uint8).numpy()
            rebuild: tuple[Any, ...] = (pickle.PickleBuffer(flat), value.dtype, tuple(value.shape), value.requires_grad)
            return _parameter if type(value) is torch.nn.Parameter else _tensor, rebuild
        return super().reducer_override(value)


def pickle_code(value: Any) -> bytes:
    """Return a pickle for a worker of an object that may be defined in a script or a notebook."""
    stream = io.BytesIO()
    _CodePickler(stream).dump(value)
    return stream.getvalue()


def pickle_whole(value: Any) -> bytes:
    """Return a pickle that holds all arrays of an object, so that they can travel as one buffer."""
    stream = io.BytesIO()
    _Pickler(stream, 5).dump(value)
    return stream.getvalue()


def pickle_frame(frame: Frame) -> tuple[bytes, list[memoryview]]:
    """Return the pickled frame and, apart from it, its large buffers. Raises TypeError for a value such as a socket."""
    buffers: list[memoryview] = []

    def is_in_band(buffer: pickle.PickleBuffer) -> bool:
        raw = buffer.raw()
        if raw.nbytes < MIN_OUT_OF_BAND_BYTES:
            return True
        buffers.append(raw)
        return False

    label = pickle.dumps((frame.kind, frame.number))
    stream = io.BytesIO()
    stream.write(bytes([len(label)]) + label)
    try:
        _Pickler(stream, protocol=5, buffer_callback=is_in_band).dump(frame.body)
    except (Exception, SystemExit) as error:  # an object's own __reduce__ may raise anything
        raise ArgumentError(f"this cannot be sent to another process: {format_error(error)}") from None
    return stream.getvalue(), buffers


def unpickle_frame(head: bytes | memoryview, buffers: Sequence[memoryview]) -> Frame:
    """Return the frame of `pickle_frame`. Its tensors and arrays use the memory of `buffers`, without a copy.

    A value that cannot be unpickled here becomes `Unreadable`, so that the waiting request gets an error.
    """
    begin = 1 + head[0]
    kind, number = pickle.loads(head[1:begin])
    try:
        return Frame(kind, number, pickle.loads(memoryview(head)[begin:], buffers=buffers))
    except (Exception, SystemExit) as error:  # unpickling runs the object's own code, and may import a script
        return Frame(kind, number, Unreadable(format_error(error)))
