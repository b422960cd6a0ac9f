"""One call of `Trainer.fit` that pauses after a number of steps, and can be saved there.

The fit runs in a thread, which never runs at the same time as its caller. It pauses only where Lightning's loops ask
whether they are done: between two batches, or between two epochs. So every hook runs when it would without pauses.
"""

import math
import random
import sys
import threading
from collections.abc import Mapping
from contextlib import ExitStack
from functools import cache, partial
from queue import SimpleQueue
from typing import Any, Literal

import numpy as np
import torch

from byzflow.common.devices import list_started_gpus
from byzflow.common.randomness import seed_global_rngs
from byzflow.errors import DataError, SpecError
from byzflow_lightning import internals
from byzflow_lightning.batches import iter_leaves
from byzflow_lightning.ddp.hooks import set_attribute
from byzflow_lightning.flower.silent_trainers import silence

Command = Literal["train", "finish", "abort"]
LIMIT_PROPERTIES = ("max_steps", "max_epochs", "estimated_stepping_batches")


class _Aborted(BaseException):
    """Raised in the thread to end a fit without its last hooks."""


class PausedFit:
    """A fit that has run its setup, and waits for `train`.

    Parameters
    ----------
    trainer, module : a new Trainer, and the LightningModule that it trains.
    data : a loader, a collection of loaders, a LightningDataModule, or None for the module's own loaders.
    seed : the fit draws the global random numbers that it would draw after `seed_everything(seed)`.
    planned_steps : the length that modules read as `trainer.max_steps`, if the Trainer has no limit of its own. The
        fit itself then goes on until `finish`.
    state : the result of `state`, to continue from.

    Raises the errors of the Trainer's setup.
    """

    def __init__(
        self,
        trainer: Any,
        module: Any,
        data: Any,
        seed: int,
        planned_steps: int | None,
        state: Mapping[str, Any] | None = None,
    ) -> None:
        internals.check_lightning(trainer)
        self.trainer, self.seed = trainer, seed
        self.failure: BaseException | None = None
        """The error that ended the fit."""
        self._commands: SimpleQueue[Command] = SimpleQueue()
        self._answers: SimpleQueue[BaseException | None] = SimpleQueue()
        self._remaining_steps = 0
        self._is_waiting, self._is_over, self._is_finishing = False, False, False
        self._random_state: dict[str, Any] | None = None
        self._epoch_start: dict[str, Any] | None = None  # the random state from which this epoch's batches were drawn
        self._fetched = 0
        self._restored = state  # until the loops have taken it over
        timers = [callback for callback in trainer.callbacks if type(callback).__name__ == "Timer"]
        self.has_limit = trainer.max_steps != -1 or trainer.max_epochs is not None or bool(timers)
        if not self.has_limit:
            trainer.fit_loop.max_epochs, trainer.fit_loop.epoch_loop.max_steps = -1, planned_steps or -1
        mixins = ((trainer.fit_loop, _FitLoopMixin), (trainer.fit_loop.epoch_loop, _EpochLoopMixin))
        for part, mixin in (*mixins, (trainer, _TrainerMixin)):
            part.__class__ = _make_mixin_subclass(part.__class__, mixin)
            set_attribute(part, "paused_fit", self)
        arguments = {"datamodule" if is_datamodule(data) else "train_dataloaders": data}
        if state is not None:
            set_attribute(trainer.strategy, "load_checkpoint", lambda *path, **options: state["checkpoint"])
            arguments["ckpt_path"] = "checkpoint of the federation"
        run_fit = partial(self._run_fit, module, arguments)
        self._thread = threading.Thread(target=run_fit, name="byzflow-peer", daemon=True)
        self._run_thread_until_pause(None)

    def train(self, steps: int) -> None:
        """Train for so many optimizer steps, or batches of manual optimization, unless the fit ends before.

        Raises the error of a batch, after which the fit can go on, or the error that ended the fit.
        """
        if self.failure is not None:
            raise self.failure
        self._remaining_steps = steps
        if not self._is_over:
            self._run_thread_until_pause("train")

    def finish(self) -> None:
        """End the fit as `max_steps` would, with its last hooks."""
        if self._is_waiting:
            self._run_thread_until_pause("finish")
            self._thread.join()
        self.abort()

    def abort(self) -> None:
        """End the fit without its last hooks, and without waiting for it."""
        self._is_waiting, self._is_over = False, True
        self._commands.put("abort")

    def state(self) -> dict[str, Any]:
        """Return Lightning's checkpoint, and the rest of the state that an exact continuation needs."""
        trainer, module = self.trainer, self.trainer.lightning_module
        with silence():
            checkpoint = internals.get_checkpoint_connector(trainer).dump_checkpoint(weights_only=False)
        checkpoint = {key: value for key, value in checkpoint.items() if not key.endswith("hyper_parameters")}
        checkpoint["lr_schedulers"] = [  # a new scheduler has its functions already
            {key: value for key, value in scheduler.items() if not callable(value)}
            for scheduler in checkpoint["lr_schedulers"]
        ]
        if self._restored is not None:
            return {**self._restored, "checkpoint": checkpoint}
        manual = () if module.automatic_optimization else module.named_parameters()
        return {
            "checkpoint": checkpoint,
            "random": self._random_state,
            "epoch_start": self._epoch_start,
            "fetched": self._fetched,
            "generators": [generator.get_state() for generator in self._list_loader_generators()],
            "grads": {name: parameter.grad for name, parameter in manual if parameter.grad is not None},
            "metrics": dict(trainer.callback_metrics),
            "should_stop": trainer.should_stop,
            "accumulate_grad_batches": trainer.accumulate_grad_batches,
        }

    # Switching between the caller and the thread

    def _run_thread_until_pause(self, command: Command | None) -> None:
        """Let the thread run with its own random numbers, until it pauses or ends."""
        with silence(), seed_global_rngs(self.seed):
            if self._random_state is not None:
                _set_random_state(self._random_state)
            self._is_waiting = False
            if command is None:
                self._thread.start()
            else:
                self._commands.put(command)
            try:
                error = self._answers.get()
            except BaseException:  # an interrupt
                self._remaining_steps = 0
                self.abort()
                raise
            self._is_waiting = not self._is_over
            self._random_state = _get_random_state()
        if error is not None:
            raise error

    def _run_fit(self, module: Any, arguments: Mapping[str, Any]) -> None:
        try:
            self.trainer.fit(module, **arguments)
        except _Aborted:
            pass
        except BaseException as error:
            self.failure = error
        self._is_over = True
        self._answers.put(self.failure)

    def pause_if_no_steps_remain(self, error: Exception | None = None) -> bool:
        """Wait in the thread for the next command. Return whether the fit shall end."""
        if self._remaining_steps <= 0 and not self._is_finishing:
            self._answers.put(error)
            command = self._commands.get()
            if command == "abort":
                raise _Aborted
            self._is_finishing = command == "finish"
        return self._is_finishing

    # Called by the loops

    @property
    def is_resuming_mid_epoch(self) -> bool:
        return self._restored is not None and self._restored["fetched"] > 0

    def restore_loop_state(self) -> None:
        """Replace Lightning's handling of a restart, which repeats batches and skips a step of plateau schedulers."""
        if (state := self._restored) is None:
            return
        trainer, epoch_loop = self.trainer, self.trainer.fit_loop.epoch_loop
        for loop in (trainer.fit_loop, epoch_loop, epoch_loop.val_loop):
            internals.clear_restart_flags(loop)
        trainer.should_stop, trainer.accumulate_grad_batches = state["should_stop"], state["accumulate_grad_batches"]
        trainer.callback_metrics.update(state["metrics"])
        for name, parameter in trainer.lightning_module.named_parameters():
            if name in state["grads"]:
                parameter.grad = state["grads"][name].to(parameter.device)

    def restore_random_state(self) -> None:
        """Set the global generators and those of the loaders as they were at the stop."""
        if (state := self._restored) is not None:
            self._set_generator_states(state["random"], state["generators"])
            self._restored = None

    def begin_epoch(self, fetcher: Any) -> None:
        """Note how this epoch draws its batches. After a restart, draw and drop those that were used."""
        if self._restored is None:
            generators = [generator.get_state() for generator in self._list_loader_generators()]
            self._epoch_start = {"random": _get_random_state(), "generators": generators}
            return
        self._epoch_start, self._fetched = self._restored["epoch_start"], self._restored["fetched"]
        if self._epoch_start is not None:
            self._set_generator_states(self._epoch_start["random"], self._epoch_start["generators"])
        loaders = internals.list_train_loaders(self.trainer)
        if all(hasattr(loader, "load_state_dict") for loader in loaders):  # Lightning has restored their places
            fetcher.fetched += self._fetched
        else:
            if self.trainer.current_epoch:  # the first epoch has its iterator from the setup
                iter(fetcher)
            for _ in range(self._fetched):
                if next(fetcher, None) is None:
                    raise DataError(f"the epoch has fewer than the {self._fetched} batches of the checkpoint")
        self.restore_random_state()

    def count_batch(self, steps: int) -> None:
        self._fetched += 1
        self._remaining_steps -= steps

    def end_epoch(self, has_stepped: bool) -> None:
        """Count an epoch without a step as one, so that every round ends."""
        if not self._fetched and not self._is_finishing:
            raise DataError(f"the loader gave no batch in epoch {self.trainer.current_epoch}: it must be re-iterable")
        self._remaining_steps -= not has_stepped
        self._fetched, self._epoch_start = 0, None

    def report_batch_error(self, error: Exception) -> None:
        """End the round with this error. The next round continues with the next batch."""
        self._remaining_steps = 0
        self.pause_if_no_steps_remain(error)

    def _list_loader_generators(self) -> list[torch.Generator]:
        return find_loader_generators(internals.list_train_loaders(self.trainer))

    def _set_generator_states(self, random_state: Mapping[str, Any] | None, states: list[torch.Tensor]) -> None:
        if random_state is not None:
            _set_random_state(random_state)
        for generator, state in zip(self._list_loader_generators(), states, strict=False):
            generator.set_state(state)


