"""Callbacks with which a Flower client loads its state, adds FedProx's term, and measures a round."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sized
from typing import Any

import torch
from flwr.app import ArrayRecord
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from byzflow.common import torch_internals
from byzflow.errors import SpecError
from byzflow_lightning import batches, internals
from byzflow_lightning.flower import optimizer_state
from byzflow_lightning.packages import Callback
from byzflow_lightning.reducer.exchange.gradient_buffer import list_trainable_parameters


class LoadArrays(Callback):
    """Load a state dict after `setup` and `configure_model` have built the module's layers."""

    def __init__(self, arrays: Mapping[str, Tensor]) -> None:
        self.arrays = arrays

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        pl_module.load_state_dict(self.arrays)

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        if trainer.state.fn != "fit":
            pl_module.load_state_dict(self.arrays)


class LoadOptimizers(Callback):
    """Restore the moments and step counts of the last round."""

    def __init__(self, record: ArrayRecord) -> None:
        self.record = record

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        optimizer_state.load_optimizer_states(self.record, trainer.optimizers)


class ProximalTerm(Callback):
    """Add mu * (weights - weights at the start) to the gradients of each optimizer step, before they are clipped.

    This is the gradient of FedProx's term. Li et al., MLSys 2020, https://arxiv.org/abs/1812.06127
    """

    def __init__(self, mu: Any) -> None:
        if not (isinstance(mu, int | float) and 0 <= mu < math.inf):
            raise SpecError(f"proximal-mu must be a finite number >= 0, got {mu!r}: correct the server's strategy")
        self.mu = float(mu)
        self._initial_weights: dict[Tensor, Tensor] = {}

    def on_fit_start(self, trainer: Any, pl_module: Any) -> None:
        if any(isinstance(optimizer, LBFGS) for optimizer in trainer.optimizers):
            raise SpecError(
                "LBFGS reads the loss, which lacks FedProx's term: add the term in training_step, and pass "
                "client_app(proximal=False)"
            )
        is_lazy = torch.nn.parameter.is_lazy
        self._initial_weights = {p: p.detach().clone() for p in pl_module.parameters() if not is_lazy(p)}

    @torch.no_grad()
    def on_before_optimizer_step(self, trainer: Any, pl_module: Any, optimizer: Optimizer) -> None:
        parameters = list_trainable_parameters(optimizer)
        if all(parameter.grad is None for parameter in parameters):  # the module skipped this batch
            return
        scaler, strength = getattr(trainer.precision_plugin, "scaler", None), self.mu
        if scaler is not None and torch_internals.unscales_gradients(optimizer):
            strength *= scaler.get_scale()  # a fused optimizer unscales the gradients later
        for parameter in parameters:
            if parameter not in self._initial_weights:
                self._initial_weights[parameter] = parameter.detach().clone()
            proximal_grad = (parameter - self._initial_weights[parameter]) * strength
            if parameter.grad is None:
                parameter.grad = proximal_grad
            elif parameter.grad.is_sparse:
                parameter.grad = parameter.grad + proximal_grad.sparse_mask(parameter.grad.coalesce())
            else:
                parameter.grad += proximal_grad


class SampleCounter(Callback):
    """Count the samples of the first training epoch, and those of `Trainer.validate`."""

    def __init__(self, count: Callable[[Any], int]) -> None:
        self.count = count
        self.training_samples = self.validation_samples = 0

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        if trainer.current_epoch == 0:
            self.training_samples += self._count_samples(batch, batch_idx, trainer.train_dataloader)

    def on_validation_batch_start(
        self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int, dataloader_idx: int = 0
    ) -> None:
        if trainer.state.fn != "fit":
            loaders = trainer.val_dataloaders
            loaders = list(loaders.values()) if isinstance(loaders, Mapping) else loaders
            loader = loaders[dataloader_idx] if isinstance(loaders, list | tuple) else loaders
            self.validation_samples += self._count_samples(batch, batch_idx, loader)

    def _count_samples(self, batch: Any, batch_idx: int, loader: Any) -> int:
        """Ask the DataLoader if the shapes of the batch's tensors do not show the number of samples."""
        if self.count is not batches.size:
            return self.count(batch)
        try:
            return batches.size(batch)
        except SpecError:
            batch_size, sampler = getattr(loader, "batch_size", None), getattr(loader, "sampler", None)
            if isinstance(batch_size, int) and isinstance(sampler, Sized):
                return min(batch_size, len(sampler) - batch_idx * batch_size)
            raise SpecError(
                f"cannot count the samples in a batch of type {type(batch).__name__}, whose tensors share no first "
                "dimension: pass client_app(count=...), a function from a batch to its number of samples"
            ) from None


class TrainingMetrics(Callback):
    """Separate the metrics of training from those of the validation within `Trainer.fit`.

    With `max_steps`, only some clients reach a validation, but Flower needs the same metrics from all of them. With
    `keep_validation`, the metrics of both are kept.
    """

    def __init__(self, keep_validation: bool) -> None:
        self.keep_validation = keep_validation
        self._training: dict[str, Any] = {}
        self._validation_names: set[str] = set()

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        internals.check_lightning(trainer)

    def on_train_batch_end(self, trainer: Any, *arguments: Any, **keywords: Any) -> None:
        self._training |= internals.get_loop_metrics(trainer)

    def on_validation_batch_end(self, trainer: Any, *arguments: Any, **keywords: Any) -> None:
        self._validation_names |= internals.get_loop_metrics(trainer).keys()

    on_train_epoch_end = on_train_batch_end
    on_validation_end = on_validation_batch_end

    def is_validated(self, name: str | None, *, in_training_too: bool) -> bool:
        """Return whether the validation has logged this metric and, if asked for, the training too."""
        return name in self._validation_names and (name in self._training or not in_training_too)

    def collect_metrics(self, trainer: Any) -> dict[str, Any]:
        if self.keep_validation:
            return dict(trainer.callback_metrics)
        metrics = {name: v for name, v in trainer.callback_metrics.items() if name not in self._validation_names}
        return metrics | {name: value for name, value in self._training.items() if name in self._validation_names}
