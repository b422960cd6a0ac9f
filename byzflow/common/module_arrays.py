"""The arrays of a user's module that can travel."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from byzflow.errors import ModelError


def check_arrays(module: nn.Module) -> None:
    """Raise ModelError for complex numbers, sparse arrays, integer parameters, and lazy arrays without a shape."""
    for name, parameter in module.named_parameters():
        _check_array("parameter", name, parameter)
    for name, buffer in module.named_buffers():
        _check_array("buffer", name, buffer)


def _check_array(kind: str, name: str, array: Tensor) -> None:
    if nn.parameter.is_lazy(array):
        raise ModelError(f"{kind} {name} is lazy and has no shape yet: run the model on one batch first")
    is_integer_parameter = kind == "parameter" and not array.is_floating_point()
    if array.is_complex() or array.layout != torch.strided or is_integer_parameter:
        raise ModelError(f"{kind} {name} is {array.dtype} in {array.layout}: only dense real arrays are handled")


def get_saved_buffers(module: nn.Module, prefix: str = "") -> dict[str, Tensor]:
    """Return the buffers that a model's file holds. They are no copies."""
    saved = module.state_dict().keys()
    return {prefix + name: buffer.data for name, buffer in module.named_buffers() if name in saved and buffer.numel()}