class _LoopMixin:
    paused_fit: PausedFit

    @property
    def done(self: Any) -> bool:
        with ExitStack() as stack:
            # The loops must not see the planned length. A later run may resume this one, so only `finish` ends the fit.
            if not self.paused_fit.has_limit:
                fit_loop = self.trainer.fit_loop
                stack.enter_context(internals.override_attributes(fit_loop, max_epochs=-1))
                stack.enter_context(internals.override_attributes(fit_loop.epoch_loop, max_steps=-1))
            if super().done:  # type: ignore[misc]
                return True
        return bool(self.paused_fit.pause_if_no_steps_remain())


class _FitLoopMixin(_LoopMixin):
    def run(self: Any) -> None:
        if not self.paused_fit.pause_if_no_steps_remain():
            self.paused_fit.restore_loop_state()
            super().run()  # type: ignore[misc]

    def on_advance_start(self: Any) -> None:
        if not self.paused_fit.is_resuming_mid_epoch:
            self.paused_fit.restore_random_state()
            super().on_advance_start()  # type: ignore[misc]
            return
        for loader in internals.list_train_loaders(self.trainer):
            for owner in (loader, getattr(loader, "batch_sampler", None)):
                if callable(set_epoch := getattr(getattr(owner, "sampler", None), "set_epoch", None)):
                    set_epoch(self.epoch_progress.current.processed)


