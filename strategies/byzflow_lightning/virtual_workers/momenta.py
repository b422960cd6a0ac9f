"""Momentum of each worker's gradient, parameter by parameter."""

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from byzflow.common.arrays.numerics import is_finite
from byzflow_lightning.virtual_workers.worker_step import Gradients, get_accumulation_dtype


class Momenta:
    """Momenta of `count` workers: m = beta m + (1 - beta) gradient, from m = 0.

    With beta = 0 they are the gradients. `rows` holds a (count, ...) tensor for each parameter, by name, in float32 or
    wider.
    """

    def __init__(self, count: int, beta: float) -> None:
        self.count, self.beta = count, beta
        self.rows: dict[str, Tensor] = {}
        self.rejected: set[int] = set()
        self.idle: set[int] = set()  # the rejected workers that had no gradient at all

    def begin_step(self, parameters: Mapping[str, nn.Parameter]) -> bool:
        """Begin a step, and return whether the parameters have changed since the last one. New ones have momentum 0."""
        self.rejected.clear()
        self.idle = set()
        if self.rows.keys() == parameters.keys():
            return False
        old = self.rows
        self.rows = {name: old[name] if name in old else self._make_zero_rows(p) for name, p in parameters.items()}
        return bool(old)

    def _make_zero_rows(self, parameter: Tensor) -> Tensor:
        dtype = get_accumulation_dtype(parameter)
        return torch.zeros((self.count, *parameter.shape), dtype=dtype, device=parameter.device)

    def add_gradient(self, worker: int, grads: Gradients | None) -> None:
        """Update a worker's momentum. With None, NaN or Inf it does not change, and the worker is rejected."""
        if grads is None:
            self.idle.add(worker)
        if grads is None or not all(grad is None or is_finite(grad) for grad in grads.values()):
            self.rejected.add(worker)
            return
        for name, rows in self.rows.items():
            row, gradient = rows[worker], grads[name]
            row.mul_(self.beta) if self.beta else row.zero_()
            if gradient is not None:
                row.add_(gradient, alpha=1 - self.beta)

    def get_vector(self, worker: int) -> dict[str, Tensor]:
        """Return the vector that the worker sends in this step, by parameter: NaN if the gradient is not usable."""
        if worker in self.rejected:
            return {name: torch.full_like(rows[worker], torch.nan) for name, rows in self.rows.items()}
        return {name: rows[worker] for name, rows in self.rows.items()}
