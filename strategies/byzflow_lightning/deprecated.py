"""Names of the reducer in earlier releases."""

from __future__ import annotations

from typing import Any

from byzflow.common.deprecation import warn_of_attribute


class DeprecatedRobustReducer:
    """Old attributes of `byzflow_lightning.RobustReducer`."""

    @property
    def operator(self) -> Any:
        """The aggregator."""
        return warn_of_attribute(self, "operator", "aggregator").aggregator

    @property
    def times_left_out(self) -> dict[int, int]:
        """Rank -> the number of steps in which its gradient could not be used."""
        return dict(warn_of_attribute(self, "times_left_out", "record.rejected").record.rejected)

    @property
    def times_skipped(self) -> int:
        """The number of steps that changed nothing."""
        return int(warn_of_attribute(self, "times_skipped", "record.skipped").record.skipped)
