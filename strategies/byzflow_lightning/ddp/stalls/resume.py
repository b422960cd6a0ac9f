"""Continues a `fit` at the point that a checkpoint names.

Lightning guesses that point from its counters. It then skips a due validation, the checkpoint that depends on it, and
the step of a plateau scheduler.
"""

import random
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from logging import getLogger
from typing import Any, Literal

import numpy as np
import torch
import torch.distributed as dist

from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, do_nothing, replace_method
from byzflow_lightning.ddp.loading.loader_states import forget_stream_states, is_stateful, is_stream, use_up_state
from byzflow_lightning.reducer.gathers import gather_on_host

log = getLogger("byzflow_lightning")
KEY = "byzflow_resume"
EPOCH_GENERATORS = "epoch_generators"
USE_STATE = "use a loader with a state_dict, such as torchdata's StatefulDataLoader"
READ_AGAIN = (
    "the restart reads the epoch again, and drops its %d trained batches. A loader that shuffles with a private "
    f"generator now has another order, and so skips and repeats samples: in that case, {USE_STATE}"
)
BEGIN_AGAIN = (
    "the restart cannot find its place in a stream after %d batches. Each loader without a state begins again, and may "
    f"skip or repeat samples. Next: {USE_STATE}"
)
# What the Trainer has done last: a step of the optimizer, also the validation that may follow it, or a whole epoch.
Stage = Literal["stepped", "validated", "epoch ended"]
Generators = dict[str, torch.Tensor]


def is_after_last_batch(trainer: Any) -> bool:
    """Return whether the epoch has no further batch. Its last hooks may need what a step has left in the module."""
    return bool(trainer.is_last_batch or trainer.global_step == trainer.max_steps or trainer.fit_loop.epoch_loop.done)


def describe_point(trainer: Any, stage: Stage) -> dict[str, Any]:
    """Return what Lightning's checkpoint lacks. `later_files` is for checkpoints that are written after this point."""
    fields = internals.UNSAVED_CHECKPOINT_FIELDS
    return {
        "stage": stage,
        "metrics": {name: value for name, value in trainer.callback_metrics.items() if torch.is_tensor(value)},
        "should_stop": bool(trainer.should_stop),
        "generators": _read_generators(trainer.strategy.root_device),
        "checkpoint_callbacks": {
            callback.state_key: {name: vars(callback)[name] for name in fields if name in vars(callback)}
            for callback in trainer.checkpoint_callbacks
        },
        "later_files": [],
    }


def gather_generators(device: torch.device) -> Generators:
    """Return the states of the host's generators, (ranks, k), by which loaders shuffle. Every rank must call this."""
    world: Any = dist.group.WORLD
    states = _read_generators(torch.device("cpu"))
    return {name: gather_on_host(state, world, device) for name, state in states.items()}


@contextmanager
def name_point_in_checkpoints(trainer: Any, stage: Stage, epoch_generators: Generators) -> Iterator[None]:
    """Let the checkpoints within this block tell where the Trainer is."""
    connector = internals.get_checkpoint_connector(trainer)
    dump = connector.dump_checkpoint

    def dump_with_point(*args: Any, **kwargs: Any) -> Any:
        point = describe_point(trainer, stage) | {EPOCH_GENERATORS: epoch_generators}
        return dump(*args, **kwargs) | {KEY: point}

    with replace_method(connector, "dump_checkpoint", dump_with_point):
        yield


def _read_generators(device: torch.device) -> Generators:
    _, numpy_keys, numpy_position, *_ = np.random.get_state()
    states = {
        "cpu": torch.get_rng_state(),
        "python": torch.from_numpy(np.array(random.getstate()[1], np.int64)),
        "numpy": torch.from_numpy(np.array([*numpy_keys, numpy_position], np.int64)),
    }
    if device.type != "cpu":
        states[device.type] = torch.get_device_module(device).get_rng_state(device)
    return states


def _find_common_generators(device: torch.device) -> list[str]:
    """Return the generators whose state is the same on all ranks. Every rank must call this."""
    states = _read_generators(device)
    sums = torch.tensor([zlib.crc32(state.numpy().tobytes()) for state in states.values()], device="cpu")
    world: Any = dist.group.WORLD
    is_common = (gather_on_host(sums, world, device) == sums).all(0).tolist()
    return [name for name, common in zip(states, is_common, strict=True) if common]


def _set_generator(name: str, state: torch.Tensor, device: torch.device) -> None:
    if name == "python":
        random.setstate((random.getstate()[0], tuple(state.tolist()), None))
    elif name == "numpy":
        np.random.set_state(("MT19937", state[:-1].numpy(), int(state[-1]), 0, 0.0))
    elif name == "cpu":
        torch.set_rng_state(state)
    else:
        torch.get_device_module(device).set_rng_state(state, device)


