"""A model as one flat vector. Reading it copies nothing, and writing it is one copy."""

from __future__ import annotations

import hashlib
from typing import Literal, NamedTuple

import torch
from torch import Tensor, nn

from byzflow.aggregation.state import digest
from byzflow.errors import ModelError, NonFiniteRows, SpecError

Kind = Literal["parameter", "buffer", "integer"]
ORDER: tuple[Kind, ...] = ("parameter", "buffer", "integer")


class Array(NamedTuple):
    """One array of a model: a floating parameter, a floating buffer, or an integer or boolean buffer."""

    name: str
    kind: Kind
    shape: tuple[int, ...]
    dtype: torch.dtype

    @property
    def numel(self) -> int:
        """The number of its elements."""
        return torch.Size(self.shape).numel()


def arrays_of(module: nn.Module) -> tuple[Array, ...]:
    """Return all arrays of a model: parameters, floating buffers, and integer buffers, each in the model's order.

    A shared array appears once, under its first name. Raises ModelError for complex numbers, sparse arrays, integer
    parameters, and lazy parameters without a shape.
    """
    found = [_array(name, each, "parameter") for name, each in module.named_parameters()]
    found += [_array(name, each, "buffer") for name, each in module.named_buffers()]
    return tuple(sorted(found, key=lambda array: ORDER.index(array.kind)))


def _array(name: str, each: torch.Tensor, kind: Kind) -> Array:
    if nn.parameter.is_lazy(each):
        raise ModelError(f"{kind} {name} is lazy and has no shape yet: run the model on one batch first")
    if each.is_complex() or each.layout != torch.strided or (kind == "parameter" and not each.is_floating_point()):
        raise ModelError(f"{kind} {name} is {each.dtype} in {each.layout}: only dense real arrays are handled")
    floating = each.is_floating_point()
    return Array(name, kind if floating else "integer", tuple(each.shape), each.dtype)


Buffers = Literal["local", "mix"]


class ModelVector:
    """The parameters of a module as views of one contiguous vector of n numbers, in the module's own order.

        model = ModelVector(module)
        model.set(model.get() - 0.1 * gradient)

    It moves the storage of the parameters. The module, its optimisers and its state dict still work as before.

    Parameters
    ----------
    module : any module whose floating parameters have one dtype and device. Frozen parameters are part of the vector.
    buffers : "local" keeps floating buffers, such as BatchNorm's statistics, on this node. "mix" appends them to the
        vector, so that nodes share them.

    Raises
    ------
    ModelError : no parameter, or parameters (and mixed buffers) of several dtypes or devices.
    SpecError : an unknown value of `buffers`.
    """

    def __init__(self, module: nn.Module, *, buffers: Buffers = "local") -> None:
        if buffers not in ("local", "mix"):
            raise SpecError(f"buffers must be 'local' or 'mix', got {buffers!r}")
        if not isinstance(module, nn.Module):
            kind = f"the class {module.__name__}: make one of it" if isinstance(module, type) else type(module).__name__
            raise ModelError(f"a model must be an nn.Module, got {kind}")
        self.module, self.buffers = module, buffers
        self.schema = arrays_of(module)
        self._shared = ORDER[:2] if buffers == "mix" else ORDER[:1]
        arrays = dict(module.named_parameters()) | dict(module.named_buffers())
        mixed = [array for array in self.schema if array.kind in self._shared]
        if not any(array.numel for array in self.schema if array.kind == "parameter"):
            raise ModelError(f"{type(module).__name__} has no parameters: there is nothing to learn")
        for what, found in (
            ("dtypes", {array.dtype for array in mixed}),
            ("devices", {arrays[array.name].device for array in mixed}),
        ):
            if len(found) > 1:
                names = ", ".join(sorted(map(str, found)))
                raise ModelError(f"one vector needs one of {what}, the model has {names}: convert it with module.to()")
        self._flat = torch.cat([arrays[array.name].detach().flatten() for array in mixed])
        self._places: list[_Place] = []
        for array, part in zip(mixed, self._flat.split_with_sizes([array.numel for array in mixed]), strict=True):
            arrays[array.name].data = part.view(array.shape)
            owner, _, key = array.name.rpartition(".")
            self._places.append(_Place(array.name, module.get_submodule(owner), key, part.data_ptr()))
        learns = [torch.full((array.numel,), arrays[array.name].requires_grad) for array in mixed]
        self.trainable = torch.cat(learns).to(self._flat.device)
        """(n,) bool: the coordinates that training may change. Frozen parameters and buffers are False."""

    def __len__(self) -> int:
        """Return n, the number of elements in the vector."""
        return self._flat.numel()

    def get(self) -> Tensor:
        """Return the model (n,) itself, not a copy. The next step changes it, so clone it to keep it."""
        self._check()
        return self._flat

    def set(self, vector: Tensor, *, finite: bool = False) -> None:
        """Replace the model by these n numbers, converted to its dtype and device.

        Raises ModelError for another shape or for integers, and with `finite` NonFiniteRows for NaN or Inf.
        """
        self._check()
        if vector.shape != self._flat.shape or not vector.is_floating_point():
            raise ModelError(
                f"this model needs a vector of {len(self)} floating numbers, got {vector.dtype} of shape "
                f"{tuple(vector.shape)}"
            )
        values = vector.detach().to(self._flat)  # converted first, because a float64 number can become Inf in float32
        if finite:
            check_finite(values)
        self._flat.copy_(values)

    def digest(self, *, whole: bool = False) -> str:
        """Return the SHA-256 of the name, dtype, shape and bytes of every array that nodes share.

        Buffers count only if they are part of the vector, because local ones may differ. With `whole` all arrays count.
        """
        self._check()
        arrays = dict(self.module.named_parameters()) | dict(self.module.named_buffers())
        return digest({each.name: arrays[each.name] for each in self.schema if whole or each.kind in self._shared})

    def schema_hash(self) -> str:
        """Return the SHA-256 of names, kinds, shapes and dtypes. Two nodes compare it before they exchange vectors."""
        return hashlib.sha256(repr(self.schema).encode()).hexdigest()

    def local_buffers(self) -> dict[str, Tensor]:
        """Return copies, by name, of the buffers outside the vector, which a checkpoint also needs."""
        mixed = {place.name for place in self._places}
        return {name: each.detach().clone() for name, each in self.module.named_buffers() if name not in mixed}

    def _check(self) -> None:
        """Check that the module's arrays are still in the vector. `module.to()` or an assignment replaces them."""
        for place in self._places:
            now = place.owner._parameters.get(place.key, place.owner._buffers.get(place.key))
            if now is None or now.data_ptr() != place.address or now.dtype != self._flat.dtype:
                raise ModelError(
                    f"{place.name} is no longer part of the model's vector: change dtype or device, or replace "
                    "arrays, before the ModelVector is made"
                )


def is_finite(values: Tensor) -> bool:
    """Return whether all numbers are finite."""
    return bool(values.sum().isfinite()) or bool(values.isfinite().all())


def check_finite(values: Tensor) -> None:
    """Raise NonFiniteRows if a number of the vector is NaN or Inf."""
    if not is_finite(values):
        raise NonFiniteRows(f"{int((~values.isfinite()).sum())} of the vector's {len(values)} numbers are NaN or Inf")


class _Place(NamedTuple):
    """The module and name of one array of the vector, and the address that its memory should have."""

    name: str
    owner: nn.Module
    key: str
    address: int
