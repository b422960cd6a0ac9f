"""SLURM's signal to requeue saves the checkpoint between two steps.

Lightning's own handler saves at once. Then it may write half a step, and its messages may arrive amid those of a step.
"""

import time
from contextlib import nullcontext
from typing import Any

from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, Patches
from byzflow_lightning.ddp.stalls.resume import Stage, is_after_last_batch, name_point_in_checkpoints
from byzflow_lightning.ddp.termination import MAX_EVALUATION_WAIT_S, find_requeue_signal
from byzflow_lightning.reducer.agreement import Numbers
from byzflow_lightning.reducer.fsdp import is_sharded

KEY = "requeue"


class Requeue:
    """Delays Lightning's handler. One rank's signal is enough: it could as well exit."""

    def __init__(self, trainer: Any, patches: Patches) -> None:
        self._trainer = trainer
        self._connector = internals.get_signal_connector(trainer)
        self._handler = getattr(self._connector, internals.REQUEUE_HANDLER)
        self._signal = find_requeue_signal(trainer) if trainer.state.fn == "fit" else None
        self._signal_time: float | None = None
        self._is_due = False
        self.saves_alone = False  # whether this rank saves now, and the other ranks may be anywhere
        if self._signal is not None:
            patches.wrap(self._connector, internals.REQUEUE_HANDLER, self._note_signal)
            patches.wrap(trainer.fit_loop.epoch_loop, "on_advance_end", self._end_batch)
            patches.wrap(trainer.fit_loop, "on_advance_end", self._end_epoch)

    def _note_signal(self, _handler: Method, _number: int, _frame: Any) -> None:
        if self._signal_time is None:
            self._signal_time = time.monotonic()

    def make_claim(self) -> Numbers:
        return {} if self._signal_time is None else {KEY: 1.0}

    def note_claims(self, rank_numbers: list[Numbers]) -> None:
        self._is_due |= any(KEY in numbers for numbers in rank_numbers)

    def _end_batch(self, end_batch: Method, *args: Any, **kwargs: Any) -> None:
        end_batch(*args, **kwargs)
        if not self._is_due or is_after_last_batch(self._trainer):
            return
        is_automatic = self._trainer.lightning_module.automatic_optimization
        if not (is_automatic and internals.is_accumulating(self._trainer)):  # no file has gradients
            self._run_handler("validated")

    def _end_epoch(self, end_epoch: Method) -> None:
        end_epoch()
        if self._is_due:
            self._run_handler("epoch ended")

    def run_if_overdue(self) -> None:
        """Let rank 0 requeue in a long evaluation. The ranks cannot meet there, so it saves no sharded state."""
        if self._signal_time is None or not self._trainer.is_global_zero or is_sharded(self._trainer.strategy.model):
            return
        if time.monotonic() - self._signal_time > MAX_EVALUATION_WAIT_S:
            # All ranks must keep the same value of `_is_due`.
            with internals.override_attributes(self, saves_alone=True, _is_due=self._is_due):
                self._run_handler("stepped")

    def _run_handler(self, stage: Stage) -> None:
        trainer = self._trainer
        generators = trainer.strategy._stall_watch.last_step.epoch_generators
        with nullcontext() if trainer.sanity_checking else name_point_in_checkpoints(trainer, stage, generators):
            self._handler(self._signal, None)
        self._signal_time = None  # also that of a signal which has come meanwhile
        self._is_due = False