class Resume:
    """Stands in for the fit loop's `run`. `note_progress` is called for each batch that is read only to skip it."""

    def __init__(self, trainer: Any, checkpoint: dict[str, Any], note_progress: Callable[[], None]) -> None:
        self._trainer = trainer
        self._point = checkpoint[KEY]
        self.loader_states = checkpoint["loops"]["fit_loop"]["state_dict"].get("combined_loader", [])
        self.epoch_generators: Generators = self._point.get(EPOCH_GENERATORS, {})
        self._callback_states = checkpoint.get("callbacks", {})
        self._note_progress = note_progress

    def run(self, run_fit_loop: Method) -> None:
        trainer, loop = self._trainer, self._trainer.fit_loop
        internals.discard_loader_states(trainer)
        for part in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
            internals.clear_restart_flags(part)
        loop.setup_data()
        torch.set_grad_enabled(True)
        loop.on_run_start()
        is_within_epoch = self._point["stage"] != "epoch ended"
        if is_within_epoch:
            self._repeat_start_of_epoch()
        generators = _find_common_generators(trainer.strategy.root_device)  # else each rank keeps its own seed
        self._position_loaders(has_batches=is_within_epoch and not loop.epoch_loop.done)
        self._restore_point(generators)
        self._restore_best_checkpoints()
        with ExitStack() as stack:
            for callback in trainer.checkpoint_callbacks:
                if hasattr(callback, "file_exists"):
                    is_taken = partial(self._is_name_taken, callback.file_exists)
                    stack.enter_context(replace_method(callback, "file_exists", is_taken))
            if is_within_epoch:
                self._finish_epoch()
            forget_stream_states(internals.list_train_loaders(trainer))
            if loop.skip:
                loop.on_run_end()
            else:
                with replace_method(loop, "on_run_start", do_nothing):
                    run_fit_loop()

    def _repeat_start_of_epoch(self) -> None:
        """Let `on_train_epoch_start` set what no checkpoint has, such as a sampler's epoch. Undo its other changes."""
        trainer = self._trainer
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        module = trainer.lightning_module
        callbacks = [
            owner for owner in internals.list_hook_owners(trainer, "on_train_epoch_start") if owner is not module
        ]
        owners = [trainer.fit_loop.epoch_progress, *schedulers, *callbacks]
        states = [deepcopy(owner.state_dict()) for owner in owners]
        groups = [(group, dict(group)) for optimizer in trainer.optimizers for group in optimizer.param_groups]
        tensors = [
            (tensor, tensor.detach().to("cpu", copy=True)) for tensor in (*module.parameters(), *module.buffers())
        ]
        trainer.fit_loop.on_advance_start()
        for owner, state in zip(owners, states, strict=True):
            if state:
                owner.load_state_dict(state)
        for group, settings in groups:
            group.update(settings)
        for tensor, values in tensors:
            if tensor.shape == values.shape:
                tensor.detach().copy_(values)

    def _position_loaders(self, has_batches: bool) -> None:
        """Continue after the last trained batch."""
        trainer = self._trainer
        loaders = internals.list_train_loaders(trainer)
        if not has_batches:
            for loader, state in zip(filter(is_stateful, loaders), self.loader_states, strict=False):
                use_up_state(loader, state)
            return
        fetcher = internals.get_train_fetcher(trainer)
        trained = trainer.fit_loop.epoch_loop.batch_progress.current.completed
        if len(self.loader_states) == len(loaders):
            self._begin_epoch(self.loader_states)
        elif any(map(is_stream, loaders)):
            self._log_once(BEGIN_AGAIN, trained)
            self._begin_epoch(self.loader_states)
        else:  # combined loaders are read together, so a state of one of them is of no use
            self._log_once(READ_AGAIN, trained)
            self._begin_epoch([])
            for _ in range(trained):
                next(fetcher.iterator, None)
                self._note_progress()
        fetcher.fetched += trained

    def _log_once(self, message: str, *values: Any) -> None:
        if self._trainer.is_global_zero:
            log.warning(message, *values)

    def _begin_epoch(self, loader_states: list[Any]) -> None:
        """Start the loaders with the generators that this rank had at the epoch's start."""
        trainer = self._trainer
        for name, states in self.epoch_generators.items():
            if len(states) == trainer.world_size:
                _set_generator(name, states[trainer.global_rank].clone(), trainer.strategy.root_device)
        internals.load_loader_states(trainer, loader_states)
        if loader_states or trainer.current_epoch > 0:  # Lightning starts the first epoch when it sets up the data
            iter(internals.get_train_fetcher(trainer))

    def _restore_point(self, generators: list[str]) -> None:
        trainer, point = self._trainer, self._point
        trainer.callback_metrics.update(point["metrics"])
        trainer.should_stop = point["should_stop"]
        for callback in trainer.checkpoint_callbacks:
            fields = point["checkpoint_callbacks"].get(callback.state_key, {})
            vars(callback).update(
                {name: fields[name] for name in internals.UNSAVED_CHECKPOINT_FIELDS if name in fields}
            )
        for name in generators:
            if name in point["generators"]:
                _set_generator(name, point["generators"][name], trainer.strategy.root_device)

    def _restore_best_checkpoints(self) -> None:
        """Keep the scores of the files that exist. Lightning drops all in a new folder, such as `version_1`."""
        for callback in self._trainer.checkpoint_callbacks:
            state = self._callback_states.get(callback.state_key, {})
            if "best_k_models" in state:
                scores = state["best_k_models"].items()
                kept = {path: score for path, score in scores if callback.file_exists(path, self._trainer)}
                callback.load_state_dict(state | {"dirpath": callback.dirpath, "best_k_models": kept})

    def _is_name_taken(self, file_exists: Method, path: str, *args: Any) -> bool:
        """Let a checkpoint that is written for the second time replace its file, and not become another version."""
        exists = bool(file_exists(path, *args))
        if path not in self._point["later_files"]:
            return exists
        self._point["later_files"].remove(path)
        return False

    def _finish_epoch(self) -> None:
        loop = self._trainer.fit_loop
        if self._point["stage"] == "stepped":
            loop.epoch_loop.on_advance_end(internals.get_train_fetcher(self._trainer))
        with (
            replace_method(loop.epoch_loop, "reset", do_nothing),
            replace_method(loop.epoch_loop, "on_run_start", do_nothing),
        ):
            loop.advance()
        loop.on_advance_end()
