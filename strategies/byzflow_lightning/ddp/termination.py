"""SIGTERM ends all ranks of a Trainer after the same step.

Lightning's own handler communicates at once. Its message can arrive amid those of a step, and then all ranks wait.
"""

import signal
import time
from importlib import import_module
from logging import getLogger
from typing import Any

from byzflow.common.torch_internals import set_signal_at_death_of_parent
from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, Patches
from byzflow_lightning.reducer.agreement import Numbers

log = getLogger("byzflow_lightning")
KEY = "sigterm"
INCOMPLETE_KEY = "incomplete evaluation"
MAX_EVALUATION_WAIT_S = 3.0  # ranks agree only at the end of an evaluation, which can take long
EXIT_CODE = 128 + signal.SIGTERM


def find_requeue_signal(trainer: Any) -> int | None:
    """Return the signal by which Lightning requeues this job, if there is one."""
    environment = trainer.strategy.cluster_environment
    if not getattr(environment, "auto_requeue", False):
        return None
    return getattr(environment, "requeue_signal", None)


class Termination:
    """Hides SIGTERM from the Trainer until the ranks know of it. One rank is enough: it could as well exit."""

    def __init__(self, trainer: Any, patches: Patches) -> None:
        self._trainer, self._connector = trainer, internals.get_signal_connector(trainer)
        self._signal_time: float | None = None
        self.has_incomplete_evaluation = False  # because it was overdue, or the signal has ended the loader's workers
        self._is_spawned = internals.is_spawned_rank(trainer)
        if trainer.state.fn != "predict":  # there, ranks agree on nothing
            patches.wrap(self._connector, internals.SIGTERM_HANDLER, self._note_signal)
            patches.wrap(trainer.fit_loop.epoch_loop, internals.SIGTERM_BROADCAST, self._stop_if_agreed)
            if self._is_spawned:
                patches.wrap(trainer, internals.STAGE_METHOD, self._run_spawned_stage)

    def _stop_if_agreed(self, _broadcast: Method) -> None:
        """Replace Lightning's broadcast before each step. The ranks' messages on metrics already carry the signal."""
        if self._connector.received_sigterm:
            self.raise_if_unanswered()

    def _run_spawned_stage(self, run_stage: Method) -> Any:
        """Let a spawned rank answer SIGTERM as other ranks do. Lightning calls no `on_exception` there."""
        set_signal_at_death_of_parent(signal.SIGTERM)  # the main process dies of it, and torch would send SIGINT
        try:
            result = run_stage()
            self.raise_if_unanswered()
        except SystemExit as exception:
            if self._connector.received_sigterm or self._signal_time is not None:
                internals.end_after_exception(self._trainer, exception)
            raise
        return result

    def _note_signal(self, _handler: Method, number: int, _frame: Any) -> None:
        if self._signal_time is None:
            self._signal_time = time.monotonic()
            if (launcher := self._trainer.strategy.launcher) is not None:
                launcher.kill(number)

    def make_claim(self) -> Numbers:
        if self._signal_time is None:
            return {}
        if self.has_incomplete_evaluation:
            return {KEY: 1.0, INCOMPLETE_KEY: 1.0}
        return {KEY: 1.0}

    def stop_if_claimed(self, rank_numbers: list[Numbers]) -> None:
        """Let the Trainer raise its SIGTERMException after this step, if any rank has got the signal.

        After an incomplete evaluation it is raised at once, so that no checkpoint is chosen by those metrics.
        """
        ranks = [rank for rank, numbers in enumerate(rank_numbers) if KEY in numbers]
        if ranks and not self._connector.received_sigterm:
            self._connector.received_sigterm = True
            if self._trainer.is_global_zero:
                log.warning("step %d: rank %d has got SIGTERM, so all ranks stop", self._trainer.global_step, ranks[0])
        if any(INCOMPLETE_KEY in rank_numbers[rank] for rank in ranks):
            self.raise_if_unanswered()

    def set_exit_code(self, exception: BaseException) -> None:
        """Let a machine's first rank fail if only a claim has stopped it. Lightning's code 0 would mean success.

        Other ranks keep the 0, or Lightning would kill the first one amid its cleanup. A spawned first rank always
        fails, or its main process would wait for results for ever.
        """
        if not isinstance(exception, SystemExit) or self._trainer.local_rank != 0:
            return
        has_signal = self._signal_time is not None
        is_claimed = self._connector.received_sigterm and not has_signal
        if is_claimed or (has_signal and self._is_spawned):
            exception.code = EXIT_CODE

    def raise_if_unanswered(self) -> None:
        """Raise Lightning's SIGTERMException for a signal that came too late for the Trainer's loops."""
        if (self._signal_time is not None or self._connector.received_sigterm) and not self._trainer.interrupted:
            exceptions = import_module(f"{internals.find_package(self._trainer)}.utilities.exceptions")
            exception = exceptions.SIGTERMException()
            self.set_exit_code(exception)
            raise exception

    def stop_if_overdue(self) -> None:
        """End this rank's part of a long evaluation. The ranks then meet at its end, where some may already wait."""
        is_overdue = self._signal_time is not None and time.monotonic() - self._signal_time > MAX_EVALUATION_WAIT_S
        if is_overdue or self._connector.received_sigterm:  # Lightning would raise only on ranks with a further batch
            self.has_incomplete_evaluation = True
            raise StopIteration  # as a step may that fetches its own batches
