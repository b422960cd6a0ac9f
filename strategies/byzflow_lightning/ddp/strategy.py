"""DDP and FSDP strategies that protect the model and the run from malicious or broken ranks.

Callbacks, schedulers and checkpoints all decide by the trainer's metrics. The ranks agree on these metrics, so each
rank makes the same decisions by itself.
"""

import sys
from abc import ABC
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from functools import partial, wraps
from os import PathLike
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from byzflow import Operator
from byzflow.common.torch_internals import allow_sync_batch_norm_on_cpu
from byzflow.errors import SpecError
from byzflow.verdicts.verdict import Verdict
from byzflow_lightning import internals
from byzflow_lightning.ddp import checks
from byzflow_lightning.ddp.failures.failed_backward import BackwardTracker
from byzflow_lightning.ddp.failures.failed_steps import FailureHandler
from byzflow_lightning.ddp.fetching import NO_LENGTH, Fetching
from byzflow_lightning.ddp.hooks import Method, replace_method, unwrap_methods, wrap_method
from byzflow_lightning.ddp.loading.loaders import find_length
from byzflow_lightning.ddp.loading.stream_cursor import (
    STARTS_KEY,
    StreamCursor,
    log_unread_tails,
    read_start,
)
from byzflow_lightning.ddp.module_hooks import ModuleHooks
from byzflow_lightning.ddp.reports import AuditLogger
from byzflow_lightning.ddp.run_agreement import RunAgreement
from byzflow_lightning.ddp.scores.monitors import log_robust_names
from byzflow_lightning.ddp.stalls.last_step import keep_saved_step
from byzflow_lightning.ddp.stalls.watch import StallWatch
from byzflow_lightning.ddp.subclasses import convert_launcher, register_strategy_class
from byzflow_lightning.packages import INSTALLED_PACKAGES
from byzflow_lightning.reducer.buffers.agreement import BufferRule
from byzflow_lightning.reducer.checks import check_optimizers, check_positive_int, check_stall_timeout
from byzflow_lightning.reducer.exchange.collectives import Trust
from byzflow_lightning.reducer.exchange.loss_scale import copy_scale, note_scaler
from byzflow_lightning.reducer.faults.fault_log import begin_training, record_ending
from byzflow_lightning.reducer.faults.lasting_error import is_group_error, is_lasting_error
from byzflow_lightning.reducer.faults.reduction_monitor import WEIGH_EVERY_STEPS
from byzflow_lightning.reducer.fsdp import is_sharded
from byzflow_lightning.reducer.rendezvous import IS_ALONE
from byzflow_lightning.reducer.replicas.replica_check import COMPARE_EVERY
from byzflow_lightning.reducer.robust_reducer import RobustReducer

if TYPE_CHECKING:
    from lightning.pytorch.strategies import DDPStrategy as Base
else:
    Base = ABC  # the first base of Lightning's strategies too: else no DDPStrategy could become a robust one

MAX_ERRORS = 100


