"""The calls of `server_loss` in one round, here or on a pool, and what the log says of their cost."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from logging import INFO, WARNING
from typing import Any, Protocol

from byzflow.aggregation.server_loss import Loss

SLOW_VALIDATION_S = 10.0


class LossWorkers(Protocol):
    def compute_losses(self, models: Iterable[Any], on_result: Callable[[Any], None]) -> list[Any]: ...


class LossOwner(Protocol):
    """The part of a `RoundRunner` that the calls use."""

    round_index: int
    server_loss: Any
    loss_pool: LossWorkers | None

    def log_once(self, kind: str | None, level: int, line: str) -> None: ...

    def list_loss_remedies(self) -> list[str]: ...

    def record_loss(self, result: Any) -> None: ...


class LossCalls:
    def __init__(self, owner: LossOwner) -> None:
        self._owner = owner
        self._count = 0
        self._seconds = 0.0
        self._reported_seconds = 0.0
        self._last_time = 0.0

    def __call__(self, model: Any) -> Any:
        return self.compute_losses([model])[0]

    def compute_losses(self, models: Iterable[Any]) -> list[Any]:
        self._last_time = time.perf_counter()
        if self._owner.loss_pool is not None:
            return self._owner.loss_pool.compute_losses(models, self._record_call)
        loss: Loss = self._owner.server_loss
        return [self._record_call(loss(model)) for model in models]

    def log_cost(self) -> None:
        if self._count:
            self._owner.log_once("cost", INFO, f"validation took {self._describe_cost()}")

    def _record_call(self, result: Any) -> Any:
        now = time.perf_counter()
        self._seconds += now - self._last_time
        self._last_time = now
        self._count += 1
        self._owner.record_loss(result)
        if self._seconds > self._reported_seconds + SLOW_VALIDATION_S:
            self._reported_seconds = self._seconds
            self._owner.log_once(None, INFO, f"still validating, after {self._describe_cost()}")
            remedies = ", or ".join(self._owner.list_loss_remedies())
            problem = f"validation takes over {SLOW_VALIDATION_S:g} s"
            self._owner.log_once("slow", WARNING, f"{problem}. To shorten it, {remedies}")
        return result

    def _describe_cost(self) -> str:
        return f"{self._count} calls of server_loss and {self._seconds:.1f} s"
