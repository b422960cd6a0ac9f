"""Gradients that are identical on all ranks, so that the aggregator has nothing to compare.

That is harmless if autograd has computed the same on each rank. Otherwise the program has combined them itself.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from byzflow.common.torch_internals import register_first_hook
from byzflow.errors import SpecError
from byzflow.rows import Rows
from byzflow_lightning.reducer.gathers import gather_on_host

CHECK_EVERY = 50  # reductions: a program may begin to average after a warm-up
CHECKS_IN_A_ROW = 2  # each optimizer of a step has a reduction, and each check waits for the device
NOTHING_COMPARED = "Their gradients were identical, so nothing could be compared."
ALREADY_AVERAGED = (
    "the program has already averaged the ranks' gradients, so a faulty rank would reach the model: remove its own "
    "all_reduce or all_gather of gradients, with the division by the number of ranks, and byzflow aggregates them"
)


class EqualGradients:
    """Checks the reductions of one group of ranks: each while the gradients are identical, and else a few."""

    def __init__(self) -> None:
        self.has_differed = False
        self._reductions = 0
        self._differs = self._has_values = False  # in this rank's shard of this reduction
        self._hooks: dict[Tensor, Any] = {}  # on the parameters whose last gradients were identical
        self._sums: dict[Tensor, float] = defaultdict(float)  # of what autograd has computed for them since

    def _is_due(self) -> bool:
        return not self.has_differed or bool(self._hooks) or self._reductions % CHECK_EVERY < CHECKS_IN_A_ROW

    def compare_rows(self, rows: Any, rejected: Collection[int]) -> None:
        if self._differs or not self._is_due():
            return
        first, *others = (leaves for row, leaves in enumerate(Rows.of(rows).sources) if row not in rejected)
        self._differs = not others or not all(all(map(torch.equal, first, other)) for other in others)
        if not self._differs:
            self._has_values = self._has_values or any(map(_has_magnitudes, first))

    def end_reduction(self, parameters: Collection[Tensor], f: int, group: Any, device: torch.device) -> None:
        """Raise SpecError if different gradients have become identical. Every rank must call this."""
        is_due = self._is_due()
        self._reductions += 1
        if not is_due:
            return
        own = [self._differs, self._has_values, self._stop_watching(parameters)]
        self._differs = self._has_values = False
        claims = gather_on_host(torch.tensor(own, dtype=torch.float64, device="cpu"), group, device)
        differs, has_values, sums = claims.T
        self.has_differed |= bool(differs.any())
        if differs.any() or int(has_values.count_nonzero()) <= f:
            return
        if len(sums.unique()) > f + 1:  # f ranks can add only f sums to that of the others
            raise SpecError(ALREADY_AVERAGED)
        for parameter in parameters:
            if parameter.requires_grad:
                self._hooks[parameter] = register_first_hook(parameter, partial(self._add_gradient, parameter))

    def _stop_watching(self, parameters: Collection[Tensor]) -> float:
        """Return a checksum of what autograd has computed for the watched ones of these parameters."""
        checksum = 0.0
        for parameter in filter(self._hooks.__contains__, parameters):
            self._hooks.pop(parameter).remove()
            checksum += self._sums.pop(parameter, 0.0)
        return checksum

    def _add_gradient(self, parameter: Tensor, gradient: Tensor | None) -> None:
        """Autograd calls this also in `torch.autograd.grad`, and before the program's own hooks."""
        if gradient is not None:
            with suppress(RuntimeError):  # other batched gradients cannot be read
                plain = torch.func.debug_unwrap(gradient)  # of a Jacobian's `vmap`
                self._sums[parameter] += float(plain.detach().abs().sum(dtype=torch.float32))


def _has_magnitudes(values: Tensor) -> bool:
    """Return whether the values are more than zeros and signs, which clipping can make of different gradients."""
    magnitudes = values[values != 0].abs()
    return bool((magnitudes != magnitudes[:1]).any())