class _EpochLoopMixin(_LoopMixin):
    def run(self: Any, data_fetcher: Any) -> None:
        steps = self._count_steps()
        super().run(data_fetcher)  # type: ignore[misc]
        self.paused_fit.end_epoch(self._count_steps() > steps)

    def reset(self: Any) -> None:
        if not self.paused_fit.is_resuming_mid_epoch:
            super().reset()  # type: ignore[misc]

    def on_run_start(self: Any, data_fetcher: Any) -> None:
        resumes = self.paused_fit.is_resuming_mid_epoch
        self.paused_fit.begin_epoch(data_fetcher)
        if not resumes:
            super().on_run_start(data_fetcher)  # type: ignore[misc]

    def advance(self: Any, data_fetcher: Any) -> None:
        steps, batches, error = self._count_steps(), self.batch_progress.total.ready, None
        try:
            super().advance(data_fetcher)  # type: ignore[misc]
        except StopIteration:
            raise
        except Exception as batch_error:
            error = batch_error
            if self.batch_progress.total.ready == batches:  # the loader failed, and its batch is lost
                self.batch_progress.increment_ready()
                self.batch_progress.is_last_batch = data_fetcher.done
        finally:
            if self.batch_progress.total.ready > batches:
                self.paused_fit.count_batch(self._count_steps() - steps)
        if error is not None:
            self.paused_fit.report_batch_error(error)

    def _count_steps(self: Any) -> int:
        automatic = self.trainer.lightning_module.automatic_optimization
        return int(self.global_step if automatic else self.batch_progress.total.ready)


