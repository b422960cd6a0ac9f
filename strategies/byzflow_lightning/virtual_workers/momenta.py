"""Momentum of each worker's gradient, parameter by parameter."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from byzflow_lightning.virtual_workers.worker_step import Gradients, finite, row_dtype


class Momenta:
    """Momenta of `count` workers: m = beta m + (1 - beta) gradient, from m = 0.

    With beta = 0 they are the gradients. `rows` holds a (count, ...) tensor for each parameter, by name, in float32 or
    wider.
    """

    def __init__(self, count: int, beta: float) -> None:
        self.count, self.beta = count, beta
        self.rows: dict[str, Tensor] = {}
        self.broken: set[int] = set()

    def fit(self, parameters: Mapping[str, nn.Parameter]) -> bool:
        """Begin a step with these parameters, and return whether any came or went since the last step.

        The momenta of new parameters are 0.
        """
        self.broken.clear()
        if self.rows.keys() == parameters.keys():
            return False
        old = self.rows
        self.rows = {
            name: old[name]
            if name in old
            else torch.zeros((self.count, *each.shape), dtype=row_dtype(each), device=each.device)
            for name, each in parameters.items()
        }
        return bool(old)

    def add(self, worker: int, found: Gradients | None) -> None:
        """Add one worker's gradient to its momentum.

        If the gradient is None or holds NaN or Inf, the momentum stays unchanged and the worker sends NaN in this step.
        """
        if found is None or not finite(found):
            self.broken.add(worker)
            return
        for name, rows in self.rows.items():
            row, gradient = rows[worker], found[name]
            row.mul_(self.beta) if self.beta else row.zero_()
            if gradient is not None:
                row.add_(gradient, alpha=1 - self.beta)

    def row(self, worker: int) -> dict[str, Tensor]:
        """Return the vector that the worker sends in this step, by parameter: NaN if the gradient is not usable."""
        own = {name: rows[worker] for name, rows in self.rows.items()}
        return {name: torch.full_like(each, torch.nan) for name, each in own.items()} if worker in self.broken else own
