"""One worker's gradients and logs, apart from the model's own, and a loss with prescribed gradients."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from byzflow_lightning.ddp.hooks import do_nothing, replace_method

Gradients = dict[str, Tensor | None]


def get_trainable_parameters(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters that need a gradient, by name. A shared parameter appears once."""
    return {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}


def compute_gradients(loss: Tensor, parameters: Mapping[str, nn.Parameter], scaler: Any = None) -> Gradients:
    """Return the gradient of the loss for each parameter; None if the loss does not depend on it.

    The parameters' `grad` does not change, their hooks (such as DDP's) do not run, and the graph is freed. With a
    scaler, gradients are in float32 or wider, so that float16 does not underflow.
    """
    with torch.autocast(loss.device.type, enabled=False):
        scaled_loss = loss if scaler is None else scaler.scale(loss)
        grads = torch.autograd.grad(scaled_loss, list(parameters.values()), allow_unused=True)
        dense = [None if grad is None else grad.to_dense() for grad in grads]
        if scaler is not None:
            factor = 1.0 / scaler.get_scale()
            dense = [None if grad is None else grad.to(get_accumulation_dtype(grad)).mul(factor) for grad in dense]
        return dict(zip(parameters, dense, strict=True))


def get_accumulation_dtype(tensor: Tensor) -> torch.dtype:
    return torch.promote_types(tensor.dtype, torch.float32)


def make_loss_with_gradients(value: Tensor, grads: Sequence[Tensor], parameters: Sequence[nn.Parameter]) -> Tensor:
    """Return a loss with this value and these gradients. If it is multiplied by a factor, the gradients are too."""
    apply: Callable[..., Tensor] = _PrescribedGradients.apply
    return apply(value, grads, *parameters)


class _PrescribedGradients(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, value: Tensor, grads: Sequence[Tensor], *parameters: nn.Parameter) -> Tensor:
        ctx.grads, ctx.dtypes = grads, [parameter.dtype for parameter in parameters]
        return value.clone()

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, factor: Tensor) -> tuple[Tensor | None, ...]:
        scaled = ((factor * grad).to(dtype) for grad, dtype in zip(ctx.grads, ctx.dtypes, strict=True))
        return (None, None, *scaled)


@contextmanager
def preserve_buffers(module: nn.Module) -> Iterator[None]:
    """Undo changes of the module's buffers, such as BatchNorm's statistics, at the end of the block."""
    before = [(buffer, buffer.clone()) for buffer in module.buffers()]
    try:
        yield
    finally:
        with torch.no_grad():
            for buffer, old in before:
                buffer.copy_(old)


@contextmanager
def preserve_training_modes(module: nn.Module) -> Iterator[None]:
    """Restore the mode of each layer at the end of the block. A Trainer leaves frozen layers in evaluation mode."""
    with ExitStack() as stack:
        for layer in module.modules():
            stack.callback(setattr, layer, "training", layer.training)
        yield


class WorkerLogs:
    """Values that a module logs for several workers, combined into one: their mean, or as `reduce_fx` says."""

    def __init__(self, module: Any) -> None:
        self.module = module
        self.entries: dict[str, tuple[list[Any], dict[str, Any]]] = {}

    def capture_logs(self, should_record: bool) -> AbstractContextManager[None]:
        """Collect the values that the module logs in this block, or else discard them."""
        return replace_method(self.module, "log", self._record_value if should_record else do_nothing)

    def _record_value(self, name: str, value: Any, prog_bar: bool = False, **options: Any) -> None:
        values, _ = self.entries.setdefault(name, ([], {"prog_bar": prog_bar, **options}))
        values.append(value.detach() if isinstance(value, Tensor) else value)

    def log_combined_values(self) -> None:
        for name, (values, options) in self.entries.items():
            reduction = options.get("reduce_fx", "mean")
            function_name = reduction if isinstance(reduction, str) else reduction.__name__
            combine = getattr(torch, "mean" if reduction == "avg" else function_name)
            if isinstance(values[0], Tensor | int | float):
                values = [combine(torch.stack([torch.as_tensor(value, dtype=torch.float32) for value in values]))]
            self.module.log(name, values[-1], **options)  # a metric object has counted all values itself
