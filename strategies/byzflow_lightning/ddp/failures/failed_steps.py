"""Handling of a batch, step or backward pass that fails on this rank, so that it continues with the others."""

from contextlib import nullcontext
from logging import getLogger
from secrets import randbits
from typing import Any, NoReturn

import torch
import torch.distributed as dist

from byzflow.aggregation.participation import LogBackoff
from byzflow.common.text.name_lists import join_names
from byzflow.errors import ByzflowError, format_error
from byzflow.verdicts.ranks import CHECK_TRAINING
from byzflow.verdicts.rounds import MAX_NAMES
from byzflow_lightning.ddp.failures.failed_backward import BackwardTracker, clear_error_frames
from byzflow_lightning.ddp.failures.step_collectives import StepCollectives
from byzflow_lightning.ddp.hooks import Method
from byzflow_lightning.ddp.loading.loader_workers import is_worker_death
from byzflow_lightning.ddp.loading.loaders import MissingBatch
from byzflow_lightning.ddp.run_agreement import RunAgreement
from byzflow_lightning.reducer.faults.lasting_error import RESTART, is_group_error, is_lasting_error
from byzflow_lightning.reducer.program_collectives import wrap_group_methods
from byzflow_lightning.reducer.step_audit import TOO_FEW

log = getLogger("byzflow_lightning")


