"""A model on its device, and batches of any kind moved to it."""

import copy
from collections.abc import Mapping, MutableMapping
from dataclasses import fields, is_dataclass
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from byzflow.common.devices import CPU, choose_device
from byzflow.errors import ModelError
from byzflow.layout import supports_float64


def move_module[Module: nn.Module](module: Module, device: str | torch.device | None) -> Module:
    """Move a module to the device of a name, and return it. With None it stays where it is.

    Raises SpecError as `choose_device`, and ModelError for float64 on a device without it.
    """
    if device is None or not isinstance(module, nn.Module):  # `ModelVector` reports the wrong type
        return module
    target = choose_device(device)
    arrays = chain(module.named_parameters(), module.named_buffers())
    wide = next((name for name, array in arrays if array.dtype == torch.float64), None)
    if wide is not None and not supports_float64(target):
        raise ModelError(f"{wide} is float64, which {target} lacks: call module.float(), or use the device cpu")
    return module.to(target)


def get_module_device(module: nn.Module) -> torch.device:
    """Return the device of a module's first array; the CPU if it has none."""
    return next((array.device for array in chain(module.parameters(), module.buffers())), CPU)


def move_batch(batch: Any, device: torch.device) -> Any:
    """Return a batch with all its tensors on a device. The batch is not modified, and is returned if nothing moves.

    Tensors may be inside mappings, lists, tuples and dataclasses. On a GPU, an object with a method `to`, such as a
    batch of graphs, moves itself. float64 becomes float32 on a device without it.
    """
    if isinstance(batch, Tensor):
        if batch.device == device:
            return batch
        return (batch.float() if batch.dtype == torch.float64 and not supports_float64(device) else batch).to(device)
    if callable(getattr(batch, "to", None)):  # before tuples: a PackedSequence keeps its sizes on the CPU
        return batch if device == CPU else copy.copy(batch).to(device)
    if isinstance(batch, Mapping):
        parts = dict(batch)
    elif isinstance(batch, list | tuple):
        parts = dict(enumerate(batch))
    elif is_dataclass(batch) and not isinstance(batch, type):
        parts = {field.name: getattr(batch, field.name, None) for field in fields(batch)}
    else:
        return batch
    moved = {key: move_batch(part, device) for key, part in parts.items()}
    return batch if all(moved[key] is part for key, part in parts.items()) else _replace_parts(batch, moved)


def _replace_parts(batch: Any, parts: dict[Any, Any]) -> Any:
    """Return a container of the same type with other parts. A mapping that cannot change becomes a dict."""
    if isinstance(batch, list | tuple):
        return type(batch)(*parts.values()) if hasattr(batch, "_fields") else type(batch)(parts.values())
    if isinstance(batch, Mapping) and not isinstance(batch, MutableMapping):
        return parts
    duplicate = copy.copy(batch)
    for key, part in parts.items():
        if isinstance(duplicate, MutableMapping):
            duplicate[key] = part
        else:
            object.__setattr__(duplicate, key, part)  # the dataclass may be frozen
    return duplicate
