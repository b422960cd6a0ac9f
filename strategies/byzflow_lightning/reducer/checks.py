"""Checks that reject unsupported strategies, models and optimizers before training starts."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from byzflow.errors import SpecError
from byzflow_lightning.reducer.gradient_buffer import list_trainable_parameters

SUPPORTED_STRATEGIES = {"DDPStrategy", "FSDPStrategy", "ModelParallelStrategy"}
UNSUPPORTED_REASONS = {
    "DeepSpeedStrategy": "DeepSpeed reduces gradients itself",
    "XLAStrategy": "XLA reduces gradients itself",
    "XLAFSDPStrategy": "XLA reduces gradients itself",
}


def check_positive_int(name: str, value: Any) -> None:
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise SpecError(f"{name} must be an int >= 1, got {value!r}")


def check_strategy(strategy: Any) -> None:
    """Raise SpecError unless the strategy is plain DistributedDataParallel or FSDP."""
    class_names = [name.__name__ for name in type(strategy).__mro__]
    for name in class_names:
        if name in UNSUPPORTED_REASONS:
            reason = UNSUPPORTED_REASONS[name]
            raise SpecError(f"RobustDDP does not work with {class_names[0]}: {reason}; use Trainer(strategy='ddp')")
    if not SUPPORTED_STRATEGIES.intersection(class_names):
        hint = "use Trainer(strategy='ddp', devices=...), or VirtualWorkers to simulate workers in one process"
        raise SpecError(f"RobustDDP does not work with {class_names[0]}: {hint}")
    if getattr(strategy, "_ddp_comm_hook", None) is not None:
        raise SpecError("RobustDDP replaces DDP's communication hook: remove ddp_comm_hook")


def check_model(model: DistributedDataParallel) -> None:
    """Raise SpecError if gradients would bypass the aggregator, or are not dense real vectors."""
    if getattr(model, "mixed_precision", None) is not None:
        raise SpecError("DDP's own mixed_precision bypasses the aggregator: use precision='bf16-mixed' instead")
    if getattr(model, "_delay_all_reduce_params", None):
        raise SpecError("DDP's delay_all_reduce_named_params bypasses the aggregator: remove it")
    if getattr(model, "_use_python_reducer", False):
        raise SpecError("DDP's python_reducer bypasses the aggregator: use the default of _dynamo.config.optimize_ddp")
    if getattr(model, "skip_all_reduce_unused_params", False):
        raise SpecError("DDP's skip_all_reduce_unused_params lets ranks skip messages: remove it")
    if hasattr(model, "buffer_hook"):
        raise SpecError("the reducer agrees on the buffers itself: remove DDP's buffer hook")
    for name, parameter in model.module.named_parameters():
        if hasattr(parameter, "device_mesh") or hasattr(parameter, "_st_info"):
            raise SpecError(f"{name} is split over ranks, as by tensor parallelism: use DDP alone, or FSDP alone")
        if hasattr(parameter, "_in_backward_optimizers"):
            raise SpecError(f"{name} has an optimizer within the backward pass: step after backward() instead")
        if parameter.requires_grad and name in model.parameters_to_ignore:
            raise SpecError(f"{name} is ignored by DDP: its replicas differ, so there is nothing to aggregate")
    check_layers(model.module)


def check_all_parameters_reduced(model: nn.Module, reduced: Iterable[torch.Tensor]) -> None:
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
            hint = "one rank's NaN or false value reaches all; set sync_batchnorm=False"
            raise SpecError(f"{name} is a SyncBatchNorm, which averages over the ranks inside the forward pass: {hint}")
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse:
            raise SpecError(f"{name} gives sparse gradients, which cannot be aggregated: set sparse=False")
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and not parameter.dtype.is_floating_point:
            raise SpecError(f"{name} is {parameter.dtype}: only real floating-point gradients can be aggregated")


def check_optimizers(optimizers: Iterable[torch.optim.Optimizer]) -> None:
    """Raise SpecError for optimizers that decide by one rank's loss or communicate themselves."""
    for optimizer in optimizers:
        class_names = [name.__name__ for name in type(optimizer).__mro__]
        if "LBFGS" in class_names:
            raise SpecError("LBFGS decides by each rank's own loss, so replicas diverge: use a first-order optimizer")
        if "ZeroRedundancyOptimizer" in class_names or "PostLocalSGDOptimizer" in class_names:
            raise SpecError(f"{class_names[0]} communicates itself: use the plain optimizer")


def can_overlap(trainer: Any) -> bool:
    """Return whether gradients may be aggregated during the backward pass.

    This needs automatic optimization, one optimizer for all parameters, and no loss scale.
    """
    optimized_ids = {id(p) for optimizer in trainer.optimizers for p in list_trainable_parameters(optimizer)}
    return (
        trainer.lightning_module.automatic_optimization
        and len(trainer.optimizers) == 1
        and optimized_ids == {id(p) for p in trainer.lightning_module.parameters() if p.requires_grad}
        and getattr(trainer.precision_plugin, "scaler", None) is None
    )
