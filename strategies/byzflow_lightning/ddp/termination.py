"""SIGTERM ends all ranks of a Trainer after the same step.

Lightning's own handler communicates at once. Its message can arrive amid those of a step, and then all ranks wait.
"""

from __future__ import annotations

import signal
import time
from importlib import import_module
from logging import getLogger
from typing import Any

from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, unwrap_methods, wrap_method
from byzflow_lightning.ddp.loader_workers import WorkerShield
from byzflow_lightning.reducer.agreement import Numbers

log = getLogger("byzflow_lightning")
KEY = "sigterm"
MAX_EVALUATION_WAIT_S = 3.0  # ranks agree only at the end of an evaluation, which can take long
EXIT_CODE = 128 + signal.SIGTERM  # as a shell reports that signal


class Termination:
    """Hides SIGTERM from the Trainer until the ranks know of it. One rank is enough: it could as well exit."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._connector = trainer, internals.get_signal_connector(trainer)
        self._signal_time: float | None = None
        self._workers: WorkerShield | None = None
        if trainer.state.fn != "predict":  # there, ranks agree on nothing
            wrap_method(self._connector, internals.SIGTERM_HANDLER, self._note_signal)
            self._workers = WorkerShield()

    def release(self) -> None:
        unwrap_methods(self._connector)
        if self._workers is not None:
            self._workers.release()

    def _note_signal(self, _handler: Method, number: int, _frame: Any) -> None:
        if self._signal_time is None:
            self._signal_time = time.monotonic()
            if (launcher := self._trainer.strategy.launcher) is not None:
                launcher.kill(number)

    def make_claim(self) -> Numbers:
        return {} if self._signal_time is None else {KEY: 1.0}

    def stop_if_claimed(self, rank_numbers: list[Numbers]) -> None:
        """Let the Trainer raise its SIGTERMException after this step, if any rank has got the signal."""
        ranks = [rank for rank, numbers in enumerate(rank_numbers) if KEY in numbers]
        if ranks and not self._connector.received_sigterm:
            self._connector.received_sigterm = True
            if self._trainer.is_global_zero:
                log.warning("step %d: rank %d has got SIGTERM, so all ranks stop", self._trainer.global_step, ranks[0])

    def set_exit_code(self, exception: BaseException) -> None:
        """Let a machine's first rank fail if only a claim has stopped it. Lightning's code 0 would mean success.

        Other ranks keep the 0, or Lightning would kill the first one amid its cleanup.
        """
        is_claimed = self._connector.received_sigterm and self._signal_time is None
        if isinstance(exception, SystemExit) and is_claimed and self._trainer.local_rank == 0:
            exception.code = EXIT_CODE

    def raise_if_unanswered(self) -> None:
        """Raise Lightning's SIGTERMException for a signal that came too late for the Trainer's loops."""
        if (self._signal_time is not None or self._connector.received_sigterm) and not self._trainer.interrupted:
            package = type(self._connector).__module__.partition(".trainer.")[0]
            raise import_module(f"{package}.utilities.exceptions").SIGTERMException

    def stop_if_overdue(self) -> None:
        """Let this rank leave a long evaluation without the others."""
        if self._signal_time is not None and time.monotonic() - self._signal_time > MAX_EVALUATION_WAIT_S:
            self._connector.received_sigterm = True
