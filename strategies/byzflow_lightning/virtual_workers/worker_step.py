"""One worker's gradients and logs, apart from the model's own, and a loss with given gradients."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

Gradients = dict[str, Tensor | None]


def trainable(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters that need a gradient, by name. A shared parameter appears once."""
    return {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}


def gradients(loss: Tensor, parameters: Mapping[str, nn.Parameter], scaler: Any = None) -> Gradients:
    """Return the gradient of the loss for each parameter, in float32 or wider; None if the loss does not depend on it.

    The parameters' `grad` does not change, their hooks (such as DDP's) do not run, and the graph is freed. With a
    scaler, float16 does not underflow.
    """
    with torch.autocast(loss.device.type, enabled=False):
        start = loss if scaler is None else scaler.scale(loss)
        found = torch.autograd.grad(start, list(parameters.values()), allow_unused=True)
        shrink = 1.0 if scaler is None else 1.0 / scaler.get_scale()
        return {
            name: None if each is None else each.to_dense().to(row_dtype(each)).mul(shrink)
            for name, each in zip(parameters, found, strict=True)
        }


def row_dtype(tensor: Tensor) -> torch.dtype:
    """Return the dtype for a tensor's gradients when they are stored or compared: float32 or wider."""
    return torch.promote_types(tensor.dtype, torch.float32)


def finite(found: Gradients) -> bool:
    """Return whether all gradients are free of NaN and Inf."""
    tests = [torch.isfinite(each).all() for each in found.values() if each is not None]
    return not tests or bool(torch.stack(tests).all())


def loss_with(value: Tensor, given: Sequence[Tensor], parameters: Sequence[nn.Parameter]) -> Tensor:
    """Return a loss with this value whose gradients for the parameters are `given`.

    If the loss is multiplied by a factor, the gradients are too.
    """
    apply: Callable[..., Tensor] = _Given.apply
    return apply(value, given, *parameters)


class _Given(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, value: Tensor, given: Sequence[Tensor], *parameters: nn.Parameter) -> Tensor:
        ctx.given, ctx.dtypes = given, [parameter.dtype for parameter in parameters]
        return value.clone()

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, factor: Tensor) -> tuple[Tensor | None, ...]:
        scaled = ((factor * each).to(dtype) for each, dtype in zip(ctx.given, ctx.dtypes, strict=True))
        return (None, None, *scaled)


@contextmanager
def same_buffers(module: nn.Module) -> Iterator[None]:
    """Undo changes of the module's buffers, such as BatchNorm's statistics, at the end of the block."""
    before = [(buffer, buffer.clone()) for buffer in module.buffers()]
    try:
        yield
    finally:
        with torch.no_grad():
            for buffer, old in before:
                buffer.copy_(old)


class Journal:
    """Values that a module logs for several workers, combined into one: their mean, or as `reduce_fx` says."""

    def __init__(self, module: Any) -> None:
        self.module = module
        self.entries: dict[str, tuple[list[Any], dict[str, Any]]] = {}

    @contextmanager
    def open(self, counts: bool) -> Iterator[None]:
        """Collect the values that the module logs in this block, or discard them if `counts` is False."""
        hidden = vars(self.module).get("log")
        vars(self.module)["log"] = self._note if counts else _say_nothing
        try:
            yield
        finally:
            del vars(self.module)["log"]
            if hidden is not None:
                vars(self.module)["log"] = hidden

    def _note(self, name: str, value: Any, prog_bar: bool = False, **options: Any) -> None:
        values, _ = self.entries.setdefault(name, ([], {"prog_bar": prog_bar, **options}))
        values.append(value.detach() if isinstance(value, Tensor) else value)

    def close(self) -> None:
        """Log the combined values."""
        for name, (values, options) in self.entries.items():
            how = options.get("reduce_fx", "mean")
            combine = getattr(torch, {"avg": "mean"}.get(how, how) if isinstance(how, str) else how.__name__)
            if isinstance(values[0], Tensor | int | float):
                values = [combine(torch.stack([torch.as_tensor(value, dtype=torch.float32) for value in values]))]
            self.module.log(name, values[-1], **options)  # a metric object has counted all values itself


def _say_nothing(*args: Any, **kwargs: Any) -> None:
    """Do nothing, in place of `LightningModule.log`."""


Step = Callable[..., Any]
"""A `training_step`."""
