"""The state of all ranks in one checkpoint. Lightning alone writes only that of rank 0."""

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor


def all_gather_state(value: Any, device: torch.device) -> list[Any]:
    """Return the values of all ranks, by rank. Every rank must call this.

    `value` holds tensors and numbers in mappings and lists, with the same structure on every rank. In a single process,
    the list has only its own value. The process group must be able to send from `device`.
    """
    if not (dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1):
        return [value]
    ranks = range(dist.get_world_size())
    if isinstance(value, Mapping):
        parts = {name: all_gather_state(child, device) for name, child in value.items()}
        return [{name: part[rank] for name, part in parts.items()} for rank in ranks]
    if isinstance(value, list):
        entries = [all_gather_state(child, device) for child in value]
        return [[entry[rank] for entry in entries] for rank in ranks]
    if isinstance(value, Tensor):
        local = value.to(device).contiguous()
        gathered = [torch.empty_like(local) for _ in ranks]
        dist.all_gather(gathered, local)
        return [tensor.to(value.device) for tensor in gathered]
    if isinstance(value, bool | int | float):
        return [type(value)(tensor.item()) for tensor in all_gather_state(torch.tensor(value), device)]
    return [value for _ in ranks]


def copy_to_device(value: Any, device: torch.device) -> Any:
    if isinstance(value, Mapping):
        return {name: copy_to_device(child, device) for name, child in value.items()}
    if isinstance(value, list):
        return [copy_to_device(child, device) for child in value]
    return value.to(device, copy=True) if isinstance(value, Tensor) else value
