"""The number of optimizer steps of a loop that does not show its optimizers."""

from functools import cache
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from byzflow.common.torch_internals import count_writes, disable_compiler

_COUNTERS: WeakSet[StepCounter] = WeakSet()


class StepCounter:
    """Counts the steps of the optimizers of some models. Several optimizers that step in turn make one step."""

    def __init__(self) -> None:
        self.steps = 0
        self._parameter_ids: set[int] = set()
        self._is_ours: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()
        self._last_steps: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._parameter: Tensor | None = None  # its version shows updates by hand
        self._version = -1
        _register_step_hook()
        _COUNTERS.add(self)

    def add_model(self, model: nn.Module) -> None:
        self._parameter_ids.update(map(id, model.parameters()))
        self._parameter, self._version = next((p for p in model.parameters() if p.requires_grad), None), -1
        self._is_ours.clear()

    def note_backward(self) -> None:
        """Count an update by hand since the last backward pass, in a loop without an optimizer."""
        if self._parameter is not None:
            self.steps += 0 <= self._version != count_writes(self._parameter)
            self._version = count_writes(self._parameter)

    def note_step(self, optimizer: Optimizer) -> None:
        if optimizer not in self._is_ours:
            ids = (id(p) for group in optimizer.param_groups for p in group["params"])
            self._is_ours[optimizer] = not self._parameter_ids.isdisjoint(ids)
        if self._is_ours[optimizer]:
            self._parameter = None
            if not self._last_steps or self._last_steps.get(optimizer) == self.steps:
                self.steps += 1
            self._last_steps[optimizer] = self.steps


@cache
def _register_step_hook() -> None:
    register_optimizer_step_post_hook(disable_compiler(_note_step))


def _note_step(optimizer: Optimizer, *_: Any) -> None:
    for counter in _COUNTERS:
        counter.note_step(optimizer)
