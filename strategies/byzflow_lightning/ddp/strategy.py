"""DDP and FSDP strategies that protect the model and the run from malicious or broken ranks.

Callbacks, schedulers and checkpoints all decide by the trainer's metrics. The ranks agree on these metrics, so each
rank makes the same decisions by itself.
"""

from __future__ import annotations

from abc import ABC
from collections.abc import Callable
from contextlib import nullcontext
from functools import wraps
from importlib import import_module
from logging import getLogger
from traceback import clear_frames
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from byzflow import Operator
from byzflow.errors import ByzflowError, SpecError
from byzflow_lightning.ddp import hooks
from byzflow_lightning.ddp.failed_backward import BackwardTracker
from byzflow_lightning.ddp.launchers import LAUNCHERS
from byzflow_lightning.ddp.loaders import EvenLoader, MissingBatch, SizedLoader, count_batches
from byzflow_lightning.ddp.reports import AuditLogger
from byzflow_lightning.ddp.run_agreement import RunAgreement
from byzflow_lightning.packages import INSTALLED_PACKAGES
from byzflow_lightning.reducer import checks as refusals
from byzflow_lightning.reducer.agreement import combine_robustly
from byzflow_lightning.reducer.collectives import Trust
from byzflow_lightning.reducer.fsdp import is_sharded
from byzflow_lightning.reducer.loss_scale import note_scaler
from byzflow_lightning.reducer.robust_reducer import RobustReducer

if TYPE_CHECKING:
    from lightning.pytorch.strategies import DDPStrategy as Base
else:
    Base = ABC  # the first base of Lightning's strategies too: else no DDPStrategy could become a robust one

log = getLogger("byzflow_lightning")
MAX_ERRORS = 100
WEIGHED = 10  # steps from one in which the ranks' weights are found to the next, where they cost something
EPOCH_ENDS = ("on_train_epoch_end", "on_validation_epoch_end", "on_test_epoch_end")


