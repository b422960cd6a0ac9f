"""Endless batches whose order depends only on a seed and a position. Without a seed, nobody can repeat it."""

from collections.abc import Iterable, Iterator, Mapping, Sized
from typing import Any

import torch
from torch import Tensor

from byzflow.common.global_rngs import derive_seed
from byzflow.common.randomness import derive_global_rngs, make_generator, randomize_generator
from byzflow.errors import DataError


class TensorBatches:
    """Batches (x, y) from two tensors with n samples each, in a new order for each epoch.

    Each batch has `size` samples, or n if there are fewer. An incomplete batch at the end of an epoch is dropped, with
    other samples each time. Raises DataError for no samples, for x and y of different lengths, and for a size below 1.

    The whole state is `epoch` and `position`, the number of batches returned in this epoch.
    """

    def __init__(self, x: Tensor, y: Tensor, size: int, seed: int | None) -> None:
        if len(x) != len(y) or not len(x):
            raise DataError(f"a node needs as many samples as labels, and at least one: got {len(x)} and {len(y)}")
        if size < 1:
            raise DataError(f"batch_size must be an int >= 1, got {size}")
        self.x, self.y, self.seed = x, y, seed
        self.size = min(size, len(x))
        self.seek(0, 0)

    @property
    def samples(self) -> int:
        return len(self.x)

    def seek(self, epoch: int, position: int) -> None:
        """Continue after `position` batches of this epoch."""
        _check_position(epoch, position)
        if position > len(self.x) // self.size:
            raise DataError(f"an epoch has {len(self.x) // self.size} batches, not {position}: check the data")
        self.epoch, self.position = epoch, position
        order = torch.randperm(len(self.x), generator=make_generator(self.seed, "epoch", epoch), device="cpu")
        self._order = order.to(self.x.device)  # drawn on the CPU, so that all devices get the same batches

    def next(self) -> tuple[Tensor, Tensor]:
        """Return the next batch. After the end of the data a new epoch begins."""
        if self.position == len(self.x) // self.size:
            self.seek(self.epoch + 1, 0)
        start = self.position * self.size
        self.position += 1
        indices = self._order[start : start + self.size]  # index_select is quicker than x[indices]
        return self.x.index_select(0, indices), self.y.index_select(0, indices.to(self.y.device))


class _LoaderBatches:
    """Batches from a DataLoader, or from another iterable that can be repeated, with the methods of `TensorBatches`.

    During the call for a batch, global random numbers depend only on (seed, epoch, position). So loaders that shuffle
    by them repeat their order, and random transforms in this process repeat their results. If the loader has its own
    generator, it is seeded by (seed, epoch). To continue in the middle of an epoch, the earlier batches are drawn and
    dropped.
    """

    def __init__(self, loader: Iterable[Any], seed: int | None) -> None:
        self.loader, self.seed = loader, seed
        self._iterator: Iterator[Any] | None = None
        self.epoch = self.position = 0

    @property
    def samples(self) -> int | None:
        data = getattr(self.loader, "dataset", None)
        return len(data) if isinstance(data, Sized) else None

    def seek(self, epoch: int, position: int) -> None:
        _check_position(epoch, position)
        self.epoch, self.position, self._iterator = epoch, 0, None
        while self.position < position:
            try:
                self._draw_batch()
            except StopIteration:
                raise DataError(f"epoch {epoch} has {self.position} batches, not {position}: check the data") from None

    def next(self) -> Any:
        try:
            return self._draw_batch()
        except StopIteration:
            if not self.position:
                raise DataError(f"the loader gave no batch in epoch {self.epoch}: it must be repeatable") from None
            self.epoch, self.position, self._iterator = self.epoch + 1, 0, None
            return self.next()

    def _draw_batch(self) -> Any:
        with derive_global_rngs(self.seed, f"data {self.epoch}", self.position):
            if self._iterator is None:
                self._seed_loader_generator()
                self._iterator = iter(self.loader)
            batch = next(self._iterator)
        self.position += 1
        return batch

    def _seed_loader_generator(self) -> None:
        """Seed the generators of the loader and its sampler, because no checkpoint holds their state."""
        for owner in (self.loader, getattr(self.loader, "sampler", None)):
            generator = getattr(owner, "generator", None)
            if not isinstance(generator, torch.Generator):
                continue
            if self.seed is None:
                randomize_generator(generator)
            else:
                generator.manual_seed(derive_seed(self.seed, "loader", self.epoch))


def make_batches(data: Any, size: int, seed: int | None) -> TensorBatches | _LoaderBatches:
    """Return the batches of a pair (x, y) of tensors, or of a loader. Raises DataError for anything else."""
    match data:
        case (Tensor() as x, Tensor() as y):
            return TensorBatches(x, y, size, seed)
        case Tensor() | Mapping() | str() | tuple():
            pass
        case Iterable():
            return _LoaderBatches(data, seed)
    kinds = f" of {', '.join(type(part).__name__ for part in data)}" if isinstance(data, tuple) else ""
    raise DataError(f"data must be two tensors (x, y) or a DataLoader, got {type(data).__name__}{kinds[:80]}")


def _check_position(epoch: int, position: int) -> None:
    if epoch < 0 or position < 0:
        raise DataError(f"epoch and position must be ints >= 0, got {epoch} and {position}")
