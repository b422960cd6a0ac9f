"""Continues a `fit` at the point that a checkpoint names, as if it had never stopped.

Lightning guesses that point from its counters. It then skips a due validation, the checkpoint that depends on it, and
the step of a plateau scheduler.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from functools import partial
from typing import Any, Literal

import numpy as np
import torch
import torch.distributed as dist

from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, do_nothing, replace_method
from byzflow_lightning.ddp.loaders import has_exact_length
from byzflow_lightning.reducer.gathers import gather_on_host

KEY = "byzflow_resume"
# What the Trainer has done last: a step of the optimizer, also the validation that may follow it, or a whole epoch.
Stage = Literal["stepped", "validated", "epoch ended"]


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


@contextmanager
def name_point_in_checkpoints(trainer: Any, stage: Stage) -> Iterator[None]:
    """Let the checkpoints within this block tell where the Trainer is."""
    connector = internals.get_checkpoint_connector(trainer)
    dump = connector.dump_checkpoint

    def dump_with_point(*args: Any, **kwargs: Any) -> Any:
        return dump(*args, **kwargs) | {KEY: describe_point(trainer, stage)}

    with replace_method(connector, "dump_checkpoint", dump_with_point):
        yield


def _read_generators(device: torch.device) -> dict[str, torch.Tensor]:
    _, numpy_keys, numpy_position, *_ = np.random.get_state()
    states = {
        "cpu": torch.get_rng_state(),
        "python": torch.from_numpy(np.array(random.getstate()[1], np.int64)),
        "numpy": torch.from_numpy(np.append(numpy_keys, numpy_position).astype(np.int64)),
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
        with ExitStack() as stack:
            for callback in trainer.checkpoint_callbacks:
                if hasattr(callback, "file_exists"):
                    is_taken = partial(self._is_name_taken, callback.file_exists)
                    stack.enter_context(replace_method(callback, "file_exists", is_taken))
            if is_within_epoch:
                self._finish_epoch()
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
        """Continue after the last trained batch. Only a stateful loader, or one of torch's with a length, can."""
        trainer = self._trainer
        fetcher = internals.get_train_fetcher(trainer)
        internals.load_loader_states(trainer, self.loader_states)
        if not has_batches:
            if self.loader_states:
                iter(fetcher.combined_loader)  # a loader applies its state to its next iterator, which would be empty
            return
        iter(fetcher)
        trained = trainer.fit_loop.epoch_loop.batch_progress.current.completed
        is_repeatable = all(map(has_exact_length, internals.list_train_loaders(trainer)))
        if is_repeatable and internals.get_prefetched_batches(trainer) is not None:
            for _ in range(trained):
                next(fetcher, None)
                self._note_progress()
        else:
            fetcher.fetched += trained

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
