"""Search for the parts of a model that FSDP has sharded, by either of its interfaces.

Importing FSDP takes two seconds. A model that it has wrapped exists only after that import, so nothing here does it.
"""

import sys
from typing import Any

import torch
from torch import nn

from byzflow.common.torch_internals import list_flattened_shapes
from byzflow.errors import SpecError


def find_fsdp_modules(model: nn.Module, class_name: str) -> list[Any]:
    classes = getattr(sys.modules.get("torch.distributed.fsdp"), class_name, ())
    return [module for module in model.modules() if isinstance(module, classes)]


def is_sharded(model: nn.Module) -> bool:
    return bool(find_fsdp_modules(model, "FSDPModule") or find_fsdp_modules(model, "FullyShardedDataParallel"))


def list_whole_shapes(model: nn.Module) -> list[tuple[str, torch.Size]]:
    """Return the name of each parameter, and the shape that it had before it was sharded."""
    if modules := find_fsdp_modules(model, "FullyShardedDataParallel"):
        return list_flattened_shapes(modules)
    return [(name, parameter.shape) for name, parameter in model.named_parameters()]


def get_compute_device(model: nn.Module) -> torch.device:
    """Return the device on which a model computes and communicates. With CPU offload, its parameters are elsewhere."""
    if modules := find_fsdp_modules(model, "FullyShardedDataParallel"):
        return torch.device(modules[0].compute_device)
    parameters = list(model.parameters())
    mesh: Any = next((getattr(p, "device_mesh", None) for p in parameters if hasattr(p, "device_mesh")), None)
    if mesh is None or mesh.device_type == parameters[0].device.type:
        return parameters[0].device
    return torch.device(mesh.device_type, torch.get_device_module(mesh.device_type).current_device())


def get_device_mesh(model: nn.Module) -> Any:
    """Return the mesh over which FSDP2 shards a model: one dimension of shards, after one of replicas if it is hybrid.

    Raises SpecError if any parameter is spread in another way, as by tensor parallelism.
    """
    modules = find_fsdp_modules(model, "FSDPModule")
    for module in modules:
        module.reshard()  # after a forward pass, parameters may be whole
    sharded_ids = {id(p) for module in modules for p in module.parameters()}
    meshes = {}
    for name, parameter in model.named_parameters():
        if not hasattr(parameter, "device_mesh"):
            continue
        kinds = [type(placement).__name__ for placement in parameter.placements]  # type: ignore[attr-defined]
        if kinds not in (["Shard"], ["Replicate", "Shard"]) or id(parameter) not in sharded_ids:
            reason = "tensor parallelism splits each layer, so that no two ranks have gradients to compare"
            raise SpecError(f"{reason}: shard {name} by FSDP alone")
        meshes[name] = parameter.device_mesh
    if not meshes:
        raise SpecError("FSDP has sharded no parameter: call fully_shard on modules that have some")
    (first, mesh), *others = meshes.items()
    for name, other in others:
        if other.mesh.tolist() != mesh.mesh.tolist():
            raise SpecError(f"{first} and {name} are sharded over different meshes: give one mesh to all fully_shard")
    return mesh