class RobustRanks(Base):
    """A DDP strategy that tolerates up to f malicious or faulty ranks.

        Trainer(strategy=RobustDDPStrategy("auto", f=1), devices=4)
        Trainer(strategy="robust_ddp", devices=4)  # the same

    It protects what `RobustDDP` does. A rank whose step raises an error, or which has no data left, has no gradient in
    that step, and continues.

    Parameters
    ----------
    aggregator, f, trust, audit, max_errors, audit_file, exclude_ranks, compare_every, replay_every : as in `RobustDDP`.
    buffers, exchangeable, stall_timeout : likewise.
    ddp : options of Lightning's DDPStrategy.

    Attributes
    ----------
    reducer : the `RobustReducer` in use; its `audit` describes the last step, its `record` all steps.

    Raises
    ------
    SpecError, NotEnoughSenders : as `RobustDDP` does.

    >>> from byzflow_lightning import RobustDDPStrategy
    >>> from lightning import Trainer
    >>> from lightning.pytorch.demos.boring_classes import BoringModel
    >>> strategy = RobustDDPStrategy("auto", f=1, start_method="fork")  # a script needs no start_method
    >>> Trainer(accelerator="cpu", devices=3, strategy=strategy, max_steps=2).fit(BoringModel())
    """

    reducer: RobustReducer
    max_errors: int
    _results_key: str  # names the strategy or callback in the process that has spawned the ranks
    _stall_timeout: float | None = None
    _stall_watch: StallWatch | None = None  # in `fit`
    _run: RunAgreement | None = None  # from `setup` to `teardown`; never in a process that only spawns the ranks
    _backward_tracker: BackwardTracker | None = None
    _fetching: Fetching | None = None
    _stream_starts: Sequence[int] = ()  # of the last `fit`, which keeps them up to date
    _failures: FailureHandler  # beside `_run`

    @checks.refuse_metrics_option
    def __init__(
        self,
        aggregator: str | Operator | None = None,
        f: int | None = None,
        *,
        trust: Trust = "shard",
        audit: bool = True,
        max_errors: int = MAX_ERRORS,
        audit_file: str | PathLike[str] | None = None,
        exclude_ranks: Iterable[int] = (),
        compare_every: int | None = COMPARE_EVERY,
        buffers: BufferRule = None,
        exchangeable: bool | None = None,
        replay_every: int | None = None,
        stall_timeout: float | None = None,
        **ddp: Any,
    ) -> None:
        super().__init__(**ddp)
        check_positive_int("max_errors", max_errors)
        check_stall_timeout(stall_timeout)
        self._stall_timeout = stall_timeout
        self.reducer = RobustReducer(
            aggregator,
            f,
            trust=trust,
            audit=audit,
            audit_file=audit_file,
            exclude_ranks=exclude_ranks,
            compare_every=compare_every,
            replay_every=replay_every,
            aggregate_in="backward",
            buffers=buffers,
            exchangeable=exchangeable,
        )
        self.max_errors = max_errors

    @property
    def launcher(self) -> Any:
        return convert_launcher(super().launcher)

    @property
    def f(self) -> int:
        """Number of ranks that may be malicious or broken."""
        return self.reducer._rule.count_outvoted_ranks(self.world_size)

    @property
    def completes_gradients(self) -> bool:
        """Whether a rank whose backward pass fails completes it, as with DDP."""
        return self._backward_tracker is not None

    def __verdict__(self) -> Verdict | None:
        return self.reducer.__verdict__()

    def __getstate__(self) -> dict[str, Any]:
        """Return the state without DDP's wrapper, whose hooks belong to this process. Each `fit` wraps anew."""
        state = super().__getstate__() | {"_backward_tracker": None, "_stall_watch": None}
        for name, value in state.items():
            if isinstance(value, DistributedDataParallel):
                state[name] = value.module
        return state

    # Before training

    def connect(self, model: Any) -> None:
        """Make the ranks agree on metrics around the module's hooks, before callbacks read them."""
        internals.check_lightning(model)
        super().connect(model)
        self._backward_tracker = None
        self._has_stepped = False  # whether any step of an optimizer went through this strategy
        self._audit_logger = AuditLogger(self.reducer, model)
        self._hooks = ModuleHooks(model, self.reducer, self._audit_logger)
        self._release_fetching()
        trainer = internals.get_trainer(model)
        if trainer is not None and trainer.state.status == "running" and trainer.state.fn != "predict":
            self._fetching = Fetching(trainer)

    def setup(self, trainer: Any) -> None:
        """Reject unsupported settings, and replace DDP's reduction."""
        self._stop_stall_watch()
        keep_saved_step(trainer)
        if is_fit := trainer.state.fn == "fit":
            checks.check_strategy(self)
        super().setup(trainer)
        assert self.model is not None
        if is_fit:
            check_optimizers(trainer.optimizers)
            record_ending(self.reducer.fault_log, None)
            if not trainer.global_step:  # else the same Trainer goes on
                begin_training(self.reducer.fault_log, self.reducer.record)
            self.reducer.fault_log.trainer = trainer
            self.reducer.attach(self.model, overlap=checks.can_overlap(trainer))
            self.reducer.load_gradient_buffers(trainer.optimizers)
            wrap_method(trainer, "save_checkpoint", partial(self._compare_and_save, trainer))
            wrap_method(internals.get_checkpoint_connector(trainer), "dump_checkpoint", self._dump_with_stream_starts)
            wrap_method(trainer.fit_loop, "on_run_end", self._compare_and_end_fit)
            wrap_method(trainer.fit_loop.epoch_loop.automatic_optimization, "run", self._hooks.run_optimization)
            if isinstance(self.model, DistributedDataParallel):
                self._backward_tracker = BackwardTracker(self.model)
            for buffers in self.reducer.buffer_agreements:  # Lightning's DDP sends none under manual optimization
                buffers.is_broadcast &= trainer.lightning_module.automatic_optimization
                buffers.shared &= bool(self.f or trainer.lightning_module.automatic_optimization)
        if self._run is not None:
            self._run.patches.close()
        world: Any = dist.group.WORLD
        cursor = StreamCursor() if self._fetching is None else self._fetching.cursor
        self._run = RunAgreement(trainer, self.f, world, self.reducer._rule, cursor)
        self._failures = FailureHandler(self, self._run, self._backward_tracker, is_sharded(self.model))
        self._hooks.failures = self._failures
        if self._fetching is not None:
            self._fetching.failures = self._failures
            if self._fetching.has_asked_samplers:
                self.reducer._rule.log_choice()
        if is_fit:
            self._stream_starts = self._run.stream_starts
            self._start_stall_watch(trainer)
            if self.f:
                log_robust_names(trainer, "rank")

    def _start_stall_watch(self, trainer: Any) -> None:
        watch = self._stall_watch = StallWatch(trainer, self.reducer.fault_log, self._list_unfit_ranks)
        watch.judge.stall_timeout = self._stall_timeout
        watch.time_method(self._run, "agree_on_metrics")
        watch.time_method(self._run, "agree_on_epoch")

        if self._fetching is not None:
            self._fetching.cursor.note_progress = watch.note_progress
            watch.time_method(self._fetching, "vote_on_step")
        if isinstance(self.model, DistributedDataParallel):
            self.reducer._wrap_reduction(lambda reduce_bucket: partial(watch.send_bucket, reduce_bucket))

    def _stop_stall_watch(self) -> None:
        if self._stall_watch is not None:
            self._stall_watch.stop(sys.exception())
            self._stall_watch = None

    def _list_unfit_ranks(self) -> set[int]:
        diverged = {rank for check in self.reducer._step_ending.checks for rank in check.suspects}
        return diverged | self.reducer.monitor.list_all_exclusions()

    def _release_fetching(self) -> None:
        if self._fetching is not None:
            self._fetching.release()
            self._fetching = None

    def configure_ddp(self) -> None:
        """Let gradients be views of DDP's buckets by default. This saves the memory that received gradients take."""
        internals.get_ddp_options(self).setdefault("gradient_as_bucket_view", True)
        with allow_sync_batch_norm_on_cpu():  # the reducer replaces its forward pass
            super().configure_ddp()

    def process_dataloader(self, dataloader: Any) -> Any:
        """Return the loader as it is. With FSDP, raise SpecError unless all ranks predict as many batches."""
        dataloader = super().process_dataloader(dataloader)
        if self._run is not None and self._run.trainer.predicting and self._failures.is_sharded:
            length = find_length(dataloader)
            lengths = self._run.agreement.gather_counts(NO_LENGTH if length is None else length)
            if len(set(lengths)) > 1:
                raise SpecError(f"with FSDP, all ranks must predict as many batches, got {lengths}: pad the data")
        return dataloader

    # Steps

    def batch_to_device(self, batch: Any, *args: Any, **kwargs: Any) -> Any:
        """Move a batch to a device. If that fails, the batch is missing on this rank.

        Instead of a missing batch, hooks get the last one again. With FSDP or manual optimization the step does
        too, since the other ranks need this one within it. It counts neither for gradients nor for metrics.
        """
        if self._run is None or self._run.trainer.predicting:
            return self.move_batch(batch, *args, **kwargs)
        return self._failures.move_or_repeat_batch(self.move_batch, batch, *args, **kwargs)

    def move_batch(self, batch: Any, *args: Any, **kwargs: Any) -> Any:
        """Move a batch as Lightning does."""
        return super().batch_to_device(batch, *args, **kwargs)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a training step. If it fails, this rank has no gradient, and continues with the others."""
        assert self._run is not None
        trainer, module = self._run.trainer, self._run.trainer.lightning_module
        step, count = module.training_step, trainer.global_step + 1
        self.reducer.weigh = count % WEIGH_EVERY_STEPS == 0 or count % max(1, trainer.log_every_n_steps) == 0

        @wraps(step)
        def run_guarded_step(*args: Any, **kwargs: Any) -> Any:  # within DDP's forward, which prepares its backward
            return self._failures.run_training_step(step, *args, **kwargs)

        with replace_method(module, "training_step", run_guarded_step), self._run.limit_metric_requests():
            output = self._failures.run_forward(super().training_step, *args, **kwargs)
        if not module.automatic_optimization:
            self._run.agree_on_metrics(on_step=True)
            if not self._has_stepped and self.reducer.record.steps:  # it bypasses Lightning's wrapper of optimizers
                self._audit_logger.log_step(self.reducer.audit)
        return output

    def pre_backward(self, closure_loss: Any) -> None:
        """Ignore this rank's gradient if its batch is a repeated one.

        The loss is not judged: that of a fully masked batch is NaN, but its gradient is zero, and counts as in DDP.
        """
        if self._run is not None and self._failures.missing_batch is not None:
            self._failures.own.discard_gradient()
        if self._run is not None and not closure_loss.is_cpu:
            self._run.logged.start_copy()  # this saves `agree_on_metrics` a wait for the GPU
        note_scaler(getattr(self.precision_plugin, "scaler", None))
        super().pre_backward(closure_loss)

    def backward(self, closure_loss: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Run a backward pass. If it fails, this rank has no gradient, and continues with the others."""
        if self._run is None:  # `manual_backward` outside of a run
            return super().backward(closure_loss, *args, **kwargs)
        if is_automatic := self._run.trainer.lightning_module.automatic_optimization:
            self._run.send_metric_states()
        closure_loss = self._failures.run_backward(super().backward, closure_loss, *args, **kwargs)
        self.reducer._step_ending.end_backward()  # with a static graph and manual optimization, the first one is late
        if is_automatic and internals.is_accumulating(self._run.trainer):
            self._run.agree_on_metrics(on_step=True)  # callbacks read the metrics, though no optimizer steps
        return closure_loss

    def optimizer_step(self, optimizer: Any, closure: Any, model: Any = None, **kwargs: Any) -> Any:
        """End the reduction after the backward pass, before the gradients are unscaled, clipped and applied."""

        def run_closure_and_reduce() -> Any:
            scaler = getattr(self.precision_plugin, "scaler", None)
            unread_scale = 1.0 if scaler is None else copy_scale(scaler)
            result, scale = closure(), float(unread_scale)
            audit = self.reducer.reduce(optimizer, scale)
            self._failures.raise_if_all_ranks_fail(audit.skipped)
            assert self._run is not None
            self._run.agree_on_metrics(on_step=True)
            self._audit_logger.log_step(audit, optimizer)
            return result

        self._has_stepped = True
        return super().optimizer_step(optimizer, run_closure_and_reduce, model, **kwargs)

    def on_validation_start(self) -> None:
        """Let all ranks validate the same model."""
        self._hooks.agree_on_buffers()
        self._begin_evaluation()
        super().on_validation_start()

    def on_test_start(self) -> None:
        """Let all ranks count the steps of a test alike."""
        self._begin_evaluation()
        super().on_test_start()

    def _begin_evaluation(self) -> None:
        if self._run is not None:
            self._failures.collectives.begin_phase(is_training=False)

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a validation step. If it fails, this rank has no metrics of the batch."""
        return self._failures.run_evaluation_step(super().validation_step, *args, **kwargs)

    def test_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a test step. If it fails, all ranks raise at the end of the test."""
        return self._failures.run_evaluation_step(super().test_step, *args, **kwargs)

    # Checkpoints

    def _compare_and_save(self, trainer: Any, save: Method, *args: Any, **kwargs: Any) -> Any:
        """Heal the replicas before the Trainer reads them. After an error, the other ranks may be anywhere."""
        if not trainer.interrupted and not self._has_left_others():
            self.reducer.compare_replicas()
        return save(*args, **kwargs)

    def _dump_with_stream_starts(self, dump: Method, *args: Any, **kwargs: Any) -> Any:
        checkpoint = dump(*args, **kwargs)
        if any(self._stream_starts):
            checkpoint[STARTS_KEY] = list(self._stream_starts)
        return checkpoint

    def _compare_and_end_fit(self, end_fit: Method) -> Any:
        """Heal the replicas before `on_train_end`, in which programs may change those of rank 0 alone."""
        self.reducer.compare_replicas(ends_training=True)
        if self._fetching is not None and self._fetching.cursor.has_ended:
            log_unread_tails(self._stream_starts)
        return end_fit()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return the module's state, with another rank's value of each buffer that is an outlier on this one."""
        with ExitStack() as stack:
            for buffers in self.reducer.buffer_agreements:
                stack.enter_context(buffers.lend_agreed_values())
            return super().lightning_module_state_dict()

    def save_checkpoint(self, checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Add the aggregator's state to a checkpoint. Every rank must call this."""
        if "optimizer_states" in checkpoint:
            with IS_ALONE.set(self._has_left_others()):
                checkpoint["byzflow"] = self.reducer.state_dict()
        super().save_checkpoint(checkpoint, *args, **kwargs)

    def barrier(self, *args: Any, **kwargs: Any) -> None:
        """Wait for all ranks, unless this rank has left them: with an error in a step, or to requeue the job."""
        if not self._has_left_others():
            super().barrier(*args, **kwargs)

    def _has_left_others(self) -> bool:
        if self._run is None:
            return False
        error = sys.exception()
        if self._run.trainer.interrupted and error is not None and is_group_error(error):  # another rank has left
            return True
        return self._failures.collectives.has_left_others or self._run.requeue.saves_alone

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Load a checkpoint, with the aggregator's state."""
        checkpoint = super().load_checkpoint(*args, **kwargs)
        if "byzflow" in checkpoint:
            state = dict(checkpoint["byzflow"])
            trainer = internals.get_trainer(self.lightning_module) if self.lightning_module is not None else None
            if trainer is not None and trainer.state.fn != "fit":  # a test of the best model keeps the whole verdict
                state.pop("evidence", None)
            self.reducer.load_state_dict(state)
        if self._fetching is not None:
            self._fetching.cursor.move_to(read_start(checkpoint))
        return checkpoint

    def on_exception(self, exception: BaseException) -> None:
        """Set the exit code after SIGTERM. Report a lasting error of the device, which a GPU raises late."""
        if self._run is not None:
            if self._run.trainer.state.fn == "fit":
                record_ending(self.reducer.fault_log, exception)
            self._run.termination.set_exit_code(exception)
            if is_lasting_error(exception, self.root_device):
                self.reducer.fault_log.report_fatal_error(exception)
        super().on_exception(exception)

    def teardown(self) -> None:
        """Log the verdict of a training, and restore the module's own hooks."""
        self._stop_stall_watch()
        if self._run is not None:
            self._run.termination.raise_if_unanswered()  # the Trainer then calls this method again
        self._release_fetching()
        if self._backward_tracker is not None:
            self._backward_tracker.release()
        if self._run is not None:
            self._audit_logger.log_verdict()
            self._run.patches.close()
            self._run = self._hooks.failures = self.reducer.fault_log.trainer = None
            del self._failures  # it holds batches, and the process group, which cannot be pickled
        if self.lightning_module is not None:
            unwrap_methods(self.lightning_module)
        super().teardown()


# Pickles use the longer names. With both packages, `RobustDDPStrategy` is that of `lightning`.
if "pytorch_lightning" in INSTALLED_PACKAGES:
    RobustDDPStrategy = RobustDDPStrategy_pytorch_lightning = register_strategy_class(RobustRanks, "pytorch_lightning")
if "lightning.pytorch" in INSTALLED_PACKAGES:
    RobustDDPStrategy = RobustDDPStrategy_lightning = register_strategy_class(RobustRanks, "lightning.pytorch")
