"""Reads batches from the user's loaders, and keeps the ranks in step when the data of one rank fail or end."""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NoReturn

from torch.utils.data import DataLoader, IterableDataset

from byzflow_lightning.ddp.loading.loader_workers import WorkerWatch, is_worker_death

MAX_FAILED_BATCHES = 100


class MissingBatch(Exception):
    """Placeholder for a batch that this rank cannot read or does not have."""

    is_interrupted = False  # whether a signal to stop the job has ended the loader's workers
    is_end = False  # whether this rank's data have ended

    @classmethod
    def from_error(cls, error: Exception) -> MissingBatch:
        missing = cls(repr(error))
        missing.__cause__ = error
        return missing


class Supply(IntEnum):
    """What a rank tells the others about its next batch. A malformed message counts as 0."""

    ENDED = 0
    AVAILABLE = 1  # or unreadable, with more to come
    INTERRUPTED = 2


def find_length(loader: Any) -> int | None:
    try:
        return len(loader)
    except TypeError, NotImplementedError:
        return None


def has_exact_length(loader: Any) -> bool:
    """Return whether a loader surely yields `len` batches. A stream or a resumed loader may yield fewer."""
    if type(loader) in (list, tuple, range):
        return True
    if type(loader) is not DataLoader or isinstance(loader.dataset, IterableDataset):
        return False
    samplers = (loader.sampler, loader.batch_sampler, getattr(loader.batch_sampler, "sampler", None))
    return all(type(sampler).__module__.startswith("torch.") for sampler in samplers if sampler is not None)


@dataclass(eq=False)
class BatchSource:
    """One loader, as only Lightning's iterator sees it. It yields a `MissingBatch` for each batch that fails."""

    loader: Any
    workers: WorkerWatch
    end_run: Callable[[Exception], NoReturn]
    length: int | None = None  # the agreed one
    padding: Padding | None = None  # None if the batches are padded together with those of other loaders
    last_failure: MissingBatch | None = None

    def __len__(self) -> int:
        if self.length is None:
            raise TypeError("the loader has no length")
        return self.length

    def __iter__(self) -> Iterator[Any]:
        try:
            batches = self._read_batches(self.workers.start_loader(self.loader))  # at once: it draws random numbers
        except Exception as error:
            if not self.workers.is_caused_by_stop(error):
                self.end_run(error)
            batches = self._repeat_interruption(error)
        return batches if self.padding is None else self._pad_batches(self.padding, batches)

    def _pad_batches(self, padding: Padding, batches: Iterator[Any]) -> Iterator[Any]:
        yield from padding.pad_batches(batches, self.length)  # the length is agreed after `__iter__`

    def _read_batches(self, iterator: Iterator[Any]) -> Iterator[Any]:
        for index in itertools.count():
            try:
                if index == 0:  # a generator starts its workers only now
                    with self.workers.watch_new_workers():
                        batch = self.workers.fetch_batch(iterator)
                else:
                    batch = self.workers.fetch_batch(iterator)
            except StopIteration:
                return
            except Exception as error:
                if self.workers.is_caused_by_stop(error):
                    yield from self._repeat_interruption(error)
                if is_worker_death(error):
                    self.end_run(error)
                batch = self.last_failure = MissingBatch.from_error(error)
            yield batch

    def _repeat_interruption(self, error: Exception) -> Iterator[MissingBatch]:
        """Yield placeholders until the ranks have answered the signal. After a requeue, the job's data are gone."""
        while self.workers.is_stopping():
            self.last_failure = MissingBatch("a signal has ended the workers of the loader")
            self.last_failure.is_interrupted = True
            yield self.last_failure
        self.end_run(error)


@dataclass
class Padding:
    """Decides how many steps a rank makes, and supplies a `MissingBatch` for those beyond its data.

    If the loop `is_in_step`, all ranks make as many steps: by the agreed length, or by a `vote` before each batch.
    """

    is_in_step: bool
    vote: Callable[[Supply], bool] | None = None

    def pad_batches(self, batches: Iterator[Any], length: int | None) -> Iterator[Any]:
        failures = 0  # in a row
        for index in itertools.count():
            supply = Supply.AVAILABLE
            try:
                batch = next(batches)
                failures = failures + 1 if isinstance(batch, MissingBatch) else 0
            except StopIteration:
                batch = MissingBatch("no more data")
                batch.is_end = True
                supply = Supply.ENDED
            if isinstance(batch, MissingBatch) and batch.is_interrupted:
                supply = Supply.INTERRUPTED
            if length is None and failures > MAX_FAILED_BATCHES:
                supply = Supply.ENDED
            if self.vote is not None:
                continues = self.vote(supply)
            elif length is not None and supply is Supply.ENDED:
                has_ended_early = failures > 0 or index == 0  # an error closes a generator
                continues = index < length and (self.is_in_step or has_ended_early)
            elif length is None and supply is Supply.INTERRUPTED:
                # Nobody knows how many steps the others make. An error tells those that wait within this step.
                yield MissingBatch.from_error(batch)
                return
            else:
                continues = supply is not Supply.ENDED
            if not continues:
                return
            yield batch
