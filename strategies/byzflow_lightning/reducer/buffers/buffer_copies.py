"""Copies of a model's buffers on the host, where the ranks agree on them."""

import torch
from torch import Tensor, nn

from byzflow_lightning.reducer.host.copies import JoinedCopy, view_as_bytes

Tensors = dict[str, Tensor]
MAX_SMALL_BYTES = 1 << 16  # a larger buffer, such as a mask, is compared on its device, and copied only if it changed


class BufferCopies:
    """Reads buffers with one wait for the device, and one more if a large buffer has changed.

    Buffers of the CPU are not copied.
    """

    def __init__(self) -> None:
        self._large: dict[str, tuple[Tensor, Tensor]] = {}  # the last known value, on the device and on the host
        self._started: tuple[Tensors, list[str], JoinedCopy] | None = None

    def start(self, buffers: Tensors) -> None:
        """Begin to copy the values that the next `read` returns."""
        small = {name: buffer for name, buffer in buffers.items() if not _is_large(buffer)}
        known = [name for name, buffer in buffers.items() if self._has_last_value(name, buffer)]
        changes = [(view_as_bytes(buffers[name]) != view_as_bytes(self._large[name][0])).any() for name in known]
        self._started = buffers, known, JoinedCopy([*changes, *small.values()])

    def read(self, buffers: Tensors) -> Tensors:
        """Return the values on the host. An unchanged large buffer gives the same tensor as before."""
        if self._started is None or [*map(id, self._started[0].values())] != [*map(id, buffers.values())]:
            self.start(buffers)
        assert self._started is not None
        (_, known, copy), self._started = self._started, None
        tensors = copy.read()
        small = [name for name, buffer in buffers.items() if not _is_large(buffer)]
        values = dict(zip(small, tensors[len(known) :], strict=True))
        values |= {name: self._large[name][1] for name, changed in zip(known, tensors, strict=False) if not changed}
        changed_names = [name for name in buffers if name not in values]
        for name, value in zip(changed_names, JoinedCopy([buffers[n] for n in changed_names]).read(), strict=True):
            self._large[name], values[name] = (buffers[name].detach().clone(), value), value
        return {name: values[name] for name in buffers}

    def write(self, name: str, buffer: Tensor, old: Tensor, new: Tensor) -> None:
        """Replace the value that was read, unseen by autograd, which may have saved the buffer for a backward pass."""
        if not is_bitwise_equal(old, new):
            with torch.inference_mode(buffer.is_inference()):
                buffer.data.copy_(new, non_blocking=True)
        if _is_large(buffer):
            self._large[name] = buffer.detach().clone(), new

    def _has_last_value(self, name: str, buffer: Tensor) -> bool:
        if name not in self._large:
            return False
        last = self._large[name][0]
        return (last.dtype, last.shape, last.device) == (buffer.dtype, buffer.shape, buffer.device)


def is_dense(value: Tensor) -> bool:
    plain = type(value) in (Tensor, nn.Parameter) and value.layout == torch.strided
    return plain and not (value.is_meta or value.is_quantized) and value.numel() > 0


def _is_large(buffer: Tensor) -> bool:
    return not buffer.is_cpu and buffer.nbytes > MAX_SMALL_BYTES


def is_bitwise_equal(value: Tensor, last: Tensor | None) -> bool:
    if last is None or (value.dtype, value.shape) != (last.dtype, last.shape):
        return False
    return value is last or torch.equal(view_as_bytes(value), view_as_bytes(last))
