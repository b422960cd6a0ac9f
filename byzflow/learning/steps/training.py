"""The loss of one batch, for a module with a loss function or for a LightningModule."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from byzflow.common import torch_internals
from byzflow.common.step_loss import extract_loss
from byzflow.common.type_hints import read_signature
from byzflow.errors import ModelError
from byzflow.learning.own_layers import OWN_LAYERS
from byzflow.learning.steps.placement import move_batch
from byzflow.learning.task import CLASSIFICATION, Task

Loss = Callable[[Tensor, Tensor], Tensor]
"""A function (scores, y) -> mean loss of a batch, a tensor with one number."""


def is_lightning(module: nn.Module) -> bool:
    """Return whether the module has its own training_step and configure_optimizers."""
    return all(callable(getattr(module, name, None)) for name in ("training_step", "configure_optimizers"))


def compute_batch_loss(
    module: nn.Module, loss: Loss | None, batch: Any, index: int, task: Task = CLASSIFICATION
) -> tuple[Tensor | None, dict[str, float]]:
    """Return the loss of one batch with its graph, and the metrics that the module logged.

    Without `loss`, a LightningModule computes it by its `training_step`. Otherwise a batch is (x, y), and the default
    loss is that of the task.
    """
    if is_lightning(module) and loss is None:
        step: Callable[..., Any] = module.training_step  # type: ignore[assignment]
        with _capture_logged_values(module) as logged:
            args = (batch, index)[: len(read_signature(step).parameters)]  # by position, as Lightning does
            return extract_loss(step(*args)), logged
    x, y = unpack_batch(batch)
    outputs = module(x)
    value = (loss or task.loss)(outputs, move_targets(y, outputs))
    if value.numel() != 1:
        raise ModelError(f"the loss of a batch must be one number, got {tuple(value.shape)}: return the mean")
    return value, {}


def move_targets(y: Tensor, outputs: Any) -> Tensor:
    """Return targets on the device of a model's outputs, which the model may have moved."""
    moved: Tensor = move_batch(y, outputs.device) if isinstance(outputs, Tensor) else y
    return moved


def unpack_batch(batch: Any) -> tuple[Tensor, Tensor]:
    """Return the x and y of a batch. Raises ModelError if it is not a pair of tensors."""
    match batch:
        case [Tensor() as x, Tensor() as y]:
            return x, y
    raise ModelError(f"a batch must be (x, y), got {type(batch).__name__}: a LightningModule accepts any batch")


def make_optimizer(module: nn.Module) -> torch.optim.Optimizer:
    """Return the single optimiser of a LightningModule. Raises ModelError for several optimisers or a schedule."""
    configured: Any = module.configure_optimizers()  # type: ignore[operator]
    match configured:
        case {"optimizer": optimizer, **rest} if not any(rest.values()):
            configured = optimizer
        case [optimizer] | [[optimizer], []]:
            configured = optimizer
    if not isinstance(configured, torch.optim.Optimizer):
        raise ModelError(
            f"{type(module).__name__}.configure_optimizers must return one optimizer and no schedule here, got "
            f"{type(configured).__name__}: return the optimizer alone"
        )
    return configured


def can_draw_random_numbers(module: nn.Module) -> bool:
    """Return whether a forward pass may draw random numbers. Hooks and modules of the user's own always may."""
    if any(map(torch_internals.has_hooks, module.modules())):
        return True
    return any(
        not type(layer).__module__.startswith("torch.nn.")
        or torch_internals.is_dropout(layer)
        or isinstance(layer, nn.RReLU | nn.FractionalMaxPool2d | nn.FractionalMaxPool3d)
        or bool(getattr(layer, "dropout", 0.0))
        for layer in module.modules()
        if type(layer) not in OWN_LAYERS.values()
    )


@contextmanager
def _capture_logged_values(module: nn.Module) -> Iterator[dict[str, float]]:
    """Collect the values that a LightningModule logs, which would fail without a Trainer."""
    logged: dict[str, float] = {}

    def log(name: str, value: Any, *args: Any, **kwargs: Any) -> None:
        if isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1):
            logged[name] = float(value.detach()) if isinstance(value, Tensor) else float(value)

    def log_dict(values: Mapping[str, Any], *args: Any, **kwargs: Any) -> None:
        for name, value in values.items():
            log(name, value)

    shadowed: dict[str, Any] = {name: vars(module)[name] for name in ("log", "log_dict") if name in vars(module)}
    vars(module).update(log=log, log_dict=log_dict)
    try:
        yield logged
    finally:
        del vars(module)["log"], vars(module)["log_dict"]
        vars(module).update(shadowed)
