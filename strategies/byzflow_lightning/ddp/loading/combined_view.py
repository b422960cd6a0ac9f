"""The CombinedLoader through which a loop of the Trainer fetches its batches. It holds the user's own loaders."""

from collections.abc import Iterator
from functools import cache
from typing import Any


def make_view(combined: Any, reader: Any) -> Any:
    """Return a CombinedLoader that shares all attributes with the given one, and iterates by a `BatchReader`."""
    base: Any = type(combined)
    view: Any = object.__new__(_define_view_class(base))
    view.__dict__ = vars(combined)
    view.byzflow_reader = reader
    return view


def unwrap_view(combined: Any) -> Any:
    reader = getattr(combined, "byzflow_reader", None)
    return combined if reader is None else reader.combined


@cache
def _define_view_class(base: Any) -> type:
    class CombinedView(base):  # type: ignore[misc]
        __slots__ = ("byzflow_reader",)  # outside of the shared attributes

        @property
        def flattened(self) -> Any:
            return self.byzflow_reader.list_loaders(self)

        @flattened.setter
        def flattened(self, loaders: list[Any]) -> None:
            base.flattened.fset(self, loaders)
            self.byzflow_reader.agree_on_lengths()

        @property
        def limits(self) -> Any:
            return super().limits

        @limits.setter
        def limits(self, limits: Any) -> None:
            base.limits.fset(self, limits)
            self.byzflow_reader.is_counting = False

        def __iter__(self) -> Iterator[Any]:
            self.byzflow_reader.begin_epoch(super().__iter__)
            return self

        def __next__(self) -> Any:
            return next(self.byzflow_reader.batches)

    return CombinedView
