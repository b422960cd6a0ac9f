"""The calls of `server_loss` in one round, here or on a pool, and what the log says of their cost."""

import time
from collections.abc import Iterable
from logging import INFO, WARNING
from typing import Any

from byzflow.aggregation.receiver_view import ReceiverView
from byzflow.aggregation.validation.server_loss import MAX_VALIDATED

SLOW_VALIDATION_S = 10.0
REMEDIES = {MAX_VALIDATED: "set max_validated=4", "pool": "pass a pool of GPUs or other machines"}


class LossCalls:
    def __init__(self, receiver: ReceiverView, server_loss: Any, pool: Any) -> None:
        self._receiver = receiver
        self._server_loss = server_loss
        self._pool = pool
        self._count = 0
        self._seconds = 0.0
        self._reported_seconds = 0.0
        self._last_time = 0.0

    def __call__(self, model: Any) -> Any:
        return self.compute_losses([model])[0]

    def compute_losses(self, models: Iterable[Any]) -> list[Any]:
        self._last_time = time.perf_counter()
        if self._pool is not None:
            return list(self._pool.compute_losses(models, self._record_call))
        return [self._record_call(self._server_loss(model)) for model in models]

    def log_cost(self) -> None:
        if self._count:
            self._receiver.log.log_once("cost", INFO, f"validation took {self._describe_cost()}")

    def _record_call(self, result: Any) -> Any:
        now = time.perf_counter()
        self._seconds += now - self._last_time
        self._last_time = now
        self._count += 1
        self._receiver.loss_check.record_digits(result)
        if self._seconds > self._reported_seconds + SLOW_VALIDATION_S:
            self._reported_seconds = self._seconds
            self._receiver.log.log_round(INFO, f"still validating, after {self._describe_cost()}")
            remedies = "evaluate fewer samples"
            for option in self._receiver.host.faster_validation:
                if option != MAX_VALIDATED or option in self._receiver.operator.accepts:
                    remedies += f", or {REMEDIES[option]}"
            problem = f"validation takes over {SLOW_VALIDATION_S:g} s"
            self._receiver.log.log_once("slow", WARNING, f"{problem}. To shorten it, {remedies}")
        return result

    def _describe_cost(self) -> str:
        return f"{self._count} calls of {self._receiver.host.loss_option} and {self._seconds:.1f} s"
