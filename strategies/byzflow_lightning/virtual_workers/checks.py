"""Checks that reject unsupported settings of virtual workers before training starts."""

from collections.abc import Mapping, Sized
from typing import Any

import torch
from torch import Tensor

from byzflow.aggregation.participation import resolve_aggregator
from byzflow.errors import RowsError, SpecError
from byzflow.operators import Operator
from byzflow.registry.spec import parse_aggregator
from byzflow_lightning.virtual_workers.step_loss import StepLoss

SUPPORTED = ("SingleDeviceStrategy", "DDPStrategy")  # each process holds the whole model
SHARDED = ("FSDPStrategy", "ModelParallelStrategy", "DeepSpeedStrategy", "XLAStrategy", "SingleDeviceXLAStrategy")


def check_training(trainer: Any, module: Any) -> None:
    if not module.automatic_optimization:
        raise SpecError("VirtualWorkers needs automatic optimization, got a module with manual optimization")
    for optimizer in trainer.optimizers:
        if "LBFGS" in [base.__name__ for base in type(optimizer).__mro__]:
            raise SpecError("VirtualWorkers gives one gradient a step and LBFGS asks for several: use SGD or Adam")
    names = [base.__name__ for base in type(trainer.strategy).__mro__]
    if not set(names) & set(SUPPORTED) or set(names) & set(SHARDED):
        raise SpecError(f"VirtualWorkers does not work with {names[0]}: use one device, or Trainer(strategy='ddp')")


def check_batch_size(loader: Any, n: int) -> None:
    size, sampler = getattr(loader, "batch_size", None), getattr(loader, "sampler", None)
    if size is None or not isinstance(sampler, Sized):
        return
    if size < n:
        raise SpecError(f"a batch of {size} samples cannot be shared by n={n} workers: set batch_size >= n")


def check_on_model(aggregator: Operator, n: int, parameters: Mapping[str, Tensor], step_loss: StepLoss | None) -> None:
    """Raise SpecError if the aggregator fails on n gradients of zero, because all steps would then be skipped."""
    zero = {name: torch.zeros_like(parameter, dtype=torch.float32) for name, parameter in parameters.items()}
    extras: dict[str, Any] = {} if step_loss is None else {"server_loss": step_loss}
    try:
        aggregator(n * [zero], **extras)
    except RowsError as error:
        raise SpecError(f"{aggregator} does not run on this module: {error}") from None


def resolve_worker_aggregator(aggregator: str | Operator, n: int, f: int) -> Operator:
    """Return the aggregator, checked for n workers. For comparison it may withstand fewer than f, as the mean does."""
    operator = resolve_aggregator(parse_aggregator(aggregator, f))
    operator.check(n)
    return operator
