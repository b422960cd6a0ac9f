"""Data loaders that go on when the data of one rank fail or end."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

MAX_FAILED_BATCHES = 100  # in a row, of a loader whose end is not known


class Missing(Exception):
    """Placeholder for a batch that this rank cannot read or does not have."""

    @property
    def is_filler(self) -> bool:
        """Whether the data have ended, and nothing has failed."""
        return self.__cause__ is None

    @classmethod
    def by(cls, error: Exception) -> Missing:
        """Return the placeholder for a batch that an error has cost."""
        missing = cls(repr(error))
        missing.__cause__ = error
        return missing


class EvenLoader:
    """Loader that gives a `Missing` in the place of each batch that it cannot give.

    With a `length`, it gives that many batches. Without one, it calls `go_on` before each batch. `go_on` gets whether
    this rank has another batch, and returns whether to continue.
    """

    def __init__(self, loader: Any, length: int | None, go_on: Callable[[bool], bool]) -> None:
        vars(self).update(loader=loader, length=length, go_on=go_on)

    def __getattr__(self, name: str) -> Any:
        if name == "__len__" or name.startswith("__") or "loader" not in vars(self):
            raise AttributeError(name)
        return getattr(vars(self)["loader"], name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(vars(self)["loader"], name, value)  # for example worker_init_fn

    def __iter__(self) -> Iterator[Any]:
        return self._batches(iter(self.loader))  # at once, as without this wrapper: it draws random numbers

    def _batches(self, batches: Iterator[Any]) -> Iterator[Any]:
        count = failures = 0
        while self.length is None or count < self.length:
            try:
                batch, failures = next(batches), 0
            except StopIteration:
                batch = Missing("no more data")
            except Exception as error:
                batch, failures = Missing.by(error), failures + 1
            ended = (isinstance(batch, Missing) and batch.is_filler) or failures > MAX_FAILED_BATCHES
            if self.length is None and not self.go_on(not ended):
                return
            yield batch
            count += 1


class SizedLoader(EvenLoader):
    """An `EvenLoader` whose length is known."""

    def __len__(self) -> int:
        length: int = self.length
        return length


def length_of(loader: Any) -> int:
    """Return the number of batches of a loader, or -1 if it is not known."""
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return -1
