"""FedProx's term for a Flower client, unless its module has one. Li et al., https://arxiv.org/abs/1812.06127"""

import math
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer
from torch.overrides import TorchFunctionMode

from byzflow.common import torch_internals
from byzflow.common.arrays.module_arrays import is_plain_tensor
from byzflow.errors import SpecError
from byzflow_lightning.ddp.hooks import Method, unwrap_method, wrap_method
from byzflow_lightning.packages import Callback
from byzflow_lightning.reducer.exchange.gradient_buffer import list_trainable_parameters

DIFFERENCES = frozenset({"sub", "__sub__", "subtract", "dist", "mse_loss"})
OWN_TERM = (
    "the module subtracts the received weights from its own, so client_app leaves FedProx's term to it: pass "
    "client_app(proximal=True) if that is another term, or proximal=False to confirm"
)


class DifferenceWatch(TorchFunctionMode):
    """Notes the weights that the program compares with a copy of themselves, as FedProx does in its first step."""

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        super().__init__()
        self._parameters = list(parameters)
        self._compared: dict[int, int] = {}  # the number of weights at each address
        self.is_active = True

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if self.is_active and len(args) > 1 and getattr(func, "__name__", "") in DIFFERENCES:
            self._note_difference(*args[:2])
        return func(*args, **kwargs or {})

    def _note_difference(self, first: Any, second: Any) -> None:
        if not all(isinstance(operand, Tensor) and is_plain_tensor(operand) for operand in (first, second)):
            return
        if first.shape != second.shape or first.data_ptr() == second.data_ptr():
            return
        addresses = {p.data_ptr() for p in self._list_weights()}
        for weights, other in (first, second), (second, first):
            is_joined = weights.grad_fn is not None and weights.shape == (self._count_weights(),)
            is_weights = is_joined or weights.data_ptr() in addresses
            if is_weights and torch.equal(weights.detach().to(other), other.detach()):
                self._compared[weights.data_ptr()] = weights.numel()

    def _list_weights(self) -> list[Tensor]:
        return [p for p in self._parameters if p.requires_grad and is_plain_tensor(p)]

    def _count_weights(self) -> int:
        return sum(p.numel() for p in self._list_weights())

    def has_compared_most_weights(self) -> bool:
        """A few may be equal to something else, such as a bias of zeros to its quantized values."""
        return 2 * sum(self._compared.values()) > self._count_weights()


class ProximalTerm(Callback):
    """Add mu * (weights - weights at the start) to the gradients of each optimizer step, before they are clipped.

    This is the gradient of FedProx's term, and 0 in the first step. With `warn`, that step shows whether the module
    or its optimizer has such a term. If so, `warn` is called, and nothing is added.
    """

    def __init__(self, mu: Any, warn: Callable[[str], None] | None = None) -> None:
        if not (isinstance(mu, int | float) and 0 <= mu < math.inf):
            raise SpecError(f"proximal-mu must be a finite number >= 0, got {mu!r}: correct the server's strategy")
        self.mu = float(mu)
        self._warn = warn
        self._initial_weights: dict[Tensor, Tensor] = {}

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        if any(isinstance(optimizer, LBFGS) for optimizer in trainer.optimizers):
            raise SpecError(
                "LBFGS reads the loss, which lacks FedProx's term: add the term in training_step, and pass "
                "client_app(proximal=False)"
            )
        is_lazy = torch.nn.parameter.is_lazy
        self._initial_weights = {p: p.detach().clone() for p in pl_module.parameters() if not is_lazy(p)}
        if self._warn is not None:
            watch = DifferenceWatch(self._initial_weights)
            wrap_method(trainer.fit_loop.epoch_loop, "advance", lambda *args: self._watch_batch(trainer, watch, *args))

    def _watch_batch(self, trainer: Any, watch: DifferenceWatch, run_batch: Method, *args: Any) -> None:
        with ExitStack() as stack:
            for optimizer in trainer.optimizers:  # after a step, an average of the weights may subtract them too
                stack.enter_context(optimizer.register_step_post_hook(lambda *_: setattr(watch, "is_active", False)))
            with torch_internals.skip_compiled_code(), watch:
                run_batch(*args)
        if watch.has_compared_most_weights():
            assert self._warn is not None
            self._warn(OWN_TERM)
            self.mu = 0.0
        if not (watch.is_active and self.mu):
            unwrap_method(trainer.fit_loop.epoch_loop, "advance")

    @torch.no_grad()
    def on_before_optimizer_step(self, trainer: Any, pl_module: Any, optimizer: Optimizer) -> None:
        parameters = list_trainable_parameters(optimizer)
        if not self.mu or all(parameter.grad is None for parameter in parameters):  # the module skipped this batch
            return
        scaler, strength = getattr(trainer.precision_plugin, "scaler", None), self.mu
        if scaler is not None and torch_internals.unscales_gradients(optimizer):
            strength *= scaler.get_scale()  # a fused optimizer unscales the gradients later
        for parameter in parameters:
            if parameter not in self._initial_weights:
                self._initial_weights[parameter] = parameter.detach().clone()
            # It is no subtraction, which the watch would take for the module's.
            proximal_grad = parameter.add(self._initial_weights[parameter], alpha=-1) * strength
            if parameter.grad is None:
                parameter.grad = proximal_grad
            elif parameter.grad.is_sparse:
                parameter.grad = parameter.grad + proximal_grad.sparse_mask(parameter.grad.coalesce())
            else:
                parameter.grad += proximal_grad
