"""Data loaders that continue when the data of one rank fail or end."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from logging import getLogger
from typing import Any

from byzflow.errors import SpecError
from byzflow_lightning.ddp.run_agreement import RunAgreement
from byzflow_lightning.reducer.agreement import combine_robustly

log = getLogger("byzflow_lightning")
MAX_FAILED_BATCHES = 100  # in a row, of a loader without a length


class MissingBatch(Exception):
    """Placeholder for a batch that this rank cannot read or does not have."""

    @property
    def is_filler(self) -> bool:
        """Whether the data have ended, and nothing has failed."""
        return self.__cause__ is None

    @classmethod
    def from_error(cls, error: Exception) -> MissingBatch:
        missing = cls(repr(error))
        missing.__cause__ = error
        return missing


class EvenLoader:
    """Loader that yields a `MissingBatch` for each batch that it cannot read.

    With a `length`, it yields that many batches. Without one, it calls `should_continue` before each batch, and tells
    it whether this rank has another batch.
    """

    def __init__(self, loader: Any, length: int | None, should_continue: Callable[[bool], bool]) -> None:
        # Through `vars`, because `__setattr__` writes to the wrapped loader.
        vars(self).update(loader=loader, length=length, should_continue=should_continue)

    def __getattr__(self, name: str) -> Any:
        if name == "__len__" or name.startswith("__") or "loader" not in vars(self):
            raise AttributeError(name)
        return getattr(vars(self)["loader"], name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(vars(self)["loader"], name, value)  # for example worker_init_fn

    def __iter__(self) -> Iterator[Any]:
        return self._iter_batches(iter(self.loader))  # at once, as without this wrapper: it draws random numbers

    def _iter_batches(self, batches: Iterator[Any]) -> Iterator[Any]:
        count = failures = 0
        while self.length is None or count < self.length:
            try:
                batch = next(batches)
                failures = 0
            except StopIteration:
                batch = MissingBatch("no more data")
            except Exception as error:
                batch = MissingBatch.from_error(error)
                failures += 1
            has_no_data = isinstance(batch, MissingBatch) and batch.is_filler
            ended = has_no_data or failures > MAX_FAILED_BATCHES
            if self.length is None and not self.should_continue(not ended):
                return
            yield batch
            count += 1


class SizedLoader(EvenLoader):
    """An `EvenLoader` with a length, which alone ends it."""

    def __init__(self, loader: Any, length: int, should_continue: Callable[[bool], bool] = bool) -> None:
        """Wrap the loader. `should_continue` is never called."""
        super().__init__(loader, length, should_continue)

    def __len__(self) -> int:
        length: int = self.length
        return length


def wrap_loader(loader: Any, run: RunAgreement, is_sharded: bool) -> Any:
    """Return the loader for the Trainer's current stage. Every rank must call this.

    In training, all ranks make as many steps: the most that more than f ranks have batches for. With FSDP, an
    evaluation takes the steps of the longest rank. Without FSDP, each rank evaluates its own number of batches. For a
    prediction, the loader is returned as it is. A rank with too few batches gets a `MissingBatch` in each further step.
    """
    trainer = run.trainer
    try:
        length = len(loader)
    except (TypeError, NotImplementedError):
        length = -1  # unknown
    if trainer.predicting and not is_sharded:
        return loader
    lengths = run.gather_counts(length)
    is_evaluating = trainer.evaluating or trainer.sanity_checking
    if trainer.predicting:
        if len(set(lengths)) > 1:
            raise SpecError(f"with FSDP, all ranks must predict as many batches, got {lengths}: pad the data")
        return loader
    if is_evaluating and not is_sharded:
        if length < 0:
            return EvenLoader(loader, None, should_continue=bool)  # while this rank has a batch
        if length == 0 and any(lengths):  # a rank without any batch would skip the hooks
            length = 1
        return SizedLoader(loader, length)
    f = 0 if is_evaluating else run.f

    def should_continue(has_batch: bool) -> bool:
        ranks_with_batch = sum(count > 0 for count in run.gather_counts(has_batch))
        return ranks_with_batch > f

    if max(lengths) < 0:
        return EvenLoader(loader, None, should_continue)
    steps = int(combine_robustly(lengths, len(lengths), f, "max"))
    if trainer.is_global_zero and len(set(lengths)) > 1:
        log.warning("ranks have %s batches: all make %d steps, without a gradient where data lack", lengths, steps)
    return SizedLoader(loader, steps)
