"""The arrays of a user's module that can travel."""

import re
from typing import TypeGuard

import torch
from torch import Tensor, nn

from byzflow.common.torch_internals import list_unpersistent_buffers
from byzflow.errors import ModelError

WRAPPER_NAMES = re.compile(r"(?<![^.])(_?module|_orig_mod|_checkpoint_wrapped_module|_forward_module)\.")
"""The prefixes of DataParallel, Opacus, torch.compile, `checkpoint_wrapper` and Fabric."""


def strip_wrappers(name: object) -> str:
    return WRAPPER_NAMES.sub("", str(name))


def check_arrays(module: nn.Module) -> None:
    """Raise ModelError for complex numbers, sparse arrays, integer parameters, and lazy arrays without a shape."""
    for name, parameter in module.named_parameters():
        check_array("parameter", name, parameter)
    for name, buffer in module.named_buffers():
        check_array("buffer", name, buffer)


def check_array(kind: str, name: str, array: Tensor) -> None:
    if nn.parameter.is_lazy(array):
        raise ModelError(f"{kind} {name} is lazy and has no shape yet: run the model on one batch first")
    is_integer_parameter = kind == "parameter" and not array.is_floating_point()
    if array.is_complex() or array.layout != torch.strided or is_integer_parameter:
        raise ModelError(f"{kind} {name} is {array.dtype} in {array.layout}: only dense real arrays are handled")


def is_plain_tensor(array: object) -> TypeGuard[Tensor]:
    """Return whether an array is dense, and is not of a subclass with few operations, such as a quantizer's."""
    return isinstance(array, Tensor) and type(array.data) is Tensor and array.layout == torch.strided


def get_saved_buffers(module: nn.Module, prefix: str = "") -> dict[str, Tensor]:
    """Return the buffers that a model's file holds, under their names or others. They are no copies."""
    buffers = dict(module.named_buffers())
    state_dict = module.state_dict() if buffers else {}
    hidden = buffers.keys() - state_dict.keys()
    if hidden:
        names = set(map(strip_wrappers, state_dict))  # some wrappers hide their prefix there
        places = set(map(locate_array, state_dict.values())) - {None}
        unpersistent = set(map(id, list_unpersistent_buffers(module)))  # one may be a view of a parameter
        for name in hidden:
            buffer = buffers[name]
            is_renamed = id(buffer) not in unpersistent and locate_array(buffer) in places
            if strip_wrappers(name) not in names and not is_renamed:
                del buffers[name]
    return {prefix + name: x.data for name, x in buffers.items() if not nn.parameter.is_lazy(x) and x.numel()}


def locate_array(array: object) -> tuple[int, torch.Size] | None:
    """Return the address and shape, by which an array is known under any name; None if it has no memory."""
    if not isinstance(array, Tensor) or nn.parameter.is_lazy(array):
        return None
    if not is_plain_tensor(array) or not array.data_ptr():
        return None
    return array.data_ptr(), array.shape
