"""Checks that reject unsupported strategies, models and optimizers before training starts."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from byzflow.errors import SpecError
from byzflow_lightning.reducer.gradient_buffer import trained

SUPPORTED = {"DDPStrategy", "FSDPStrategy", "ModelParallelStrategy"}
OTHERS = {
    "DeepSpeedStrategy": "DeepSpeed reduces gradients itself",
    "XLAStrategy": "XLA reduces gradients itself",
    "XLAFSDPStrategy": "XLA reduces gradients itself",
}


def check_strategy(strategy: Any) -> None:
    """Raise SpecError unless the strategy is plain DistributedDataParallel or FSDP."""
    kinds = [kind.__name__ for kind in type(strategy).__mro__]
    for kind in kinds:
        if kind in OTHERS:
            raise SpecError(f"RobustDDP does not work with {kinds[0]}: {OTHERS[kind]}; use Trainer(strategy='ddp')")
    if not SUPPORTED.intersection(kinds):
        hint = "use Trainer(strategy='ddp', devices=...), or VirtualWorkers to simulate workers in one process"
        raise SpecError(f"RobustDDP does not work with {kinds[0]}: {hint}")
    if getattr(strategy, "_ddp_comm_hook", None) is not None:
        raise SpecError("RobustDDP takes the place of DDP's communication hook: leave ddp_comm_hook out")


def check_model(model: DistributedDataParallel) -> None:
    """Raise SpecError if gradients would bypass the aggregator, or are not dense real vectors."""
    if getattr(model, "mixed_precision", None) is not None:
        hint = "use precision='bf16-mixed' instead"
        raise SpecError(f"DDP's own mixed_precision reduces gradients past the aggregator: {hint}")
    if getattr(model, "_delay_all_reduce_params", None):
        raise SpecError("DDP's delay_all_reduce_named_params reduces gradients past the aggregator: leave it out")
    if getattr(model, "_use_python_reducer", False):
        hint = "leave torch._dynamo.config.optimize_ddp at its default"
        raise SpecError(f"DDP's python_reducer reduces gradients past the aggregator: {hint}")
    if getattr(model, "skip_all_reduce_unused_params", False):
        raise SpecError("DDP's skip_all_reduce_unused_params lets ranks skip messages: leave it out")
    if hasattr(model, "buffer_hook"):
        raise SpecError("the reducer agrees on the buffers itself: leave DDP's buffer hook out")
    for name, parameter in model.module.named_parameters():
        if hasattr(parameter, "device_mesh") or hasattr(parameter, "_st_info"):
            raise SpecError(f"{name} is split over ranks, as by tensor parallelism: use DDP alone, or FSDP alone")
        if hasattr(parameter, "_in_backward_optimizers"):
            raise SpecError(f"{name} has an optimizer within the backward pass: step after backward() instead")
        if parameter.requires_grad and name in model.parameters_to_ignore:
            raise SpecError(f"{name} is ignored by DDP: its replicas differ, so there is nothing to aggregate")
    check_layers(model.module)


def check_reduced(model: nn.Module, reduced: Iterable[torch.Tensor]) -> None:
    """Raise SpecError if a model trains a parameter that is not among those that DDP or FSDP reduces."""
    ids = set(map(id, reduced))
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and id(parameter) not in ids:
            hint = "wrap the whole model, or set requires_grad=False"
            raise SpecError(f"{name} is outside of DDP and FSDP, so each rank would train its own copy: {hint}")


def check_layers(model: nn.Module) -> None:
    """Raise SpecError for layers whose gradients cannot be aggregated, with DDP or FSDP."""
    for name, module in model.named_modules():
        if isinstance(module, nn.SyncBatchNorm):
            hint = "one rank's NaN or lie reaches all; leave sync_batchnorm off"
            raise SpecError(f"{name} is a SyncBatchNorm, which averages over the ranks inside the forward pass: {hint}")
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse:
            raise SpecError(f"{name} gives sparse gradients, which cannot be aggregated: set sparse=False")
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and not parameter.dtype.is_floating_point:
            raise SpecError(f"{name} is {parameter.dtype}: only real floating-point gradients can be aggregated")


def check_optimizers(optimizers: Iterable[torch.optim.Optimizer]) -> None:
    """Raise SpecError for optimizers that decide by one rank's loss or communicate themselves."""
    for optimizer in optimizers:
        kinds = [kind.__name__ for kind in type(optimizer).__mro__]
        if "LBFGS" in kinds:
            raise SpecError("LBFGS decides by each rank's own loss: replicas would part; use a first-order optimizer")
        if "ZeroRedundancyOptimizer" in kinds or "PostLocalSGDOptimizer" in kinds:
            raise SpecError(f"{kinds[0]} communicates itself: use the plain optimizer")


def overlaps(trainer: Any) -> bool:
    """Return whether gradients may be aggregated during the backward pass.

    This needs automatic optimization, one optimizer for all parameters, and no loss scale.
    """
    held = {id(p) for each in trainer.optimizers for p in trained(each)}
    return (
        trainer.lightning_module.automatic_optimization
        and len(trainer.optimizers) == 1
        and held == {id(p) for p in trainer.lightning_module.parameters() if p.requires_grad}
        and getattr(trainer.precision_plugin, "scaler", None) is None
    )
