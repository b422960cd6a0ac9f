"""Names of the reducer in earlier releases."""

from __future__ import annotations

from typing import Any

from byzflow.common.deprecation import warn_of_attribute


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
