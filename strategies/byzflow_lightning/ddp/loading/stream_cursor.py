"""Continues the data of a rank that has more batches than an epoch, so that their tail is trained on too."""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from logging import getLogger
from typing import Any

import torch.distributed as dist

from byzflow_lightning.ddp.hooks import do_nothing
from byzflow_lightning.ddp.loading.loaders import MissingBatch

log = getLogger("byzflow_lightning")
STARTS_KEY = "byzflow_stream_starts"


class StreamCursor:
    """The place of this rank in its training data. An epoch that ends by `max_steps` or a limit does not move it."""

    def __init__(self) -> None:
        self.start = 0  # the batches before this epoch; once it has ended, those before the next one
        self.note_progress: Callable[[], None] = do_nothing
        self.has_ended = False
        self.is_open = False  # whether `_batches` continue at `start`
        self._batches: Iterator[Any] = iter(())
        self._position = 0  # the batches that were read since the data began
        self._unused: list[Any] = []  # the last one of them, unless it was trained on

    def move_to(self, start: int) -> None:
        self.start = start
        self.is_open = False

    def begin_epoch(self, open_data: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Return the batches of an epoch. Data that were begun in an earlier one begin again when they end."""
        was_open, self.is_open = self.is_open, False
        self.has_ended = False
        if not was_open:
            self._batches = open_data()
            self._unused = []
        return self._read_batches(open_data, was_open)

    def _read_batches(self, open_data: Callable[[], Iterator[Any]], was_open: bool) -> Iterator[Any]:
        if not was_open:  # the loader is new, as after a resume
            for _ in islice(self._batches, self.start):
                self.note_progress()
            self._position = self.start
        may_restart = self.start > 0
        yield from self._unused
        yield from self._count_batches()
        if may_restart:
            self._batches = open_data()
            yield from self._count_batches()

    def _count_batches(self) -> Iterator[Any]:
        for batch in self._batches:
            self._position += 1
            self._unused = [batch]
            yield batch
        self._position = 0
        self._unused = []

    def end_before_last_batch(self) -> None:
        """End the epoch without the batch that was read last. A loader that has failed in it begins again."""
        if self._unused and not isinstance(self._unused[0], MissingBatch):
            self._end_epoch(self._position - 1)
        else:
            self._end_epoch(0)

    def end_after_last_batch(self, length: int) -> None:
        """End the epoch with the batch that was read last. The data have `length` batches."""
        self._unused = []
        self._end_epoch(self._position if self._position < length else 0)

    def _end_epoch(self, start: int) -> None:
        self.start = start
        self.is_open = start > 0
        self.has_ended = True


def read_start(checkpoint: dict[str, Any]) -> int:
    """Return this rank's place in a checkpoint. Lightning itself restores a stateful loader to the place of rank 0."""
    starts = checkpoint.get(STARTS_KEY, ())
    if len(starts) != dist.get_world_size() or "loops" not in checkpoint:
        return 0
    is_stateful = checkpoint["loops"]["fit_loop"]["state_dict"].get("combined_loader")
    return 0 if is_stateful and dist.get_rank() == 0 else int(starts[dist.get_rank()])


def log_unread_tails(starts: Sequence[int]) -> None:
    for rank, start in enumerate(starts):
        if start and dist.get_rank() == 0:
            log.warning(
                "the last epoch left the data of rank %d unread after batch %d, because the other ranks' had ended. "
                "Next: train another epoch, or give the ranks equally many batches",
                rank,
                start,
            )
