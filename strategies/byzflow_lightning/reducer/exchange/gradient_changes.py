"""Detection of a loop that changes its gradients between `backward` and `reduce`.

In version 0.1 such a loop changed each rank's own gradient. Now it changes the aggregate. Each step compares addresses
and counts of writes, on the host. A write through `.data` leaves no trace there, so some steps compare values too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor

from byzflow.common.torch_internals import count_writes
from byzflow_lightning.reducer.host.copies import HostCopy

COMPARE_VALUES_EVERY = 32  # steps; the first so many steps all compare values
CHANGED_GRADIENTS = (
    "the loop changes gradients between backward and reduce, where they are the aggregate: pass "
    "RobustReducer(aggregate_in='reduce') to change each rank's own gradient, or aggregate_in='backward' "
    "to keep this"
)


class Mark(NamedTuple):
    """A gradient as the reducer has left it."""

    address: int
    writes: int | None  # None if the count also follows other gradients
    values: Tensor | None  # the sum and the norm


class ChangeWatch:
    """Marks of the aggregated gradients of this rank, and whether the loop has changed any of them."""

    def __init__(self) -> None:
        self._marks: dict[Tensor, Mark] = {}  # by parameter
        self._passes = self._reductions = 0
        self._has_changed = False
        self._difference: HostCopy | None = None

    def mark_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Mark the gradients at the end of a backward pass."""
        self._passes += 1
        step = self._reductions or self._passes
        reads_values = step < COMPARE_VALUES_EVERY or step % COMPARE_VALUES_EVERY == 0
        self._marks = {p: _make_mark(p.grad, reads_values) for p in parameters if p.grad is not None}

    def compare_gradients(self, parameters: Iterable[Tensor]) -> None:
        """Compare the gradients that `reduce` gets with their marks, without a wait for their device."""
        self._reductions += 1
        marks = {p: self._marks.pop(p) for p in parameters if p in self._marks}
        self._has_changed |= not all(_matches_mark(p.grad, mark) for p, mark in marks.items())
        pairs = [(p.grad, mark.values) for p, mark in marks.items() if p.grad is not None and mark.values is not None]
        if pairs and not self.has_changed():
            before, now = torch.stack([values for _, values in pairs]), torch.stack([_summarize(g) for g, _ in pairs])
            self._difference = HostCopy((before.isfinite() & (before != now)).any())
        for p, mark in self._marks.items():  # views of one bucket of DDP share their count, and this optimizer steps
            if p.grad is not None and p.grad.untyped_storage().nbytes() > p.grad.nbytes:
                self._marks[p] = mark._replace(writes=None)

    def forget_gradients(self, parameters: Iterable[Tensor]) -> None:
        for p in parameters:
            self._marks.pop(p, None)

    @contextmanager
    def ignore_changes(self) -> Iterator[None]:
        """Let the reducer or a GradScaler write gradients. Earlier changes by the loop still count."""
        unchanged = {p: mark for p, mark in self._marks.items() if _matches_mark(p.grad, mark)}
        yield
        self.forget_gradients(unchanged)
        for p, mark in unchanged.items():
            if p.grad is not None:
                renewed = _make_mark(p.grad, mark.values is not None)
                self._marks[p] = renewed._replace(writes=None) if mark.writes is None else renewed

    def has_changed(self) -> bool:
        """Return whether a comparison has found a change. One that is still on its way counts in a later call."""
        if self._difference is not None and self._difference.has_arrived():
            self._has_changed |= bool(self._difference.read())
            self._difference = None
        return self._has_changed


def _make_mark(gradient: Tensor, reads_values: bool) -> Mark:
    return Mark(gradient.data_ptr(), count_writes(gradient), _summarize(gradient) if reads_values else None)


def _matches_mark(gradient: Tensor | None, mark: Mark) -> bool:
    return (
        gradient is not None and gradient.data_ptr() == mark.address and mark.writes in (None, count_writes(gradient))
    )


def _summarize(gradient: Tensor) -> Tensor:
    values = gradient.detach()
    return torch.stack([values.sum(), torch.linalg.vector_norm(values)]).float()
