"""DDP and FSDP strategies that protect the model and the run from malicious or broken ranks.

Callbacks, schedulers and checkpoints all decide by the trainer's metrics. The ranks agree on these metrics, so each
rank makes the same decisions by itself.
"""

from __future__ import annotations

from abc import ABC
from collections.abc import Callable
from functools import update_wrapper, wraps
from importlib import import_module
from logging import getLogger
from traceback import clear_frames
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from byzflow import Operator
from byzflow.errors import ByzflowError, SpecError
from byzflow.participation import Repeats
from byzflow_lightning import metrics, refusals
from byzflow_lightning.agreement import Agreement, agreed
from byzflow_lightning.exchange import Trust, from_all
from byzflow_lightning.failed_backward import Gradients
from byzflow_lightning.fsdp import is_sharded
from byzflow_lightning.loaders import EvenLoader, Missing, SizedLoader
from byzflow_lightning.packages import INSTALLED
from byzflow_lightning.robust_reducer import RobustReducer
from byzflow_lightning.step_audit import StepAudit

if TYPE_CHECKING:
    from lightning.pytorch.strategies import DDPStrategy as Base
else:
    Base = ABC  # the first base of Lightning's strategies too: else no DDPStrategy could become a robust one

log = getLogger("byzflow_lightning")
MAX_ERRORS = 100
WEIGHED = 10  # steps from one in which the ranks' weights are found to the next, where they cost something
EPOCH_ENDS = ("on_train_epoch_end", "on_validation_epoch_end", "on_test_epoch_end")


