"""Completion of a backward pass that fails on one rank, for example for lack of memory.

DistributedDataParallel expects a gradient for each parameter, and the other ranks wait for them.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel


class Gradients:
    """The parameters of a model that have their gradient in the current backward pass."""

    def __init__(self, model: DistributedDataParallel) -> None:
        """Watch the parameters until `release`. This costs less than a microsecond for each one."""
        self._model = model
        self._there: set[int] = set()
        watched: list[Any] = [p for p in model.parameters() if p.requires_grad]
        self._hooks = [p.register_post_accumulate_grad_hook(lambda p: self._there.add(id(p))) for p in watched]

    def begin(self) -> None:
        """Begin a backward pass."""
        self._there.clear()

    def complete(self, loss: Tensor) -> None:
        """Give a gradient of zero to each parameter that the failed backward pass of `loss` has left without one."""
        expected = [p for p in self._model.parameters() if p.requires_grad]
        if self._model.find_unused_parameters:  # DDP itself completes those that the loss does not depend on
            used = set(map(id, _parameters(loss)))
            expected = [p for p in expected if id(p) in used]
        for p in expected:
            if id(p) not in self._there:
                torch.autograd.backward(p, torch.zeros_like(p))

    def release(self) -> None:
        """Watch the parameters no more."""
        for hook in self._hooks:
            hook.remove()


def _parameters(loss: Tensor) -> Iterator[Tensor]:
    """Yield the parameters on which a loss depends."""
    waiting, seen = [loss.grad_fn], set[Any]()
    while waiting:
        node = waiting.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if hasattr(node, "variable"):
            yield node.variable
        waiting += [each for each, _ in node.next_functions]
