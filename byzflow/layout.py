"""The form of one row: named arrays with shape and dtype. Results are brought back into this form."""

from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property, wraps
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.overrides import has_torch_function

CPU = torch.device("cpu")
# For smaller blocks, torch's own allocation is as fast.
MIN_BLOCK_BYTES = 1 << 12
HUGE_PAGE_BYTES = 1 << 21
NPY_HEADER_BYTES = 256  # added to a result, so that its memory can later hold a .npy file of it
_program_device = ContextVar[torch.device | None]("_program_device", default=None)

Flat = list[Tensor]
"""One result during the computation: a flat tensor for each leaf."""


def supports_float64(device: torch.device | str) -> bool:
    """Return whether tensors on this device can be float64. Those on Apple's GPUs cannot."""
    try:
        torch.empty(1, dtype=torch.float64, device=device)  # no kernel starts, and the host does not wait
    except TypeError:
        return False
    return True


def send_to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Return a tensor of the CPU on a device. The host does not wait for the copy, so nobody may change the tensor."""
    if device.type == "cuda" and tensor.device == CPU:
        tensor = tensor.pin_memory()  # for other memory, the driver may wait
    return tensor.to(device, non_blocking=device.type not in ("cpu", "mps"))  # MPS may read memory that was freed


def call_with_default_device[**P, R](
    device: torch.device, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
) -> R:
    """Call a function with this default device, if the program may have set one. Otherwise nothing is changed."""
    if not has_torch_function((None,)):  # a default device is a mode of torch functions, and slows each of them
        return function(*args, **kwargs)
    with device:
        return function(*args, **kwargs)


def create_on_cpu[**P, R](function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function whose new tensors are on the CPU unless they name a device, whatever the default device is.

    Weights, indices and random numbers live on the CPU, in byzflow and in its plugins.
    """

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        if not has_torch_function((None,)):
            return function(*args, **kwargs)
        token = _program_device.set(_program_device.get() or torch.empty(0).device)
        try:
            with CPU:
                return function(*args, **kwargs)
        finally:
            _program_device.reset(token)

    return call


