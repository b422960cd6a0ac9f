"""Names of the reducer in earlier releases, and classes of their pickles."""

from __future__ import annotations

from typing import Any

from byzflow.common.deprecation import warn_of_attribute


class WrappedLoader:
    """The wrapper that versions up to 0.4 left in a user's CombinedLoader. Only pickles create it."""

    loader: Any

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__") or name == "loader":
            raise AttributeError(name)
        return getattr(self.loader, name)

    def __iter__(self) -> Any:
        return iter(self.loader)

    def __len__(self) -> int:
        return len(self.loader)


class RobustReducer:
    """Old attributes of `byzflow_lightning.RobustReducer`."""

    has_usable_gradient: bool

    @property
    def sound(self) -> bool:
        return self.has_usable_gradient

    @sound.setter
    def sound(self, value: bool) -> None:
        self.has_usable_gradient = value

    @property
    def operator(self) -> Any:
        return warn_of_attribute(self, "operator", "aggregator").aggregator

    @property
    def times_left_out(self) -> dict[int, int]:
        return dict(warn_of_attribute(self, "times_left_out", "record.rejected").record.rejected)

    @property
    def times_skipped(self) -> int:
        return int(warn_of_attribute(self, "times_skipped", "record.skipped").record.skipped)
