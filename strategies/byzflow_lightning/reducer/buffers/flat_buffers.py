"""Running statistics or small buffers of one dtype as one vector, so that a step makes no call for each of them."""

import hashlib
from itertools import compress
from operator import attrgetter, is_
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common.torch_internals import copy_tensors, flatten_tensors
from byzflow.layout import send_to_device
from byzflow_lightning.reducer.buffers.buffer_copies import Tensors, is_bitwise_equal, is_dense
from byzflow_lightning.reducer.host.copies import HostCopy, view_as_bytes

_get_dtype_and_shape = attrgetter("dtype", "shape")
_get_class_layout_device = attrgetter("__class__", "layout", "device")


class FlatBuffers:
    """The last agreed values of some buffers, and this rank's present ones.

    Buffers that get medians have `unrounded` values, in float64, and are written at once. The others keep this rank's
    `own` values until `write_last_values`. Ranks with the same `key` hold the same buffers.
    """

    def __init__(self, last: Tensors, own: Tensors, unrounded: Tensors | None) -> None:
        self.names = list(last)
        self._forms = list(map(_get_dtype_and_shape, last.values()))
        self.dtype = self._forms[0][0]
        self._shapes = [value.shape for value in last.values()]
        self.key = hashlib.sha256(repr((self.names, self._forms, unrounded is None)).encode()).digest()[:8]
        self._are_vectors = all(len(shape) == 1 for shape in self._shapes)
        self.sizes = np.array([value.numel() for value in last.values()])
        self._starts = (self.sizes.cumsum() - self.sizes) * self.dtype.itemsize  # of each buffer, in bytes
        self.last = torch.cat([value.flatten() for value in last.values()])
        self.unrounded: Tensor | None = None
        self.own = self.last
        if unrounded is None:
            self.own = torch.cat([own[name].flatten() for name in last])
        else:
            self.unrounded = torch.cat([unrounded.get(name, last[name]).double().flatten() for name in last])
        self._buffers: list[Any] = []
        self._copy: HostCopy | None = None
        self.local = self.last
        self._staged: tuple[Tensor, list[Tensor]] | None = None  # a flat vector, and its views

    def start(self, buffers: dict[str, Any]) -> bool:
        """Begin to copy the buffers to the host. Return False if they no longer have the form of the last values."""
        self._copy = None
        if not self._take_buffers(buffers):
            return False
        with torch.no_grad():
            self._copy = HostCopy(torch.cat(self._buffers) if self._are_vectors else flatten_tensors(self._buffers))
        return True

    def _take_buffers(self, buffers: dict[str, Any]) -> bool:
        self._buffers = list(map(buffers.get, self.names))
        if len(set(map(type, self._buffers))) > 1 or not is_dense(self._buffers[0]):
            return False
        if len(set(map(_get_class_layout_device, self._buffers))) > 1:
            return False
        return list(map(_get_dtype_and_shape, self._buffers)) == self._forms

    def has_started(self, buffers: dict[str, Any]) -> bool:
        """Return whether a copy of these very tensors has begun, and is not read yet."""
        return self._copy is not None and all(map(is_, map(buffers.get, self.names), self._buffers))

    def read_changes(self) -> bytes:
        """End the copy. Return one bit for each buffer: whether it has changed on this rank."""
        assert self._copy is not None
        self.local = self._copy.read()
        self._copy = None
        return np.packbits(self._compare(self.local, self.own)).tobytes()

    def select_coordinates(self, changes: list[bytes]) -> NDArray[np.bool_] | slice | None:
        """Return the coordinates of all changed buffers, or None without a change.

        `changes` has the result of `read_changes` of each rank, and a change on any rank counts. The coordinates are a
        mask over the flat vector, or a slice if all buffers have changed.
        """
        is_changed = self._unpack_changes(changes).any(0)
        if is_changed.all():
            return slice(None)
        if is_changed.any():
            return is_changed.repeat(self.sizes)
        return None

    def count_changes(self, changes: list[bytes]) -> dict[str, int]:
        """Return the changed buffers, each with the number of these results of `read_changes` that have it."""
        counts = self._unpack_changes(changes).sum(0).tolist()
        return dict(compress(zip(self.names, counts, strict=True), counts))

    def _unpack_changes(self, changes: list[bytes]) -> NDArray[np.uint8]:
        width = -(-len(self.names) // 8)  # bytes for one bit of each buffer
        bits = np.frombuffer(b"".join([claim[:width].ljust(width, b"\0") for claim in changes]), np.uint8)
        return np.unpackbits(bits.reshape(-1, width), axis=1, count=len(self.names))

    def list_names(self, coordinates: Any) -> list[str]:
        """Return the buffers at a result of `select_coordinates`."""
        if isinstance(coordinates, slice):
            return self.names
        return list(compress(self.names, coordinates[self._starts // self.dtype.itemsize]))

    def is_finite(self) -> bool:
        """Return whether this rank's present values hold neither NaN nor Inf."""
        return not self.dtype.is_floating_point or bool(self.local.sum(dtype=torch.float32).isfinite())

    def read_bytes(self, coordinates: Any) -> Tensor:
        """Return this rank's present values at these coordinates, as bytes."""
        return torch.from_numpy(_view_as_items(self.local)[coordinates].view(np.uint8))

    def view_by_name(self, flat: Tensor) -> Tensors:
        parts = flat.split_with_sizes(self.sizes.tolist())
        views = parts if self._are_vectors else map(Tensor.view, parts, self._shapes)
        return dict(zip(self.names, views, strict=True))

    def keep_values(self, coordinates: Any, values: Tensor) -> None:
        """Replace the last values at these coordinates by the agreed ones, in place. Write statistics to the model."""
        if self.unrounded is not None:
            self.unrounded.numpy()[coordinates] = values.numpy()
        _view_as_items(self.last)[coordinates] = _view_as_items(values.to(self.dtype))
        if self.unrounded is None:
            _view_as_items(self.own)[:] = _view_as_items(self.local)
        else:
            self._overwrite(self.local)

    def has_unwritten_values(self) -> bool:
        return not is_bitwise_equal(self.own, self.last)

    def write_last_values(self, buffers: dict[str, Any]) -> None:
        """Replace the `own` values in the model, which must still hold them."""
        if self._take_buffers(buffers):
            self._overwrite(self.own)
            _view_as_items(self.own)[:] = _view_as_items(self.last)

    def _overwrite(self, present: Tensor) -> None:
        """Write each last value that differs from the present one to the model, unseen by autograd."""
        differs = self._compare(present, self.last).tolist()
        if any(differs):
            with torch.inference_mode():
                sources = list(compress(self._stage_last_values(self._buffers[0].device), differs))
                copy_tensors(list(map(attrgetter("data"), compress(self._buffers, differs))), sources)

    def _stage_last_values(self, device: torch.device) -> list[Tensor]:
        """Return the last value of each buffer on a device. The tensors are reused, since making them takes long."""
        values = send_to_device(self.last.clone(), device)
        if self._staged is None or self._staged[0].device != values.device:
            self._staged = values, list(self.view_by_name(values).values())
        self._staged[0].copy_(values)
        return self._staged[1]

    def _compare(self, first: Tensor, second: Tensor) -> NDArray[np.bool_]:
        """Return for each buffer whether two flat vectors differ in any of its bits."""
        differs = view_as_bytes(first).numpy() != view_as_bytes(second).numpy()
        by_buffer: NDArray[np.bool_] = np.logical_or.reduceat(differs, self._starts)
        return by_buffer


def _view_as_items(flat: Tensor) -> NDArray[Any]:
    """Return a numpy view with one item of raw bytes for each element, since numpy lacks dtypes such as bfloat16."""
    return view_as_bytes(flat).numpy().view(f"V{flat.itemsize}")
