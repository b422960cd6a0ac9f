"""Keep optimizers from stepping when no rank has a usable gradient."""

from collections.abc import Iterable
from typing import Any
from weakref import WeakSet

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

_GUARDS: WeakSet[StepGuard] = WeakSet()
_HOOKS: list[Any] = []


class StepGuard:
    """Sets the gradients of blocked parameters to None when an optimizer steps, so that it leaves them alone.

    Until then the gradients stay as they are: a loop that looks for Inf itself finds it, as with DDP.
    """

    def __init__(self) -> None:
        self.blocked: dict[int, Tensor] = {}

    def set_blocked(self, parameters: Iterable[Tensor], is_blocked: bool) -> None:
        if is_blocked:
            self.blocked.update((id(p), p) for p in parameters)
            _GUARDS.add(self)
            if not _HOOKS:  # for all optimizers: a loop need not show its own to the reducer
                _HOOKS.append(register_optimizer_step_pre_hook(_clear_blocked_gradients))
        elif self.blocked:
            for p in parameters:
                self.blocked.pop(id(p), None)

    def clear_gradients(self, optimizer: Optimizer) -> bool:
        """Set the blocked gradients of an optimizer to None, unblock them, and return whether there were any."""
        count = len(self.blocked)
        for group in optimizer.param_groups if count else ():
            for p in group["params"]:
                if self.blocked.pop(id(p), None) is not None:
                    p.grad = None
        return len(self.blocked) < count


def _clear_blocked_gradients(optimizer: Optimizer, *_: Any) -> None:
    for guard in _GUARDS:
        guard.clear_gradients(optimizer)
