"""The tensors and numpy arrays of a row as flat tensors in the same memory."""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from torch import Tensor, UntypedStorage

from byzflow.common.arrays.array_groups import join_group
from byzflow.errors import RowsError
from byzflow.layout import CPU, Layout, Leaf

FLOAT_DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)
_TORCH_DTYPES = {np.dtype("f2"): torch.float16, np.dtype("f4"): torch.float32, np.dtype("f8"): torch.float64}
_GET_FORM: dict[type, Callable[[Any], Any]] = {
    Tensor: attrgetter("shape", "dtype", "device", "layout"),
    np.ndarray: attrgetter("shape", "dtype"),
}
_IS_CONTIGUOUS_ARRAY = attrgetter("flags.c_contiguous")
_MAKE_ALIAS: dict[type, Callable[[Any], Any]] = {Tensor: attrgetter("data"), np.ndarray: np.ndarray.view}


def check_storage(tensors: Iterable[Tensor]) -> None:
    """Raise RowsError if a storage is too short for its tensor. No alias prevents that, and torch would read on."""
    for tensor in tensors:
        if not (tensor.is_cpu or tensor.is_cuda):  # other devices may have no storage
            continue
        count = tensor.numel() if tensor.is_contiguous() else 1 + np.subtract(tensor.shape, 1) @ tensor.stride()
        needed, size = (tensor.storage_offset() + count) * tensor.itemsize, tensor.untyped_storage().nbytes()
        if needed > size and count:
            raise RowsError(f"a row needs {needed} bytes, its storage was resized to {size}: clone the tensor before")


class FlatArrays(Sequence[Tensor]):
    """The contiguous arrays of one row, as flat tensors in the same memory.

    Each flat tensor is made when it is read, because it takes microseconds and about a kilobyte. The compiled kernels
    only need the addresses. The arrays are all tensors, or all numpy arrays in native byte order.
    """

    _is_borrowed = False
    _storages: Sequence[UntypedStorage] = ()
    _checked_sizes: list[int] | None = None  # of the storages

    def __init__(self, arrays: Sequence[Any], dtypes: Sequence[torch.dtype], borrow: bool = False) -> None:
        self._arrays, self.dtypes, self._is_borrowed = arrays, dtypes, borrow
        self._latest: tuple[int, Tensor] | None = None  # a large array is read in many pieces

    def __reduce__(self) -> tuple[Any, ...]:
        return FlatArrays, (self._arrays, self.dtypes)  # the cached views would be sent as further copies

    def __len__(self) -> int:
        return len(self._arrays)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return tuple(self[k] for k in range(len(self))[index])
        latest = self._latest
        if latest is None or latest[0] != index:
            array = self._arrays[index]
            flat = array.detach() if isinstance(array, Tensor) else view_as_tensor(array.reshape(-1))
            latest = self._latest = index, flat if flat.ndim == 1 else flat.reshape(-1)
        return latest[1]

    def join(self, indices: Sequence[int]) -> Tensor:
        """Return consecutive arrays as one flat tensor."""
        if not isinstance(self._arrays[0], Tensor):
            return view_as_tensor(join_group(self._arrays, indices).reshape(-1))
        self._check_tensors(self._arrays[indices[0] : indices[-1] + 1])
        joined: Tensor = join_group(self._arrays, indices)
        return joined.detach().reshape(-1)

    def _check_tensors(self, tensors: Sequence[Tensor]) -> None:
        if not self._is_borrowed or 0 in map(Tensor.data_ptr, tensors):  # a freed storage has the address 0
            check_storage(tensors)

    def list_addresses(self) -> list[int]:
        """Return the address of each array."""
        if self._arrays and isinstance(self._arrays[0], Tensor):
            addresses = [*map(Tensor.data_ptr, self._arrays)]
            if not self._is_borrowed or 0 in addresses:  # a freed storage has the address 0
                self.check_storages()
            return addresses
        return [array.ctypes.data for array in self._arrays]

    def check_storages(self) -> None:
        """Do `check_storage` for tensors, unless their storages have the sizes that passed it before."""
        self._storages = self._storages or [*map(Tensor.untyped_storage, self._arrays)]
        if (sizes := [*map(UntypedStorage.nbytes, self._storages)]) != self._checked_sizes:
            check_storage(self._arrays)
            self._checked_sizes = sizes