class FailureHandler:
    """Runs the steps of one run of a Trainer. If it `is_sharded`, as with FSDP, each step needs all ranks."""

    def __init__(self, strategy: Any, run: RunAgreement, tracker: BackwardTracker | None, is_sharded: bool) -> None:
        self._strategy = strategy
        self._module = strategy.lightning_module
        self._tracker = tracker
        self.own = strategy.reducer._rank_status
        self.run = run
        self.is_sharded = is_sharded
        self._last_batches: dict[Any, Any] = {}  # by whether they are for training
        self.missing_batch: MissingBatch | None = None  # why the batch of this step is not a new one
        self.has_stand_in_loss = False  # whether the last training step was skipped on this rank
        self._error: Exception | None = None  # the first since the last step of an optimizer
        self._backward_error: Exception | None = None  # until the next step begins
        self._failed_steps = 0  # in a row, with an error on this rank
        self._skipped_steps = 0  # in a row
        self._had_usable_rank = False  # in any of them
        self._returned_none = False  # whether the last training_step returned None, which Lightning allows
        self._has_loss = False  # whether a micro-batch has had a loss since the last step of an optimizer
        self._awaits_loss = False  # whether the gradient is unusable only because none has
        self._log_backoff = LogBackoff()
        run_id = run.agreement.gather_counts(randbits(48))[0]  # rank 0's; the store may hold keys of an earlier run
        self.collectives = StepCollectives(run_id, run.pooled.note_collective)
        run.pooled.is_sharded = is_sharded
        if not is_sharded:
            wrap_group_methods(type(dist.group.WORLD), run.patches)

    def move_or_repeat_batch(self, move: Method, batch: Any, *args: Any, **kwargs: Any) -> Any:
        """Return the batch on its device. If it is missing or cannot be moved, return the last batch of this stage.

        `missing_batch` is set to the reason, or to None. Without an earlier batch, the `MissingBatch` is returned.
        """
        is_training = self._module.trainer.training
        if not isinstance(batch, MissingBatch):
            try:
                batch = self._last_batches[is_training] = move(batch, *args, **kwargs)
            except Exception as error:
                batch = MissingBatch.from_error(error)
        self.missing_batch = batch if isinstance(batch, MissingBatch) else None
        return self._last_batches.get(is_training, batch)

    def run_training_step(self, step: Method, *args: Any, **kwargs: Any) -> Any:
        """Return the loss of a step, or else one that lets this rank join the backward pass without counting.

        That stand-in is a zero that depends on all trained parameters, and this rank's gradient is marked as unusable.
        A micro-batch that returns None only adds that zero, if another one of the accumulation has a loss.
        An error ends the run with FSDP or manual optimization, or if other ranks wait for this one within the step.
        """
        self.own.has_data_ended = self.missing_batch is not None and self.missing_batch.is_end
        self.has_stand_in_loss = False
        self._backward_error = None
        self.collectives.begin_phase(is_training=True)
        self.collectives.begin_pass()
        if self.is_sharded or not self._module.automatic_optimization:
            try:
                return self._run_collective_training_step(step, *args, **kwargs)
            except Exception as error:
                self._strategy.reducer.fault_log.report_fatal_error(error)
                raise
        if self._awaits_loss:
            self._awaits_loss = False
            self.own.is_usable = True
        try:
            output = self._run_skippable_step(step, *args, **kwargs)
        except StopIteration:
            raise
        except Exception as error:
            self._raise_unless_skippable(error)
            may_skip = self.collectives.is_next_claimed() and self.collectives.claim_missing_loss(format_error(error))
            if not may_skip:
                self._leave_other_ranks(error)
            self._count_training_error(error)
            self.own.discard_gradient()
        else:
            self._returned_none = output is None
            if output is not None:
                self._has_loss = True
                return output
            if not self.collectives.claim_missing_loss("the loss None"):
                self._leave_other_ranks(ByzflowError("training_step communicates, and returned None: return a loss"))
            if not self._has_loss:
                self._awaits_loss = self.own.is_usable
                self.own.discard_gradient()
        self.has_stand_in_loss = True
        return torch.stack([p.sum() for p in self._module.parameters() if p.requires_grad]).sum() * 0.0

    def _run_skippable_step(self, step: Method, *args: Any, **kwargs: Any) -> Any:
        """Return the output of a step. Without a new batch, raise `missing_batch`, so that the caller skips the step.

        If steps communicate, the other ranks would wait. The step then runs on the last batch, without its metrics.
        """
        with self.collectives.watch_step():
            if self.missing_batch is None:
                return step(*args, **kwargs)
            if not self.collectives.has_communicated or isinstance(args[0], MissingBatch):
                raise self.missing_batch
            self._count_training_error(self.missing_batch)
            with self.run.exclude_from_metrics():
                return step(*args, **kwargs)

    def _raise_unless_skippable(self, error: Exception) -> None:
        """End the run after an error of the group, within an exchange, or from torch's signal handler at any line."""
        if is_group_error(error) or is_worker_death(error):
            self.end_run_alone(error)
        if self.collectives.has_failed_exchange():
            self._raise_if_error_lasts(error)  # a GPU raises late, often in the exchange
            self.end_run_alone(error)

    def end_run_alone(self, error: BaseException) -> NoReturn:
        """Raise an error that the other ranks do not know of. From now on, this rank waits for none of them."""
        self.collectives.has_left_others = True
        self._strategy.reducer.fault_log.report_fatal_error(error)
        raise error

    def _leave_other_ranks(self, error: BaseException) -> NoReturn:
        """End the run with an error of this rank, because the others wait for it within their step."""
        if isinstance(error, MissingBatch):
            error = error.__cause__ or ByzflowError("a step communicates, and has no batch: give all ranks as many")
        log.error("rank %d ends the run, because it cannot skip a step that communicates", self._strategy.global_rank)
        self.end_run_alone(error)

    def _run_collective_training_step(self, step: Method, batch: Any, *args: Any, **kwargs: Any) -> Any:
        """Run a step that communicates within itself, so that an error must end the run."""
        if isinstance(batch, MissingBatch):
            raise batch.__cause__ or batch
        if self.missing_batch is not None:
            self._count_training_error(self.missing_batch)
        with nullcontext() if self.missing_batch is None else self.run.exclude_from_metrics():
            output = step(batch, *args, **kwargs)
        if output is None and self._module.automatic_optimization:
            raise ByzflowError("training_step returned None: with FSDP, each rank must always return a loss")
        return output

    def run_backward(self, backward: Method, loss: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Run the backward pass, and return its loss.

        If it fails and can be skipped, this rank's gradient is marked as unusable, and the missing gradients are filled
        in. A step without any failure resets the count of errors in a row.
        """
        earlier_failures = self._failed_steps
        was_usable = self.own.is_usable and self.missing_batch is None
        if self._tracker is not None:
            self._tracker.begin_backward()
        self.collectives.begin_pass()
        try:
            with self.collectives.watch_backward():
                loss = backward(loss, *args, **kwargs)
        except Exception as error:
            if self._tracker is None or isinstance(error, ByzflowError):
                self._strategy.reducer.fault_log.report_fatal_error(error)
                raise
            self._raise_unless_skippable(error)
            if not self.collectives.claim_rest_of_pass(format_error(error)):
                self._leave_other_ranks(error)
            self._count_training_error(error)
            self.own.discard_gradient()
            self._tracker.fill_missing_gradients(loss)
            self._backward_error = error
        if was_usable and earlier_failures == self._failed_steps:
            self._failed_steps = 0
        return loss

    def run_forward(self, forward: Method, *args: Any, **kwargs: Any) -> Any:
        """Run DDP's forward pass. If a skipped backward pass has left DDP unable to begin, raise that pass's error."""
        try:
            return forward(*args, **kwargs)
        except RuntimeError as error:
            if self._backward_error is None or is_group_error(error):
                raise
        raise self._backward_error

    def _count_training_error(self, error: Exception) -> None:
        """Keep the error for the report of this step, and end the run after too many in a row."""
        clear_error_frames(error)
        self.run.note_failure()
        if isinstance(error, MissingBatch) and isinstance(error.__cause__, Exception):
            error = error.__cause__
        if isinstance(error, MissingBatch):  # the data have ended, and nothing has failed
            return
        self._raise_if_error_lasts(error)
        self._error = self._error or error  # a later one may only follow from it
        self._failed_steps += 1
        if self._failed_steps > self._strategy.max_errors:
            log.error("rank %d ends the run after %d errors in a row", self._strategy.global_rank, self._failed_steps)
            self.collectives.has_left_others = True
            raise self._error
        self.own.cause = format_error(error)
        # Log the 1st, 2nd, 4th and so on error of each type, before this rank waits for others that may never come.
        # Rank 0 reports each error later.
        if self._log_backoff.should_log(type(error).__qualname__):
            log.warning("rank %d skips a step after %s", self._strategy.global_rank, format_error(error))

    def _raise_if_error_lasts(self, error: Exception) -> None:
        """End the run if the device can no longer compute: then this rank cannot join the others in any step."""
        device = self._strategy.root_device
        if is_lasting_error(error, device):
            self.collectives.has_left_others = True
            self._strategy.reducer.fault_log.report_fatal_error(error)
            fault = f"rank {self._strategy.global_rank} cannot skip this step, because {device} has a lasting error"
            raise ByzflowError(f"{fault}: {format_error(error)}. Next: {RESTART}") from error

    def raise_if_all_ranks_fail(self, is_step_skipped: bool) -> None:
        """End the run if too few ranks have usable gradients, which `is_step_skipped` tells. Call it after each step.

        If no rank had one, an error of this rank is raised at once. Otherwise, ByzflowError follows `max_errors`
        skipped steps in a row, unless the rejected ranks, except for f, have returned None on purpose or have no data.
        """
        error = self._error
        self._error = None
        self._has_loss = self._awaits_loss = False
        skip_reason = self._strategy.reducer.monitor.last_skip_reason
        if is_step_skipped and error is not None and not skip_reason:
            raise error  # no rank has a gradient, so the error is in the program
        if is_step_skipped and not self._strategy.reducer.monitor.may_have_overflowed:  # else a lower scale may help
            self._skipped_steps += 1
            self._had_usable_rank |= skip_reason == TOO_FEW
        else:
            self._had_usable_rank = False
            self._skipped_steps = 0
        count = self._skipped_steps
        is_due = count > 0 and count % self._strategy.max_errors == 0
        if not is_due:
            return
        is_idle = self.run.agreement.gather_counts(self._returned_none or self.own.has_data_ended)
        rejected = self._strategy.reducer.audit.rejected
        failed = [rank for rank in rejected if not is_idle[rank]]
        if len(failed) <= self.run.f:  # f ranks cannot end the run
            return
        if skip_reason == TOO_FEW:
            ranks = f"the last one rejected the ranks {join_names(rejected, MAX_NAMES)}"
            raise ByzflowError(f"{TOO_FEW} in {count} steps in a row, and {ranks}. Next: {CHECK_TRAINING}")
        reason = skip_reason or f"the loss or the gradient is NaN or Inf. Next: {CHECK_TRAINING}"
        subject = "too few ranks" if self._had_usable_rank else "no rank"
        raise ByzflowError(f"{subject} had a usable gradient in {count} steps in a row: {reason}")

    def run_evaluation_step(self, step: Method, batch: Any, *args: Any, **kwargs: Any) -> Any:
        """Return the output of a step that does not train; None if it fails or has no batch, and can be skipped.

        With FSDP, an error ends the run, and a missing batch is replaced by the last one, without its metrics. So is a
        batch that SIGTERM has cost, because the rank must reach the end of the evaluation together with the others.
        """
        missing = self.missing_batch
        self.missing_batch = None
        if missing is not None and self.run.has_signal():
            self.run.termination.has_incomplete_evaluation = True
        if self.is_sharded:  # an error ends the run: the other ranks wait for this one
            if isinstance(batch, MissingBatch):
                raise batch.__cause__ or batch
            with nullcontext() if missing is None else self.run.exclude_from_metrics():
                return step(batch, *args, **kwargs)
        output = None
        error = None if missing is None else missing.__cause__  # also None if the data have only ended
        self.collectives.begin_pass()
        repeats_batch = missing is not None and missing.is_interrupted and not isinstance(batch, MissingBatch)
        if repeats_batch:
            missing = None
        if missing is None:
            metrics = self.run.exclude_from_metrics() if repeats_batch else nullcontext()
            try:
                with self.collectives.watch_step(), metrics:
                    output = step(batch, *args, **kwargs)
            except StopIteration:
                raise
            except Exception as step_error:
                self._raise_unless_skippable(step_error)
                error = step_error
        failure = error or missing
        if failure is not None and not self.collectives.claim_rest_of_pass(format_error(failure)):
            self._leave_other_ranks(failure)
        if isinstance(error, Exception):
            self._raise_if_error_lasts(error)
            self.run.note_failure(error)
            if self._log_backoff.should_log("evaluation"):
                log.warning("rank %d has no metrics of a batch: %s", self._strategy.global_rank, format_error(error))
        elif missing is not None:
            self.run.note_failure()
        self.run.agree_on_evaluation_step()
        return output