def group() -> Any:
    """Return the process group of all ranks."""
    return dist.group.WORLD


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
        """Make the ranks agree on metrics after the module's hooks, before callbacks read them."""
        super().connect(model)
        self._agreement: Agreement | None = None
        self._gradients: Gradients | None = None
        self._error: Exception | None = None  # the last of this rank
        self._errors = 0  # training steps with an error, in a row
        self._idle = 0  # training steps without any gradient, in a row
        self._sharded = False  # whether each step needs all ranks, as with FSDP
        self._batches: dict[Any, Any] = {}  # the last one of each stage, with FSDP
        self._skips = False  # whether training_step returned None, as it may
        self._failed = 0  # evaluation steps with an error, since the last agreement
        self._reduced: set[int] = set()  # optimizers whose gradients were reduced before they were clipped by hand
        self._stops = False  # whether the ranks agreed to stop, and whether this one wants to
        self._wants_to_stop = False
        self._repeats = Repeats()
        metrics.stay_silent(model.trainer)
        for name in EPOCH_ENDS:
            vars(model)[name] = Hook(model, name, self._and_agree)
        vars(model)["on_train_batch_end"] = Hook(model, "on_train_batch_end", self._and_wait)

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
            self.reducer.attach(self.model, overlap=refusals.overlaps(trainer))
            self.reducer.load_slots(trainer.optimizers)
            if isinstance(self.model, DistributedDataParallel):
                self._gradients = Gradients(self.model)
            if not trainer.lightning_module.automatic_optimization:
                vars(trainer.lightning_module)["clip_gradients"] = Hook(
                    trainer.lightning_module, "clip_gradients", self._reduce_and_clip
                )

    def _configure_launcher(self) -> None:
        super()._configure_launcher()
        if kind := LAUNCHERS.get(type(self._launcher)):
            self._launcher.__class__ = kind

    def configure_ddp(self) -> None:
        """Let gradients be views of DDP's buckets by default. This saves the memory that received gradients take."""
        self._ddp_kwargs.setdefault("gradient_as_bucket_view", True)
        super().configure_ddp()

    def process_dataloader(self, dataloader: Any) -> Any:
        """Return a loader with the same number of batches on every rank. A missing batch gives no gradient."""
        dataloader = super().process_dataloader(dataloader)
        try:
            mine = len(dataloader)
        except (TypeError, NotImplementedError):
            mine = -1
        lengths = self._from_all(mine)
        if max(lengths) < 0:
            return EvenLoader(dataloader, None, lambda more: sum(self._from_all(more)) > self.f)
        length = int(agreed(lengths, len(lengths), self.f, "max"))
        if self.is_global_zero and len(set(lengths)) > 1:
            log.warning("ranks have %s batches: all make %d steps, without a gradient where data lack", lengths, length)
        return SizedLoader(dataloader, length, bool)

    @property
    def _module(self) -> Any:
        return self.lightning_module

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
        """Move a batch to a device. If that fails, the batch is missing on this rank."""
        if not isinstance(batch, Missing):
            try:
                batch = super().batch_to_device(batch, *args, **kwargs)
            except Exception as error:
                missing = Missing(repr(error))
                missing.__cause__ = error
                batch = missing
        return self._present(batch) if self._sharded else batch

    def _present(self, batch: Any) -> Any:
        """Return the batch for a step that all ranks must run, since FSDP needs each of them for each layer.

        In the place of a missing batch it is the last one again, as DistributedSampler does. In training it gives no
        gradient.
        """
        trainer = self._module.trainer
        if not isinstance(batch, Missing):
            self._batches[trainer.state.stage] = batch
        elif trainer.state.stage not in self._batches:
            raise batch
        elif trainer.training:
            self.reducer.sound = False
            self._no_gradient(batch)
        return self._batches[trainer.state.stage]

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a training step. If it fails, this rank has no gradient, and continues with the others."""
        module = self._module
        own, step = vars(module).get("training_step"), module.training_step
        steps = module.trainer.global_step + 1
        self.reducer.weigh = steps % WEIGHED == 0 or steps % max(1, module.trainer.log_every_n_steps) == 0

        @wraps(step)
        def tried(batch: Any, *rest: Any, **named: Any) -> Any:  # within DDP's forward, which prepares its backward
            if self._sharded:
                result = step(batch, *rest, **named)
                if result is None and module.automatic_optimization:
                    raise ByzflowError("training_step returned None: with FSDP, each rank must always return a loss")
                return result
            try:
                if isinstance(batch, Missing):
                    raise batch
                result = step(batch, *rest, **named)
                self._skips = result is None
                if result is not None or not module.automatic_optimization:
                    return result
            except StopIteration:
                raise
            except Exception as error:
                if not module.automatic_optimization:
                    raise
                self._no_gradient(error)
            self.reducer.sound = False
            return torch.stack([p.sum() for p in module.parameters() if p.requires_grad]).sum() * 0.0

        vars(module)["training_step"] = tried
        try:
            return super().training_step(*args, **kwargs)
        finally:
            vars(module).pop("training_step")
            if own is not None:
                vars(module)["training_step"] = own

    def _no_gradient(self, error: Exception) -> None:
        """Log the error, and end the run after too many in a row."""
        clear_frames(error.__traceback__)  # which hold the activations
        self._error = error
        self._errors += 1
        if self._errors > self.max_errors:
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
        if self._sharded:
            return step(batch, *args, **kwargs)  # an error ends the run: the other ranks wait for this one
        try:
            if isinstance(batch, Missing):
                raise batch
            return step(batch, *args, **kwargs)
        except StopIteration:
            raise
        except Exception as error:
            self._error = error
            self._failed += 1
            if self._failed.bit_count() == 1:
                log.warning("rank %d has no metrics of a batch: %r", self.global_rank, error)
            return None

    def pre_backward(self, closure_loss: Any) -> None:
        """Ignore this rank's gradient if its loss is NaN.

        The mean over an empty batch is NaN, but its gradient is zero and would count.
        """
        if bool(closure_loss.isnan().any()):
            self.reducer.sound = False
        super().pre_backward(closure_loss)

    def backward(self, closure_loss: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        """Run a backward pass. If it fails, this rank has no gradient, and continues with the others."""
        if self._gradients is None:
            return super().backward(closure_loss, *args, **kwargs)
        self._gradients.begin()
        try:
            return super().backward(closure_loss, *args, **kwargs)
        except (ByzflowError, dist.DistError):
            raise
        except Exception as error:
            self._no_gradient(error)
        self.reducer.sound = False
        self._gradients.complete(closure_loss)
        return closure_loss

    def optimizer_step(self, optimizer: Any, closure: Any, model: Any = None, **kwargs: Any) -> Any:
        """Aggregate the gradients after the backward pass, before they are unscaled, clipped and applied."""

        def reduced() -> Any:
            result = closure()
            if id(optimizer) in self._reduced:
                self._reduced.discard(id(optimizer))
            else:
                self._reduce(optimizer)
            return result

        return super().optimizer_step(optimizer, reduced, model, **kwargs)

    def _reduce_and_clip(self, clip: Callable[..., Any], optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        """Aggregate the gradients before the module clips them under manual optimization."""
        plain = getattr(optimizer, "optimizer", optimizer)
        self._reduce(plain)
        self._reduced.add(id(plain))
        return clip(optimizer, *args, **kwargs)

    def _reduce(self, optimizer: Any) -> None:
        scaler = getattr(self.precision_plugin, "scaler", None)
        scale = 1.0 if scaler is None else float(scaler.get_scale())
        if self.reducer.sound:
            self._errors = 0
        audit = self.reducer.reduce(optimizer, scale)
        if audit.skipped and self._errors and self._error is not None:
            raise self._error  # no rank has a gradient: it is the program
        self._idle = self._idle + 1 if audit.skipped and scale <= 1 else 0
        checked = self._idle and self._idle % self.max_errors == 0
        if checked and self._from_all(self._skips).count(0) > self.f:  # so that f ranks alone cannot end the run
            why = "the loss or the gradient is NaN or Inf"
            raise ByzflowError(f"no rank had a usable gradient in {self._idle} steps in a row: {why}")
        # Where more than f ranks overflow, the scale may be too large; below 1 it is not the scale.
        if scaler is not None and (audit.skipped or (len(audit.rejected) > self.f and scale > 1)):
            for p in (p for group in optimizer.param_groups for p in group["params"] if p.requires_grad):
                p.grad = torch.full_like(p, torch.inf)  # every rank's scaler skips the step and lowers the scale
        self._agree(on_step=True)
        self._report(optimizer, audit)

    # Agreement

    def _and_agree(self, hook: Callable[[], Any]) -> None:
        """Run a hook. Before and after it, agree on the metrics that were logged."""
        self._agree(on_step=False)
        hook()
        self._agree(on_step=False)
        if self._module.trainer.training:
            self._summarise()

    def _and_wait(self, hook: Callable[..., Any], *args: Any) -> None:
        """Run a hook, and delay its request to stop until the next agreement.

        If one rank left the epoch alone, all others would wait for it.
        """
        hook(*args)
        trainer = self._module.trainer
        if trainer.should_stop and not self._stops:
            self._wants_to_stop, trainer.should_stop = True, False

    def _agree(self, on_step: bool) -> None:
        """Set metrics, learning rates and the decision to stop to the same values on all ranks."""
        trainer = self._module.trainer
        if self._agreement is None:
            self._agreement = Agreement(self.f, group(), self.root_device)
        tensors = {f"{how} {name}": value for how, names, value in metrics.told(trainer, on_step) for name in names}
        rates = {
            f"min lr/{k}/{i}": group
            for k, optimizer in enumerate(trainer.optimizers if on_step else ())
            for i, group in enumerate(optimizer.param_groups)
            if isinstance(group["lr"], float)
        }
        found = self._agreement.on(
            {name: float(value) for name, value in tensors.items()}
            | {name: group["lr"] for name, group in rates.items()}
            | {"max stop": float(trainer.should_stop or self._wants_to_stop), "min failed": float(self._failed)}
        )
        trainer.should_stop = self._stops = found.pop("max stop") > 0
        if found.pop("min failed") > 0 and self._failed and self._error is not None:
            raise self._error  # all ranks fail: it is the program
        self._failed = 0
        for name, value in found.items():
            if name in rates:
                rates[name]["lr"] = value
            elif name in tensors:
                tensors[name].fill_(value)
            elif not name.startswith("min lr/"):
                metrics.add(trainer, name.partition(" ")[2], value)

    def _from_all(self, mine: int) -> list[int]:
        return from_all(torch.tensor([int(mine)], device=self.root_device), group()).flatten().tolist()

    # Reports

    def _report(self, optimizer: Any, audit: StepAudit) -> None:
        """Log the audit in steps that loggers record, and whenever a rank is rejected."""
        module, trainer = self._module, self._module.trainer
        index = next(k for k, each in enumerate(trainer.optimizers) if each is optimizer)
        if audit.rejected and self.is_global_zero and self._repeats.due(audit.rejected):
            log.warning("step %d: %s", trainer.global_step, audit.line())
        if not audit.rejected and (trainer.global_step + 1) % max(1, trainer.log_every_n_steps):
            return  # a call of `log` takes longer than the whole reduction of a small model
        prefix = "robust/" if len(trainer.optimizers) == 1 else f"robust/{index}/"
        values = {f"{prefix}weight/{rank}": weight for rank, weight in enumerate(audit.weights)}
        values |= {f"{prefix}seconds": audit.seconds, f"{prefix}skipped": float(audit.skipped)}
        module.log(f"{prefix}rejected", float(len(audit.rejected)), prog_bar=True, rank_zero_only=True)
        module.log_dict(values, rank_zero_only=True)

    def _summarise(self) -> None:
        """Log at the end of an epoch which ranks were rejected or ignored."""
        if self.is_global_zero and (line := self.reducer.record.line(self.f)):
            log.warning("epoch %d: so far %s", self._module.trainer.current_epoch, line)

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
        module = self.lightning_module
        if module is not None:
            for name, hook in list(vars(module).items()):
                if isinstance(hook, Hook):
                    del vars(module)[name]
            metrics.speak_again(module.trainer)
            trained = self.is_global_zero and module.trainer.state.fn == "fit"
            if trained and (line := self.reducer.record.least_weights()):
                log.warning(line)
        super().teardown()


class Hook:
    """Replacement for a module's hook that calls `around(hook, *args)`. Copies of the module have the plain hook."""

    def __init__(self, module: Any, name: str, around: Callable[..., Any] | None = None) -> None:
        self.module, self.name, self.around = module, name, around
        update_wrapper(self, getattr(type(module), name))

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        plain = getattr(type(self.module), self.name).__get__(self.module)
        return plain(*args, **kwargs) if self.around is None else self.around(plain, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return Hook, (self.module, self.name)


STRATEGIES: dict[type, type] = {}
"""DDPStrategy of each installed Lightning package -> its robust version."""
LAUNCHERS: dict[type, type] = {}
"""Launcher of each installed Lightning package -> the version that returns the reducer's record."""


class _BringsRecords(ABC):  # noqa: B024  # the first base of launchers too: else none could become one
    """Launcher that returns the reducer's record from spawned ranks, as Lightning does with metrics."""

    def get_extra_results(self, trainer: Any) -> dict[str, Any]:
        extra: dict[str, Any] = super().get_extra_results(trainer)  # type: ignore[misc]
        return extra | {"byzflow_record": trainer.strategy.reducer.record}

    def update_main_process_results(self, trainer: Any, extra: dict[str, Any]) -> None:
        trainer.strategy.reducer.record = extra.pop("byzflow_record")
        super().update_main_process_results(trainer, extra)  # type: ignore[misc]


for package in INSTALLED:
    launcher = import_module(f"{package}.strategies.launchers.multiprocessing")._MultiProcessingLauncher
    made = type("Launcher", (_BringsRecords, launcher), {})
    made.__module__, made.__qualname__ = __name__, f"Launcher_{package.partition('.')[0]}"
    globals()[made.__qualname__] = LAUNCHERS[launcher] = made  # spawned ranks look it up there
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
