"""Remembers the state after the last whole step. Any one rank can save it, wherever its training thread is."""

import hashlib
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from functools import partial
from importlib import import_module
from logging import getLogger
from typing import Any

import torch.distributed as dist
from fsspec.core import url_to_fs
from torch.nn.parallel import DistributedDataParallel

from byzflow.common.arrays.numerics import view_as_bytes
from byzflow.errors import format_error
from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import (
    Method,
    Patches,
    do_nothing,
    replace_method,
    restore_attribute,
    set_attribute,
    unwrap_method,
    wrap_method,
)
from byzflow_lightning.ddp.scores.monitors import ROBUST, find_monitored_names, strip_step_or_epoch
from byzflow_lightning.ddp.stalls import resume
from byzflow_lightning.ddp.stalls.save_hooks import SaveHooks
from byzflow_lightning.ddp.stalls.state_copy import Shared, StateCopy
from byzflow_lightning.ddp.termination import find_requeue_signal
from byzflow_lightning.reducer.rendezvous import IS_ALONE

log = getLogger("byzflow_lightning")
NOT_SAVED = "the last step is not saved, and the earlier checkpoint stays: %s"
HYPERPARAMETER_KEYS = ("hyper_parameters", "datamodule_hyper_parameters")


def list_exception_checkpoints(trainer: Any) -> list[Any]:
    callback_class = import_module(f"{internals.find_package(trainer)}.callbacks").OnExceptionCheckpoint
    return [callback for callback in trainer.callbacks if isinstance(callback, callback_class)]


def skip_exception_checkpoints(trainer: Any) -> None:
    """Keep `OnExceptionCheckpoint` from overwriting its file for the present error."""
    _wrap_exception_checkpoints(trainer, do_nothing)


def keep_saved_step(trainer: Any) -> None:
    """Keep the file of `OnExceptionCheckpoint` through an evaluation. That would remove or overwrite it."""
    if trainer.state.fn == "fit":
        return
    for callback in list_exception_checkpoints(trainer):
        wrap_method(callback, "teardown", partial(_tear_down_after_fit, callback))
    if not trainer.global_step:
        skip_exception_checkpoints(trainer)


def _tear_down_after_fit(callback: Any, teardown: Method, trainer: Any, *args: Any, **kwargs: Any) -> None:
    unwrap_method(callback, "teardown")
    if trainer.state.fn == "fit":  # the evaluation has ended with an error
        teardown(trainer, *args, **kwargs)
    else:
        restore_attribute(callback, "on_exception")


def _wrap_exception_checkpoints(trainer: Any, wrapper: Method) -> None:
    for callback in list_exception_checkpoints(trainer):
        if getattr(callback.on_exception, "func", None) is not _run_wrapper_once:  # two callbacks may ask for this
            set_attribute(callback, "on_exception", partial(_run_wrapper_once, callback, wrapper))


def _run_wrapper_once(callback: Any, wrapper: Method, *args: Any, **kwargs: Any) -> None:
    restore_attribute(callback, "on_exception")
    wrapper(partial(callback.on_exception, *args, **kwargs))


def keep_checkpoint_of_ranks(trainer: Any) -> None:
    """After an error of spawned ranks, keep their main process from saving its model, which has not trained."""
    if not dist.is_initialized() and internals.is_spawned_rank(trainer):
        skip_exception_checkpoints(trainer)