class VectorParts(FlatArrays):
    """The arrays of a row that is one contiguous vector. Array k is `vector[bounds[k] : bounds[k + 1]]`."""

    def __init__(self, vector: Tensor, bounds: Sequence[int]) -> None:
        super().__init__([vector], [vector.dtype] * (len(bounds) - 1))
        self._bounds = bounds

    def __reduce__(self) -> tuple[Any, ...]:
        return VectorParts, (self._arrays[0], self._bounds)

    def __len__(self) -> int:
        return len(self.dtypes)

    def __getitem__(self, index: Any) -> Any:
        indices = range(len(self))[index]
        return tuple(self[k] for k in indices) if isinstance(indices, range) else self.join([indices])

    def join(self, indices: Sequence[int]) -> Tensor:
        vector: Tensor = self._arrays[0]
        return vector[self._bounds[indices[0]] : self._bounds[indices[-1] + 1]]

    def list_addresses(self) -> list[int]:
        (first,) = super().list_addresses()
        size = self.dtypes[0].itemsize
        return [first + size * bound for bound in self._bounds[:-1]]


def join_leaves(source: Sequence[Tensor], indices: Sequence[int]) -> Tensor:
    """Return consecutive leaves of a row as one flat tensor. Raises RowsError if a storage is too short."""
    if isinstance(source, FlatArrays):
        return source.join(indices)
    leaves = [source[k] for k in indices]
    check_storage(leaves)
    joined: Tensor = join_group(leaves, range(len(leaves)))
    return joined


class _WritableView:
    """Read-only memory in the form that torch accepts, without a copy. byzflow never writes to a row."""

    __slots__ = ("base",)

    def __init__(self, base: np.ndarray[Any, Any]) -> None:
        self.base = base

    @property
    def __array_interface__(self) -> dict[str, Any]:
        interface = self.base.__array_interface__
        return interface | {"data": (interface["data"][0], False)}


def view_as_tensor(values: np.ndarray[Any, Any]) -> Tensor:
    """Return an array as a tensor, in the same memory if torch can read it."""
    if not values.dtype.isnative or any(stride < 0 for stride in values.strides):
        values = values.astype(values.dtype.newbyteorder("="))
    return torch.from_numpy(values if values.flags.writeable else np.asarray(_WritableView(values)))


def read_plain_rows(rows: Sequence[Any], borrow: bool = False) -> tuple[tuple[FlatArrays, ...], Layout] | None:
    """Return dicts or lists of contiguous arrays that agree in keys, order, shapes, dtypes and device; else None.

    Models have hundreds of arrays, so no check here loops over them in Python. `Rows.of` checks other rows one by one.
    The result holds aliases, which keep their shape and memory. `borrow` saves that time for rows that nobody keeps.
    """
    first, expected, arrays_of_rows = rows[0], None, []
    for row in rows:
        if not isinstance(row, dict | list | tuple) or type(row) is not type(first):
            return None
        names, arrays = (tuple(row), [*row.values()]) if isinstance(row, dict) else (None, [*row])
        kinds = {*map(type, arrays)}
        if len(kinds) != 1 or (get_form := _GET_FORM.get(*kinds)) is None:
            return None
        try:
            form = (names, *kinds, tuple(map(get_form, arrays)))
            is_contiguous = all(map(Tensor.is_contiguous if Tensor in kinds else _IS_CONTIGUOUS_ARRAY, arrays))
        except RuntimeError:  # of a sparse or nested tensor
            return None
        expected = expected or form
        if form != expected or not is_contiguous:
            return None
        arrays_of_rows.append(arrays if borrow else [*map(_MAKE_ALIAS[type(arrays[0])], arrays)])
    if expected is None or (layout := _make_plain_layout(*expected)) is None:
        return None
    dtypes = [leaf.dtype for leaf in layout.leaves]
    return tuple([FlatArrays(arrays, dtypes, borrow) for arrays in arrays_of_rows]), layout


@lru_cache(maxsize=16)
def _make_plain_layout(names: tuple[str, ...] | None, kind: type, forms: tuple[Any, ...]) -> Layout | None:
    """Return the layout of arrays with these results of `_GET_FORM`; None if `FlatArrays` cannot hold them."""
    leaves = []
    device = forms[0][2] if kind is Tensor else CPU
    for name, (shape, dtype, *flags) in zip(names or map(str, range(len(forms))), forms, strict=True):
        dtype = dtype if kind is Tensor else _TORCH_DTYPES.get(dtype)
        if type(name) is not str or dtype not in FLOAT_DTYPES or flags not in ([], [device, torch.strided]):
            return None
        leaves.append(Leaf(name, tuple(shape), dtype, math.prod(shape)))
    return Layout(tuple(leaves), device, kind is not Tensor, stacked=False, listed=names is None)