def call_on_rows[**P, R](device: torch.device, method: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
    """Call a plugin's method that works on rows. If their device is the program's default, it is the method's too."""
    default = _program_device.get()
    if default is None or default.type != device.type:
        return method(*args, **kwargs)
    return call_with_default_device(device, method, *args, **kwargs)


class Span(NamedTuple):
    """Coordinates `start` to `stop` of leaf number `leaf`."""

    leaf: int
    start: int
    stop: int


@dataclass(frozen=True)
class Leaf:
    """One array of a row, with its name."""

    name: str | None
    shape: tuple[int, ...]
    dtype: torch.dtype
    numel: int


@dataclass(frozen=True)
class Layout:
    """The arrays of one row, their device, and the kind in which the caller gave the rows."""

    leaves: tuple[Leaf, ...]
    device: torch.device
    arrays: bool = False  # rows came as numpy arrays
    stacked: bool = True  # rows came as one (n, ...) tensor or array
    listed: bool = False  # each row came as a list of arrays
    total: Callable[[Tensor], Tensor] | None = field(default=None, compare=False)
    """For a shard of longer rows: turns a sum over this shard's coordinates into the sum over all shards."""

    @cached_property
    def d(self) -> int:
        """The number of coordinates in one row."""
        return sum(leaf.numel for leaf in self.leaves)

    @cached_property
    def dtype(self) -> torch.dtype:
        """The dtype of tiles: float64 if any leaf has it, else float32."""
        return torch.float64 if any(leaf.dtype == torch.float64 for leaf in self.leaves) else torch.float32

    def spans(self, width: int) -> Iterator[Span]:
        """Yield spans of at most `width` coordinates that cover the whole row. No span crosses two leaves."""
        for k, leaf in enumerate(self.leaves):
            cuts = [*range(0, leaf.numel, width), leaf.numel]
            yield from (Span(k, a, b) for a, b in pairwise(cuts) if a < b)

    def places(self, coordinates: Tensor) -> Iterator[tuple[int, Tensor, Tensor]]:
        """Yield the leaves that hold some of these coordinates, which are numbered through all leaves.

        Each comes with the index of its coordinates in `coordinates`, and their positions in the leaf.
        """
        ends = np.cumsum([leaf.numel for leaf in self.leaves], dtype=np.int64)
        flat = coordinates.cpu().numpy()
        leaf = ends.searchsorted(flat, "right")
        for k in sorted(set(leaf.tolist())):
            indices = np.flatnonzero(leaf == k)
            both = np.stack([indices, flat[indices] - (ends[k] - self.leaves[k].numel)], dtype=np.int64)
            on_device = send_to_device(torch.from_numpy(both), self.device)
            yield k, on_device[0], on_device[1]

    def only(self, span: Span) -> Layout:
        """Return the layout of these coordinates alone, as a vector without a name."""
        size = span.stop - span.start
        leaf = Leaf(None, (size,), self.leaves[span.leaf].dtype, size)
        return Layout((leaf,), self.device, stacked=False, total=self.total)

    def everywhere(self, *sums: Tensor) -> list[Tensor]:
        """Return sums over all shards from sums over this one. A bool is True if it is True on any shard."""
        if self.total is None:
            return [*sums]
        flat = self.total(torch.cat([local.double().flatten() for local in sums]))  # one message for all sums
        flat_parts = flat.split_with_sizes([local.numel() for local in sums])
        parts = [part > 0 if local.dtype == torch.bool else part for local, part in zip(sums, flat_parts, strict=True)]
        return [part.view(local.shape) for local, part in zip(sums, parts, strict=True)]

    def empty(self, count: int) -> list[Flat]:
        """Return uninitialised memory for `count` results."""
        if count == 1 and not self.arrays:  # a model has hundreds of leaves, and a block takes five times as long
            return [[_allocate_vector(leaf, self.device) for leaf in self.leaves]]
        blocks = [_allocate_leaf(count, leaf, self.device) for leaf in self.leaves]
        return [[block[i] for block in blocks] for i in range(count)]

    def restore(self, answer: Flat) -> Any:
        """Return one result in the kind of one row."""
        shaped: list[Any] = [
            flat if len(leaf.shape) == 1 else flat.view(leaf.shape)
            for flat, leaf in zip(answer, self.leaves, strict=True)
        ]
        if self.arrays:
            shaped = [tensor.numpy() for tensor in shaped]
        if self.listed:
            return shaped
        if self.leaves[0].name is None:
            return shaped[0]
        return {leaf.name: value for leaf, value in zip(self.leaves, shaped, strict=True)}

    def restore_all(self, answers: Sequence[Flat]) -> Any:
        """Return several results in the kind of the rows: an (m, ...) tensor or array, or a list of m rows."""
        if not self.stacked:
            return [self.restore(answer) for answer in answers]
        leaf = self.leaves[0]
        stacked = _view_as_stacked([answer[0] for answer in answers]) if answers else None
        if stacked is not None:
            out = stacked.view(len(answers), *leaf.shape)
        else:
            out = torch.empty((len(answers), *leaf.shape), dtype=leaf.dtype, device=self.device)
            for row, answer in zip(out, answers, strict=True):
                row.copy_(answer[0].view(leaf.shape))
        return out.numpy() if self.arrays else out


def _view_as_stacked(rows: Sequence[Tensor]) -> Tensor | None:
    """Return flat tensors that are adjacent in one block as one (m, numel) tensor, without a copy; else None."""
    first = rows[0]
    step, begin = first.numel(), first.storage_offset()
    storage = first.untyped_storage().data_ptr()
    for i, row in enumerate(rows):
        if row.untyped_storage().data_ptr() != storage or row.storage_offset() != begin + i * step:
            return None
    return first.as_strided((len(rows), step), (max(1, step), 1))


def _allocate_vector(leaf: Leaf, device: torch.device) -> Tensor:
    if leaf.numel * leaf.dtype.itemsize < HUGE_PAGE_BYTES:
        return torch.empty(leaf.numel, dtype=leaf.dtype, device=device)
    return _allocate_leaf(1, leaf, device)[0]


def _allocate_leaf(count: int, leaf: Leaf, device: torch.device) -> Tensor | list[Tensor]:
    """Return `count` uninitialised flat tensors, in one block if they are large: on huge pages, which are faster."""
    size = count * leaf.numel * leaf.dtype.itemsize
    if size < MIN_BLOCK_BYTES:
        return [torch.empty(leaf.numel, dtype=leaf.dtype, device=device) for _ in range(count)]
    if device != CPU:
        return torch.empty(count, leaf.numel, dtype=leaf.dtype, device=device)
    # numpy asks for huge pages from 4 MiB on, torch does not; they must be whole and aligned
    is_huge = size >= HUGE_PAGE_BYTES
    memory = np.empty(size + HUGE_PAGE_BYTES if is_huge else size + NPY_HEADER_BYTES, dtype=np.uint8)
    block = memory[-memory.ctypes.data % HUGE_PAGE_BYTES if is_huge else 0 :][:size]
    return torch.from_numpy(block).view(leaf.dtype).view(count, leaf.numel)