class RobustRanks(Base):
    """Train with DDP though up to f ranks are malicious or broken.

        Trainer(strategy=RobustDDPStrategy(f=1), devices=4)
        Trainer(strategy="robust_ddp", devices=4)            # the same

    Robust are the gradients, the buffers, the learning rates, and the metrics by which callbacks and schedulers
    decide. A rank whose step raises an error, or which has no data left, has no gradient, and trains on.

    Parameters
    ----------
    aggregator : a spec such as "nnm | trimmed_mean", or an operator; by default "arc | caf".
    f : ranks that may be malicious or broken. The default aggregator needs 2f + 1 ranks.
    trust : "shard" (each rank aggregates its share of the coordinates and is believed) or "gather" (each rank
        gets all gradients and believes nobody; n times the memory and the bytes).
    audit : whether to find each rank's weight. False saves the time; then the log and the loggers name rejected ranks,
        and none for its weight.
    max_errors : the run ends after so many steps in a row, >= 1, in which one rank raises. It also ends if all ranks
        have NaN or Inf in these steps.
    ddp : options of Lightning's DDPStrategy.

    Attributes
    ----------
    reducer : the `RobustReducer` at work; its `audit` tells of the last step, its `record` of all.

    Raises
    ------
    SpecError : the aggregator does not read, protects nobody, or cannot run in this way; or, when training starts,
        the model, its optimizers or options do not go with it.
    NotEnoughSenders : when training starts: too few ranks for the aggregator.
    """

    reducer: RobustReducer
    max_errors: int
    _run_agreement: RunAgreement | None = None
    _gradients: BackwardTracker | None = None

    def __init__(
        self,
        aggregator: str | Operator | None = None,
        f: int | None = None,
        *,
        trust: Trust = "shard",
        audit: bool = True,
        max_errors: int = MAX_ERRORS,
        **ddp: Any,
    ) -> None:
        super().__init__(**ddp)
        check_max_errors(max_errors)
        self.reducer = RobustReducer(aggregator, f, trust=trust, audit=audit)
        self.max_errors = max_errors

    # Before training

    def connect(self, model: Any) -> None:
        """Make the ranks agree on metrics around the module's hooks, before callbacks read them."""
        super().connect(model)
        self._gradients = None
        self._error: Exception | None = None  # of this rank, since the last step of an optimizer
        self._errors = 0  # training steps with an error, in a row
        self._idle = 0  # training steps without any gradient, in a row
        self._sharded = False  # whether each step needs all ranks, as with FSDP
        self._batches: dict[Any, Any] = {}  # the last one of each stage
        self._missing: MissingBatch | None = None  # why the batch of this step is not a new one
        self._skips = False  # whether training_step returned None, as it may
        self._failed = 0  # evaluation steps with an error
        self._has_stepped = False  # whether any step of an optimizer went through this strategy
        self._reports = AuditLogger(self.reducer, model)
        for name in EPOCH_ENDS:
            hooks.wrap_method(model, name, self._with_epoch_agreement)
        hooks.wrap_method(model, "on_train_batch_end", self._with_step_agreement)
        hooks.wrap_method(model, "_on_before_batch_transfer", _unless_missing)

    def setup(self, trainer: Any) -> None:
        """Reject unsupported settings, and replace DDP's reduction."""
        fits = trainer.state.fn == "fit"
        if fits:
            refusals.check_strategy(self)
        super().setup(trainer)
        assert self.model is not None
        self._sharded = is_sharded(self.model)
        if fits:
            refusals.check_optimizers(trainer.optimizers)
            self.reducer.attach(self.model, overlap=refusals.can_overlap(trainer))
            self.reducer.load_slots(trainer.optimizers)
            if isinstance(self.model, DistributedDataParallel):
                self._gradients = BackwardTracker(self.model)
            for buffers in self.reducer.buffers():  # under manual optimization, Lightning's DDP does not send them
                buffers.shared &= bool(self.f or trainer.lightning_module.automatic_optimization)
        self._release_metrics()
        world: Any = dist.group.WORLD
        self._run_agreement = RunAgreement(trainer, self.f, world, self.root_device)

    def _configure_launcher(self) -> None:
        super()._configure_launcher()
        if kind := LAUNCHERS.get(type(self._launcher)):
            self._launcher.__class__ = kind

    def configure_ddp(self) -> None:
        """Let gradients be views of DDP's buckets by default. This saves the memory that received gradients take."""
        self._ddp_kwargs.setdefault("gradient_as_bucket_view", True)
        super().configure_ddp()

    def process_dataloader(self, dataloader: Any) -> Any:
        """Return a loader that goes on where a batch cannot be read.

        In training, all ranks make as many steps, and a missing batch gives no gradient. In validation, test and
        prediction each sample counts once.
        """
        dataloader = super().process_dataloader(dataloader)
        if self._run_agreement is None:  # a program that loads its data before the Trainer runs
            return dataloader
        trainer, gather, own = self._module.trainer, self._run.gather_counts, count_batches(dataloader)
        if trainer.predicting and not self._sharded:
            return dataloader
        lengths = gather(own)
        if trainer.predicting:
            if len(set(lengths)) > 1:
                raise SpecError(f"with FSDP, all ranks must predict as many batches, got {lengths}: pad the data")
            return dataloader
        if (trainer.evaluating or trainer.sanity_checking) and not self._sharded:
            if own < 0:
                return EvenLoader(dataloader, None, bool)
            return SizedLoader(dataloader, own or int(any(lengths)), bool)  # without a batch, it would skip the hooks
        f = 0 if trainer.evaluating or trainer.sanity_checking else self.f
        if max(lengths) < 0:
            return EvenLoader(
                dataloader, None, lambda more: sum(count > 0 for count in self._run.gather_counts(more)) > f
            )
        length = int(combine_robustly(lengths, len(lengths), f, "max"))
        if self.is_global_zero and len(set(lengths)) > 1:
            log.warning("ranks have %s batches: all make %d steps, without a gradient where data lack", lengths, length)
        return SizedLoader(dataloader, length, bool)

    @property
    def _module(self) -> Any:
        return self.lightning_module

    @property
    def _run(self) -> RunAgreement:
        assert self._run_agreement is not None
        return self._run_agreement

    @property
    def f(self) -> int:
        """Number of ranks that may be malicious or broken."""
        return self.reducer.withstands(self.world_size)

    @property
    def completes_gradients(self) -> bool:
        """Whether a rank whose backward pass fails completes it, as with DDP."""
        return self._gradients is not None

    # Steps

    def batch_to_device(self, batch: Any, *args: Any, **kwargs: Any) -> Any:
        """Move a batch to a device. If that fails, the batch is missing on this rank.

        In the place of a missing batch, hooks get the last one again. With FSDP or manual optimization the step does
        too, since the other ranks need this one within it. It counts neither for gradients nor for metrics.
        """
        trainer = self._module.trainer
        if trainer.predicting or self._run_agreement is None:
            return super().batch_to_device(batch, *args, **kwargs)
        if not isinstance(batch, MissingBatch):
            try:
                batch = self._batches[trainer.state.stage] = super().batch_to_device(batch, *args, **kwargs)
            except Exception as error:
                batch = MissingBatch.from_error(error)
        self._missing = batch if isinstance(batch, MissingBatch) else None
        return self._batches.get(trainer.state.stage, batch)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a training step. If it fails, this rank has no gradient, and continues with the others."""
        module = self._module
        own, step = vars(module).get("training_step"), module.training_step
        steps = module.trainer.global_step + 1
        self.reducer.weigh = steps % WEIGHED == 0 or steps % max(1, module.trainer.log_every_n_steps) == 0
        run = self._run_whole_step if self._sharded or not module.automatic_optimization else self._try_step

        @wraps(step)
        def guarded(*args: Any, **kwargs: Any) -> Any:  # within DDP's forward, which prepares its backward
            return run(step, *args, **kwargs)

        vars(module)["training_step"] = guarded
        try:
            output = super().training_step(*args, **kwargs)
        finally:
            vars(module).pop("training_step")
            if own is not None:
                vars(module)["training_step"] = own
        if not module.automatic_optimization:
            self._run.agree_on_metrics(on_step=True)
            if not self._has_stepped and self.reducer.record.steps:  # it steps past Lightning's wrapper
                self._reports.log_step(self.reducer.audit)
        return output

    def _try_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Return the loss of a step, or else one that lets this rank join the backward pass without counting."""
        try:
            if self._missing is not None:
                raise self._missing
            output = step(*args, **kwargs)
            self._skips = output is None
            if output is not None:
                return output
        except StopIteration:
            raise
        except Exception as error:
            self._no_gradient(error)
        self.reducer.sound = False
        return torch.stack([p.sum() for p in self._module.parameters() if p.requires_grad]).sum() * 0.0

    def _run_whole_step(self, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        """Run a step that communicates within itself, so that an error must end the run."""
        if isinstance(batch, MissingBatch):
            raise batch.__cause__ or batch
        if self._missing is not None:
            self._no_gradient(self._missing)
        with nullcontext() if self._missing is None else self._run.exclude_from_metrics():
            output = step(batch, *args, **kwargs)
        if output is None and self._module.automatic_optimization:
            raise ByzflowError("training_step returned None: with FSDP, each rank must always return a loss")
        return output

    def _no_gradient(self, error: Exception) -> None:
        """Log the error, and end the run after too many in a row."""
        clear_frames(error.__traceback__)  # which hold the activations
        self._run.note_failure()
        if isinstance(error, MissingBatch):
            error = error.__cause__ if isinstance(error.__cause__, Exception) else error
        self._error = error
        self._errors += 1
        if self._errors > self.max_errors and not isinstance(error, MissingBatch):  # data that end are no error
            log.error("rank %d ends the run after %d errors in a row", self.global_rank, self._errors)
            raise error
        if self._errors.bit_count() == 1:  # the 1st, 2nd, 4th ... of a row
            log.warning("rank %d has no gradient: %r", self.global_rank, error)

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a validation step. If it fails, this rank has no metrics of the batch."""
        return self._evaluated(super().validation_step, *args, **kwargs)

    def test_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a test step. If it fails, this rank has no metrics of the batch."""
        return self._evaluated(super().test_step, *args, **kwargs)

    def _evaluated(self, step: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
        missing, self._missing, output = self._missing, None, None
        if self._sharded:  # an error ends the run: the other ranks wait for this one
            if isinstance(batch, MissingBatch):
                raise batch.__cause__ or batch
            with nullcontext() if missing is None else self._run.exclude_from_metrics():
                return step(batch, *args, **kwargs)
        error = missing and missing.__cause__
        if missing is None:
            try:
                output = step(batch, *args, **kwargs)
            except StopIteration:
                raise
            except Exception as step_error:
                error = step_error
        if isinstance(error, Exception):
            self._run.note_failure(error)
            self._failed += 1
            if self._failed.bit_count() == 1:
                log.warning("rank %d has no metrics of a batch: %r", self.global_rank, error)
        elif missing is not None:
            self._run.note_failure()
        self._run.agree_on_evaluation_step()
        return output

    def pre_backward(self, closure_loss: Any) -> None:
        """Ignore this rank's gradient if its batch is a repeated one, or its loss is NaN.

        The mean over an empty batch is NaN, but its gradient is zero and would count.
        """
        if self._missing is not None or bool(closure_loss.isnan().any()):
            self.reducer.sound = False
        note_scaler(getattr(self.precision_plugin, "scaler", None))
        super().pre_backward(closure_loss)

    def backward(self, closure_loss: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Run a backward pass. If it fails, this rank has no gradient, and continues with the others."""
        module, errors = self._module, self._errors
        if module.automatic_optimization:
            self._run.send_metric_states()
        sound = self.reducer.sound and self._missing is None
        if self._gradients is not None:
            self._gradients.begin_backward()
        try:
            closure_loss = super().backward(closure_loss, *args, **kwargs)
        except Exception as error:
            if self._gradients is None or isinstance(error, ByzflowError | dist.DistError):
                raise
            self._no_gradient(error)
            self.reducer.sound = False
            self._gradients.fill_missing_gradients(closure_loss)
        if sound and errors == self._errors:
            self._errors = 0
        if module.automatic_optimization and module.trainer.fit_loop._should_accumulate():
            self._run.agree_on_metrics(on_step=True)  # callbacks read the metrics, though no optimizer steps
        return closure_loss

    def optimizer_step(self, optimizer: Any, closure: Any, model: Any = None, **kwargs: Any) -> Any:
        """End the reduction after the backward pass, before the gradients are unscaled, clipped and applied."""

        def reduced() -> Any:
            result = closure()
            self._end_reduction(optimizer)
            return result

        self._has_stepped = True
        return super().optimizer_step(optimizer, reduced, model, **kwargs)

    def _end_reduction(self, optimizer: Any) -> None:
        scaler = getattr(self.precision_plugin, "scaler", None)
        scale = 1.0 if scaler is None else float(scaler.get_scale())
        audit = self.reducer.reduce(optimizer, scale)
        error, self._error = self._error, None
        if audit.skipped and error is not None:
            raise error  # no rank has a gradient: it is the program
        self._idle = self._idle + 1 if audit.skipped and scale <= 1 else 0
        checked = self._idle and self._idle % self.max_errors == 0
        if (
            checked and self._run.gather_counts(self._skips).count(0) > self.f
        ):  # so that f ranks alone cannot end the run
            why = "the loss or the gradient is NaN or Inf"
            raise ByzflowError(f"no rank had a usable gradient in {self._idle} steps in a row: {why}")
        self._run.agree_on_metrics(on_step=True)
        self._reports.log_step(audit, optimizer)

    # Agreement

    def _with_step_agreement(self, hook: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Run `on_train_batch_end`, and agree on the metrics and decisions of it and the callbacks."""
        self._missing = None
        hook(*args, **kwargs)
        if self._run_agreement is not None:
            self._run.agree_on_metrics(on_step=True)
            self._run.clear_estimates()

    def _with_epoch_agreement(self, hook: Callable[[], Any]) -> None:
        """Run a hook at the end of an epoch. Before and after it, agree on the metrics that were logged."""
        if self._run_agreement is None:
            hook()
            return
        self._run.agree_on_metrics(on_step=False)
        hook()
        self._run.agree_on_metrics(on_step=False)
        self._run.clear_estimates()
        if self._module.trainer.training:
            self._agree_on_buffers()
            self._reports.log_epoch_summary(self.f)

    def _agree_on_buffers(self) -> None:
        """Agree on buffers that have changed since the backward pass, before they are evaluated or saved."""
        for buffers in self.reducer.buffers() if self._module.trainer.state.fn == "fit" else ():
            buffers.agree_on_values()

    def on_validation_start(self) -> None:
        """Let all ranks validate the same model."""
        self._agree_on_buffers()
        super().on_validation_start()

    # Checkpoints

    def save_checkpoint(self, checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Add the aggregator's state to a checkpoint. Every rank must call this."""
        if "optimizer_states" in checkpoint:
            checkpoint["byzflow"] = self.reducer.state_dict()
        super().save_checkpoint(checkpoint, *args, **kwargs)

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Load a checkpoint, with the aggregator's state."""
        checkpoint = super().load_checkpoint(*args, **kwargs)
        if "byzflow" in checkpoint:
            self.reducer.load_state_dict(checkpoint["byzflow"])
        return checkpoint

    def teardown(self) -> None:
        """Tell the weights of a training, and restore the module's own hooks."""
        if self._gradients is not None:
            self._gradients.release()
        if self._run_agreement is not None:  # not so in a process that spawns the ranks, or after a refusal
            self._batches.clear()
            self._reports.log_mean_weights()
        self._release_metrics()
        if self.lightning_module is not None:
            hooks.unwrap_methods(self.lightning_module)
        super().teardown()

    def _release_metrics(self) -> None:
        if self._run_agreement is not None:
            self._run_agreement.release()
        self._run_agreement = None


def _unless_missing(hook: Callable[..., Any], batch: Any, *args: Any, **kwargs: Any) -> Any:
    return batch if isinstance(batch, MissingBatch) else hook(batch, *args, **kwargs)


STRATEGIES: dict[type, type] = {}
"""DDPStrategy of each installed Lightning package -> its robust version."""

for package in INSTALLED_PACKAGES:
    strategies = import_module(f"{package}.strategies")
    made = type("RobustDDPStrategy", (RobustRanks, strategies.DDPStrategy), {"__doc__": RobustRanks.__doc__})
    made.__module__, made.__qualname__ = __name__, f"RobustDDPStrategy_{package.partition('.')[0]}"
    globals()[made.__qualname__] = STRATEGIES[strategies.DDPStrategy] = made  # spawned ranks look it up there
    for name, start in (("robust_ddp", "popen"), ("robust_ddp_spawn", "spawn"), ("robust_ddp_notebook", "fork")):
        about = "DDP in which one malicious or broken rank steers nothing"
        strategies.StrategyRegistry.register(name, made, about, override=True, f=1, start_method=start)

RobustDDPStrategy = next(iter(STRATEGIES.values()))


def check_max_errors(value: Any) -> None:
    """Raise SpecError unless it is an int >= 1."""
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise SpecError(f"max_errors must be an int >= 1, got {value!r}")


def make_robust(strategy: Any, reducer: RobustReducer, max_errors: int) -> None:
    """Turn an existing DDPStrategy into a robust one.

    Raises SpecError if it is another strategy, or is robust already.
    """
    refusals.check_strategy(strategy)
    if getattr(strategy, "reducer", reducer) is not reducer:
        raise SpecError("the training is robust twice: leave out a RobustDDP, or the RobustDDPStrategy")
    if not isinstance(strategy, RobustRanks):
        kind = type(strategy)
        strategy.__class__ = STRATEGIES.get(kind) or type(f"Robust{kind.__name__}", (RobustRanks, kind), {})
    strategy.reducer, strategy.max_errors = reducer, max_errors