class LastStep:
    """`list_unfit_ranks` returns the ranks that are excluded or have diverged, which all ranks know alike.

    Without `OnExceptionCheckpoint`, it has no `paths`, and remembers nothing.
    """

    _hooks: SaveHooks  # from `remember_points` on

    def __init__(self, trainer: Any, list_unfit_ranks: Callable[[], Collection[int]]) -> None:
        self._trainer = trainer
        self.list_unfit_ranks = list_unfit_ranks
        self.paths = [callback.ckpt_path for callback in list_exception_checkpoints(trainer)]
        for callback in list_exception_checkpoints(trainer):
            restore_attribute(callback, "on_exception")  # a Tuner's exception has not reached that hook
        self.first_step: int | None = None  # once the Trainer's loops run
        has_sharded_optimizer = any(hasattr(optimizer, "consolidate_state_dict") for optimizer in trainer.optimizers)
        self._is_sharded = has_sharded_optimizer or not isinstance(trainer.strategy.model, DistributedDataParallel)
        self._copy = StateCopy(trainer.strategy.root_device)
        self._point_count = 0
        self._is_accumulating = False
        self._remembered_step: int | None = None
        self._repeated_step: int | None = None  # the last one of an epoch, which a restart makes again
        self.epoch_generators: resume.Generators = {}  # at the start of the present epoch
        self._obstacle = "this run has made no step"  # why the last point is not remembered
        self._loader_states: list[Any] = []  # without a batch that Lightning has read ahead
        self._written_files: list[str] = []  # by the Trainer, in this run

    # The points

    @contextmanager
    def remember_points(self, resumed: resume.Resume | None) -> Iterator[None]:
        """Remember the state after each step, validation and epoch, but none from an epoch's last batch to its end."""
        trainer, loop = self._trainer, self._trainer.fit_loop
        self.first_step = trainer.global_step
        if resumed is not None:
            self._loader_states = deepcopy(resumed.loader_states)
            self.epoch_generators = resumed.epoch_generators
        with Patches() as patches:
            if self.paths or find_requeue_signal(trainer) is not None:
                patches.wrap_around(loop.epoch_loop, "on_run_start", self._begin_epoch)
            if self.paths and not self._is_sharded:
                self._hooks = SaveHooks(trainer)
                patches.wrap_around(loop.epoch_loop, "advance", self._run_batch)
                patches.wrap_around(loop.epoch_loop, "on_advance_end", self._run_validation)
                patches.wrap_around(loop, "on_advance_end", self._end_epoch)
                patches.wrap_around(loop, "on_run_end", self._end_training)
                patches.wrap_around(trainer, "save_checkpoint", self._note_file)
            yield

    def _begin_epoch(self, start_loaders: Method, *args: Any) -> None:
        self.epoch_generators = resume.gather_generators(self._trainer.strategy.root_device)
        start_loaders(*args)

    def _run_batch(self, advance: Method, *args: Any) -> None:
        self._loader_states = []
        if getattr(internals.get_train_fetcher(self._trainer), "batches", None):  # read ahead, unless the step fetches
            self._loader_states = deepcopy(internals.get_loader_states(self._trainer))
        step = self._trainer.global_step
        advance(*args)
        self._is_accumulating = self._trainer.global_step == step
        self._remember_within_epoch("stepped")

    def _run_validation(self, end_batch: Method, *args: Any) -> None:
        progress = self._trainer.fit_loop.epoch_loop.val_loop.batch_progress.total
        batches = progress.completed
        end_batch(*args)
        if progress.completed != batches:
            self._remember_within_epoch("validated")

    def _end_epoch(self, end_epoch: Method) -> None:
        progress = self._trainer.fit_loop.epoch_progress.total
        epochs = progress.completed
        self._loader_states = []
        try:
            end_epoch()
        finally:  # Lightning answers SIGTERM in its last line
            if progress.completed > epochs:
                self._remember("epoch ended")

    def _end_training(self, end_training: Method) -> None:
        """Let no rank finish before the others. `OnExceptionCheckpoint` would remove the file that a restart needs."""
        end_training()
        self._trainer.strategy.barrier()

    def _note_file(self, save: Method, filepath: Any, *args: Any, **kwargs: Any) -> Any:
        self._written_files.append(str(filepath))
        return save(filepath, *args, **kwargs)

    def _remember_within_epoch(self, stage: resume.Stage) -> None:
        trainer = self._trainer
        if self._is_accumulating:  # no checkpoint has gradients
            return
        epoch_metrics = map(strip_step_or_epoch, internals.list_epoch_metrics(trainer))
        names = {name.removeprefix(ROBUST) for name in find_monitored_names(trainer)}
        if monitored := names.intersection(epoch_metrics):  # a lost rank takes its part along
            self._obstacle = f"the monitored {min(monitored)!r} needs whole epochs, and this run has ended none"
        elif resume.is_after_last_batch(trainer):
            self._repeated_step = trainer.global_step
        else:
            self._remember(stage)

    def _remember(self, stage: resume.Stage) -> None:
        trainer = self._trainer
        self._point_count += 1
        try:
            self._copy.renew(self._collect_state(stage), has_trained=trainer.global_step != self.first_step)
        except Exception as error:  # from a `state_dict` of the user's, which may work only later
            self._obstacle = format_error(error)
        else:
            self._remembered_step = trainer.global_step

    def _collect_state(self, stage: resume.Stage) -> dict[str, Any]:
        trainer = self._trainer
        checkpoint = self._hooks.dump_without_hooks()
        checkpoint[resume.KEY] = resume.describe_point(trainer, stage)
        if self._loader_states:
            checkpoint["loops"]["fit_loop"]["state_dict"]["combined_loader"] = self._loader_states
        if hasattr(trainer.strategy, "completes_gradients"):
            with IS_ALONE.set(True):
                checkpoint["byzflow"] = trainer.strategy.reducer.state_dict()
        return {
            "number": self._point_count,
            "settings": Shared({key: checkpoint.pop(key) for key in HYPERPARAMETER_KEYS if key in checkpoint}),
            "checkpoint": checkpoint,
            "epoch_generators": Shared(self.epoch_generators),
            "attributes": self._hooks.list_attributes(),
            "file_count": len(self._written_files),
        }

    # Saving

    def find_obstacle(self) -> str:
        """Return why this rank cannot save, or ""."""
        if self._is_sharded:
            return "each rank holds only a shard of the state"
        if self._remembered_step is None:
            return self._obstacle
        if self._trainer.global_rank in self.list_unfit_ranks():
            return "no rank is left that is neither excluded nor diverged"
        return ""

    def compute_digest(self) -> tuple[int, str] | None:
        """Return the number of the remembered point and a digest of its weights, unless this rank cannot save."""
        names = {name for name, _ in self._trainer.lightning_module.named_parameters()}

        def select_weights(state: Any) -> Any:
            weights = [value for name, value in state["checkpoint"]["state_dict"].items() if name in names]
            return state["number"], weights

        if self.find_obstacle() or (point := self._copy.read(select_weights)) is None:
            return None
        digest = hashlib.sha256()  # on the host: a GPU that waits may be unable to load a kernel
        for weights in point[1]:
            digest.update(view_as_bytes(weights).numpy().data)
        return point[0], digest.hexdigest()

    def save(self) -> None:
        """Write the files from this rank alone."""
        try:
            checkpoint = self._build_checkpoint(self._copy)
            for path in self.paths:
                self._write_file(checkpoint, path)
        except Exception as error:  # the user's hooks run here too
            log.warning(NOT_SAVED, format_error(error))

    def _build_checkpoint(self, copy: StateCopy) -> dict[str, Any]:
        state = copy.read()
        if state is None:
            raise TimeoutError("this rank's copy of the state is incomplete")
        checkpoint: dict[str, Any] = state["checkpoint"] | state["settings"].value
        checkpoint[resume.KEY]["later_files"] = self._written_files[state["file_count"] :]
        checkpoint[resume.KEY][resume.EPOCH_GENERATORS] = state["epoch_generators"].value
        with copy.use_own_stream():
            self._hooks.run(checkpoint, state["attributes"])
        return checkpoint

    def _write_file(self, checkpoint: dict[str, Any], path: str) -> None:
        rank, checkpoint_io = self._trainer.global_rank, self._trainer.strategy.checkpoint_io
        suffix = f".rank{rank}.part"
        with self._copy.use_own_stream():  # a hook may have added tensors of the device
            checkpoint_io.save_checkpoint(checkpoint, path + suffix)
            checkpoint_io.teardown()  # an asynchronous one ends its writing
        filesystem, target = url_to_fs(path)
        filesystem.mv(target + suffix, target)
        log.warning("rank %d has saved the first %d steps in %s", rank, checkpoint["global_step"], path)

    @property
    def can_save_jointly(self) -> bool:
        """Whether Lightning calls `OnExceptionCheckpoint` on the ranks after an error."""
        return not internals.is_spawned_rank(self._trainer)

    def forget(self) -> None:
        self._copy = StateCopy(self._trainer.strategy.root_device)

    def prepare_joint_save(self, is_error: bool) -> None:
        """Let `OnExceptionCheckpoint` write the remembered state, now that all ranks leave the Trainer's loops.

        After a signal, only an epoch's last step is given up for that. If the run has no other, an earlier file stays.
        """
        step = self._trainer.global_step
        if self._is_sharded:
            return
        is_repeated = step == self._repeated_step
        if self._remembered_step is not None and (is_error or is_repeated or self._remembered_step == step):
            _wrap_exception_checkpoints(self._trainer, partial(self._save_jointly, self._copy))
        elif is_repeated or (self.first_step in (None, step) and self._trainer.ckpt_path is not None):
            skip_exception_checkpoints(self._trainer)

    def _save_jointly(self, copy: StateCopy, save: Callable[[], None]) -> None:
        trainer = self._trainer
        with ExitStack() as stack:
            with suppress(TimeoutError):  # a signal has interrupted the copy, so the Trainer is at that point
                checkpoint = self._build_checkpoint(copy)
                connector = internals.get_checkpoint_connector(trainer)
                stack.enter_context(replace_method(connector, "dump_checkpoint", lambda *_, **__: checkpoint))
                if "byzflow" in checkpoint and checkpoint["global_step"] != trainer.global_step:
                    # At the same step, the strategy adds the parts of the aggregator's state that other ranks hold.
                    stack.enter_context(
                        replace_method(trainer.strategy.reducer, "state_dict", checkpoint["byzflow"].copy)
                    )
            save()
