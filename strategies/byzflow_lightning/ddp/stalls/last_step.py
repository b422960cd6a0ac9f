"""Saves the last whole step from any one rank, without communication, while its training thread waits."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection
from functools import partial
from importlib import import_module
from logging import getLogger
from typing import Any

import torch.distributed as dist
from fsspec.core import url_to_fs
from torch.nn.parallel import DistributedDataParallel

from byzflow.errors import format_error
from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import restore_attribute, set_attribute
from byzflow_lightning.reducer.rendezvous import leave_other_ranks
from byzflow_lightning.reducer.replicas.checksum import compute_checksum

log = getLogger("byzflow_lightning")
NOT_SAVED = "the last step is not saved, and the earlier checkpoint stays: %s"


def list_exception_checkpoints(trainer: Any) -> list[Any]:
    callback_class = import_module(f"{internals.find_package(trainer)}.callbacks").OnExceptionCheckpoint
    return [callback for callback in trainer.callbacks if isinstance(callback, callback_class)]


def skip_exception_checkpoints(trainer: Any) -> None:
    """Keep `OnExceptionCheckpoint` from overwriting its file for the present error."""
    for callback in list_exception_checkpoints(trainer):
        if getattr(callback.on_exception, "func", None) is not _restore_hook:  # two callbacks may ask for this
            set_attribute(callback, "on_exception", partial(_restore_hook, callback))


def _restore_hook(callback: Any, *_: Any) -> None:
    restore_attribute(callback, "on_exception")


def keep_checkpoint_of_ranks(trainer: Any) -> None:
    """After an error of spawned ranks, keep their main process from saving its model, which has not trained."""
    if not dist.is_initialized() and internals.is_spawned_rank(trainer):
        skip_exception_checkpoints(trainer)


class LastStep:
    """`list_unfit_ranks` returns the ranks that are excluded or have diverged, which all ranks know alike."""

    def __init__(self, trainer: Any, list_unfit_ranks: Callable[[], Collection[int]]) -> None:
        self._trainer = trainer
        self.list_unfit_ranks = list_unfit_ranks
        self.paths = [callback.ckpt_path for callback in list_exception_checkpoints(trainer)]
        self.first_step: int | None = None  # from the first batch on
        self._updating_batch: int | None = None

    def note_update(self) -> None:
        """Note that an optimizer may change the weights, until Lightning counts this batch as processed."""
        self._updating_batch = self._count_batches()

    def _count_batches(self) -> int:
        return int(self._trainer.fit_loop.epoch_loop.batch_progress.total.processed)

    def find_obstacle(self) -> str:
        """Return why this rank cannot save, or ""."""
        trainer = self._trainer
        has_sharded_optimizer = any(hasattr(optimizer, "consolidate_state_dict") for optimizer in trainer.optimizers)
        if has_sharded_optimizer or not isinstance(trainer.strategy.model, DistributedDataParallel):
            return "each rank holds only a shard of the state"
        if self.first_step in (None, trainer.global_step):
            return "this run has made no step"
        if self._updating_batch == self._count_batches():
            return "the ranks are within the step of an optimizer"
        if trainer.global_rank in self.list_unfit_ranks():
            return "no rank is left that is neither excluded nor diverged"
        return ""

    def compute_digest(self) -> str:
        """Return a digest of the weights, or "" if this rank cannot save."""
        if self.find_obstacle():
            return ""
        weights = [parameter.detach() for parameter in self._trainer.lightning_module.parameters()]
        checksum = compute_checksum(weights, self._trainer.strategy.root_device)
        return hashlib.sha256(checksum.cpu().numpy().tobytes()).hexdigest()

    def save(self) -> None:
        try:
            for path in self.paths:
                self._write_file(path)
        except Exception as error:  # the user's hooks run here too
            log.warning(NOT_SAVED, format_error(error))

    def _write_file(self, path: str) -> None:
        trainer, strategy = self._trainer, self._trainer.strategy
        step = trainer.global_step
        checkpoint = internals.dump_checkpoint(trainer)
        _rewind_batches(checkpoint["loops"]["fit_loop"], trainer.accumulate_grad_batches)
        if hasattr(strategy, "completes_gradients"):
            with leave_other_ranks():
                checkpoint["byzflow"] = strategy.reducer.state_dict()
        suffix = f".rank{trainer.global_rank}.part"
        strategy.checkpoint_io.save_checkpoint(checkpoint, path + suffix)
        strategy.checkpoint_io.teardown()  # an asynchronous one ends its writing
        filesystem, target = url_to_fs(path)
        if step != trainer.global_step or self.find_obstacle():
            filesystem.rm(target + suffix)
            log.warning(NOT_SAVED, "the training went on meanwhile")
        else:
            filesystem.mv(target + suffix, target)
            log.warning("rank %d has saved the first %d steps in %s", trainer.global_rank, step, path)


def _rewind_batches(loop: dict[str, Any], accumulation: int) -> None:
    """Forget the batches since the last step. Lightning would count them as trained, and so lose a step."""
    progress = loop["epoch_loop.batch_progress"]
    current = progress["current"]
    is_within_batch = current["ready"] > current["processed"]
    if progress["is_last_batch"] and not is_within_batch:  # the last batch always steps
        return
    accumulated = current["processed"] % accumulation
    if is_within_batch or accumulated:
        progress["is_last_batch"] = False
        for counts in (current, progress["total"]):
            counts.update(dict.fromkeys(counts, counts["processed"] - accumulated))
