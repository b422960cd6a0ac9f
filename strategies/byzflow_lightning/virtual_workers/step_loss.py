"""The loss on the server's samples after a step with a gradient, by which an aggregator compares gradients."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from byzflow.errors import SpecError
from byzflow_lightning.virtual_workers import worker_step

StepLoss = Callable[[Mapping[str, Tensor]], Any]


@contextmanager
def open_step_loss(
    module: nn.Module, optimizers: Sequence[Any], server_loss: Callable[[Any], Any]
) -> Iterator[StepLoss]:
    """Yield a function from a gradient, by parameter, to `server_loss` of the module after a step of plain SGD.

    The step has the optimizers' current learning rates. Their own steps would change their states. In the block the
    module is in evaluation mode, and logs nothing. Afterwards its weights, buffers and modes are as before.
    """
    parameters, rates = worker_step.get_trainable_parameters(module), _get_learning_rates(optimizers)
    start = {name: parameter.detach().clone() for name, parameter in parameters.items() if id(parameter) in rates}
    logs = worker_step.WorkerLogs(module)

    @torch.no_grad()
    def compute_loss(gradient: Mapping[str, Tensor]) -> Any:
        for name, weights in start.items():
            parameters[name].copy_(weights.sub(gradient[name], alpha=rates[id(parameters[name])]))
        with worker_step.preserve_buffers(module):
            return server_loss(module)

    try:
        with worker_step.preserve_training_modes(module), logs.capture_logs(should_record=False):
            for layer in module.modules():
                layer.training = False
            yield compute_loss
    finally:
        with torch.no_grad():
            for name, weights in start.items():
                parameters[name].copy_(weights)


def _get_learning_rates(optimizers: Sequence[Any]) -> dict[int, float]:
    """Return the learning rate by the id of each parameter. Raises SpecError for an optimizer without one."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    if not groups or any(group.get("lr") is None for group in groups):
        raise SpecError("server_loss is measured after a step, which needs a learning rate: give the optimizer an lr")
    return {id(parameter): float(group["lr"]) for group in groups for parameter in group["params"]}