def _make_limit_property(name: str) -> property:
    """Return a property of the Trainer that never shows the user's code a length of -1 that the user did not set."""

    def read(trainer: Any) -> Any:
        reader = sys._getframe(1).f_globals.get("__name__", "")
        is_lightning = reader.startswith(("lightning.", "pytorch_lightning."))
        fit_loop = trainer.fit_loop
        if not trainer.paused_fit.has_limit and (not is_lightning or reader.endswith("stochastic_weight_avg")):
            if name == "max_epochs" and fit_loop.max_epochs == -1 and fit_loop.max_steps != -1:
                fit_loop.setup_data()
                if 0 < fit_loop.max_batches < math.inf:
                    steps_per_epoch = math.ceil(fit_loop.max_batches / trainer.accumulate_grad_batches)
                    fit_loop.max_epochs = math.ceil(fit_loop.max_steps / steps_per_epoch)
            if (fit_loop.max_epochs if name == "max_epochs" else fit_loop.max_steps) == -1:
                key = "max_epochs" if name == "max_epochs" else "max_steps"
                hint = f"pass GossipTraining(trainer={{{key!r}: ...}})"
                raise SpecError(f"the module reads trainer.{name}, but this run has no length: {hint}")
        return getattr(super(_TrainerMixin, trainer), name)

    return property(read)


class _TrainerMixin:
    paused_fit: PausedFit
    max_steps, max_epochs, estimated_stepping_batches = map(_make_limit_property, LIMIT_PROPERTIES)


@cache
def _make_mixin_subclass(base: type, mixin: type) -> type:
    """Return a subclass whose objects are pickled as plain ones, as for a loader's workers."""

    def reduce_to_base(part: Any) -> tuple[Any, ...]:
        return object.__new__, (base,), part.__getstate__()

    return type(base.__name__, (mixin, base), {"__reduce__": reduce_to_base})


def is_datamodule(data: Any) -> bool:
    return any(kind.__name__ == "LightningDataModule" for kind in type(data).__mro__)


def find_loader_generators(loaders: Any) -> list[torch.Generator]:
    owners = [owner for loader in iter_leaves(loaders) for owner in (loader, getattr(loader, "sampler", None))]
    generators = (getattr(owner, "generator", None) for owner in owners)
    return [generator for generator in generators if isinstance(generator, torch.Generator)]


def _get_random_state() -> dict[str, Any]:
    version, words, gauss = random.getstate()
    name, keys, *rest = np.random.get_state()
    by_kind: dict[str, list[torch.Tensor]] = {}
    for gpu in list_started_gpus():
        by_kind.setdefault(gpu.type, []).append(getattr(torch, gpu.type).get_rng_state(gpu))
    return {
        "torch": torch.get_rng_state(),
        **by_kind,
        "python": (version, np.array(words, np.int64), gauss),
        "numpy": (name, np.array(keys, np.int64), *rest),
    }


def _set_random_state(state: Mapping[str, Any]) -> None:
    torch.set_rng_state(state["torch"])
    for gpu in list_started_gpus():
        if gpu.index < len(gpu_states := state.get(gpu.type, ())):  # the run may have begun on other devices
            getattr(torch, gpu.type).set_rng_state(gpu_states[gpu.index], gpu)
    version, words, gauss = state["python"]
    random.setstate((version, tuple(words.tolist()), gauss))
    np.random.set_state(state["numpy"])
