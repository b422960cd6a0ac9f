"""The buffers of state dicts whose weights are on workers. They get the result of `byzflow.aggregate`."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from byzflow.aggregation.arrays.state_dicts import Arrays, Records, averages_statistics, make_buffer_median
from byzflow.errors import RowsError
from byzflow.layout import Layout
from byzflow.operators import Nonfinite, Operator
from byzflow.rows import Rows


class RecordBuffers:
    """A copy of the buffers of n records. Which arrays are buffers depends on the aggregator, which comes later."""

    def __init__(self, rows: Sequence[Any], buffer_names: Sequence[str | int] | None) -> None:
        self._n = len(rows)
        self._for_robust = _copy_buffers(rows, buffer_names)
        self._for_mean = _copy_buffers(rows, ()) if buffer_names is None else self._for_robust
        self._attack_layout: Layout | None = None
        if not buffer_names:
            with suppress(RowsError):
                self._attack_layout = Rows.of(rows).layout
        has_buffers = len(self._for_robust.weight_names) < len(rows[0])
        self.is_needed = has_buffers or self._attack_layout is None
        """False if the engine takes the records as they are."""

    def get_attack_layout(self) -> Layout:
        """Return the layout of all arrays, because attacks know no buffers. Raises RowsError, as `byzflow.attack`."""
        if self._attack_layout is None:
            raise RowsError("an attack needs floating-point tensors or arrays, and no buffer_names: spread only those")
        return self._attack_layout

    def get_weight_names(self, operator: Operator) -> set[Any]:
        return set(self._get_records(operator).weight_names)

    def select_weights(self, operator: Operator, extras: Mapping[str, Any]) -> dict[str, Any]:
        """Return the extras, in which each record, such as a centre, has lost its buffers."""
        return self._get_records(operator).select_extras(operator, extras)

    def restore(self, operator: Operator, weights: Any, nonfinite: Nonfinite) -> Any:
        """Return the whole record with these aggregated weights, or several for a list of them."""
        median = make_buffer_median(operator, self._n)

        def aggregate_statistics(rows: list[Arrays]) -> Arrays:
            return {name: median([row[name] for row in rows], nonfinite=nonfinite) for name in rows[0]}

        return self._get_records(operator).restore(weights, aggregate_statistics)

    def _get_records(self, operator: Operator) -> Records:
        return self._for_mean if averages_statistics(operator) else self._for_robust


def _copy_buffers(rows: Sequence[Any], buffer_names: Sequence[str | int] | None) -> Records:
    records = Records(rows, buffer_names)
    records.find_constants()
    records.release_weights()
    return records
