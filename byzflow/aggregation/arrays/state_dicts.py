"""Rows that hold more than weights: state dicts with counters and statistics, Flower's records, lists of arrays.

The operator aggregates the weights, all together. The other arrays are buffers, and are part of no distance:

- Statistics such as BatchNorm's would compare the scales of the participants' data. Each element is a median.
- Each integer and boolean is the lower median, which is a value of some row.
- An array with Inf that most rows have in common is a constant, such as an attention mask.

Results have the kind of one row.
"""

from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.aggregation.arrays.model_arrays import find_statistics, is_floating
from byzflow.common.arrays.numerics import is_finite, select_lower_median
from byzflow.errors import RowsError, SpecError
from byzflow.operators import Operator
from byzflow.registry.spec import parse

Leaf = Tensor | np.ndarray[Any, Any]
Arrays = dict[Any, Leaf]
NUMBERS = (float, int)
WILDCARDS = frozenset("*?[")
ARRAY_TYPES = frozenset({Tensor, np.ndarray})


def is_record(rows: Any) -> bool:
    """Return whether the rows are a list of mappings or of lists."""
    is_list = isinstance(rows, Sequence) and not isinstance(rows, str | bytes)
    return is_list and len(rows) > 0 and isinstance(rows[0], Mapping | list | tuple)


def averages_statistics(operator: Operator) -> bool:
    """Return whether BatchNorm's statistics count as weights by default, as for the plain mean, which is not robust."""
    return operator.made_for is None and operator.bounds(3, 1, None).breakdown == 0


def make_buffer_median(operator: Operator, n: int) -> Operator:
    """Return the aggregator for the statistics of n rows, whose weights this operator aggregates."""
    return parse("median", f=min(operator.declared, (n - 1) // 2))


class Records:
    """n rows with equal keys, divided into weights and buffers.

    `buffer_names` are the shell patterns, or the positions in a list, of the floating-point arrays that are statistics.
    None stands for those of BatchNorm. Raises RowsError if the rows do not fit together, and SpecError for a pattern
    that names no array.
    """

    def __init__(self, rows: Sequence[Any], buffer_names: Sequence[str | int] | None = None) -> None:
        self._template = rows[0]
        self._rows = [read_arrays(i, row) for i, row in enumerate(rows)]
        first = self._rows[0]
        if not first:
            raise RowsError("row 0 is empty: it has nothing to aggregate")
        for i, row in enumerate(self._rows):
            if row.keys() != first.keys():
                missing, extra = (sorted(map(str, a.keys() - b.keys()))[:3] for a, b in ((first, row), (row, first)))
                raise RowsError(f"row {i} has other keys than row 0: missing {missing}, extra {extra}")
        statistics = find_statistics(*self._rows) if buffer_names is None else _match_patterns(first, buffer_names)
        self._statistics = [name for name in statistics if is_floating(first[name])]
        self._integers = [name for name, array in first.items() if not is_floating(array)]
        self._constants: Arrays = {}
        buffers = {*self._statistics, *self._integers}
        self.weight_names = [name for name in first if name not in buffers]
        """The keys of the arrays that the operator aggregates."""

    @property
    def weights(self) -> list[Arrays]:
        """The weights of each row."""
        names = self.weight_names
        return [row if [*row] == names else {name: row[name] for name in names} for row in self._rows]

    def select_weights(self, vector: Any) -> Any:
        """Return one more record, such as a centre, without its buffers. Anything else stays as it is."""
        if not isinstance(vector, Mapping | list | tuple):
            return vector
        buffers = self._rows[0].keys() - set(self.weight_names)
        return {name: array for name, array in read_arrays(0, vector).items() if name not in buffers}

    def select_extras(self, operator: Operator, extras: Mapping[str, Any]) -> dict[str, Any]:
        """Return the extras, in which each record, such as a centre, has lost its buffers."""
        selected = dict(extras)
        for name, value in extras.items():
            if name in operator.vectors:
                selected[name] = self.select_weights(value)
            elif name in operator.memories and isinstance(value, list | tuple):
                selected[name] = type(value)(map(self.select_weights, value))
        return selected

    def find_constants(self) -> None:
        """Set aside the arrays with Inf that more than half of the rows have in common."""
        for name in self.weight_names:
            arrays: list[Any] = [row[name] for row in self._rows]
            infinite = [array for array in arrays if not is_finite(array) and (abs(array) == np.inf).any()]
            if 2 * len(infinite) > len(arrays):
                common = _find_majority_array(infinite)
                if 2 * sum(_are_equal(common, array) for array in infinite) > len(arrays):
                    self._constants[name] = copy_array(common)
        self.weight_names = [name for name in self.weight_names if name not in self._constants]

    def release_weights(self) -> None:
        """Keep only what `restore` and `select_weights` need, so that the caller may change or free the rows."""
        names = [*self._statistics, *self._integers]
        self._rows = [{name: copy_array(row[name]) for name in names} | self._constants for row in self._rows]

    def restore(self, weights: Any, median: Callable[[list[Arrays]], Arrays]) -> Any:
        """Return one row with these weights, or several for a list of them. `median` aggregates the statistics."""
        buffers = dict(self._constants)
        buffers |= {name: _aggregate_integers([row[name] for row in self._rows], name) for name in self._integers}
        buffers |= median([{name: row[name] for name in self._statistics} for row in self._rows])
        if isinstance(weights, list):  # of a pre-aggregator
            return [restore_containers(self._template, row | buffers) for row in weights]
        return restore_containers(self._template, weights | buffers)


def copy_array(array: Leaf) -> Leaf:
    return array.detach().clone() if isinstance(array, Tensor) else array.copy()


def _match_patterns(arrays: Arrays, patterns: Sequence[str | int]) -> list[Any]:
    names = []
    by_text: dict[str, list[Any]] = {}
    for name in arrays:
        by_text.setdefault(str(name), []).append(name)
    for pattern in [patterns] if isinstance(patterns, str | int) else patterns:
        if WILDCARDS.isdisjoint(str(pattern)):
            matches = by_text.get(str(pattern), [])
        else:
            matches = [name for name in arrays if fnmatchcase(str(name), str(pattern))]
        if not matches:
            keys = ", ".join(map(str, list(arrays)[:5]))
            raise SpecError(f"buffer_names: {pattern!r} matches no array; the keys begin with {keys}")
        names += matches
    return names


def _are_equal(a: Any, b: Any) -> bool:
    return type(a) is type(b) and a.shape == b.shape and bool((a == b).all())


def _find_majority_array(arrays: Sequence[Leaf]) -> Leaf:
    """Return the array that more than half are equal to, if there is one (Boyer and Moore's majority vote)."""
    candidate, lead = arrays[0], 0
    for array in arrays:
        candidate = candidate if lead else array
        lead += 1 if _are_equal(candidate, array) else -1
        lead = max(lead, 0)  # an array with NaN is not equal to itself
    return candidate


def read_arrays(index: int, row: Any) -> Arrays:
    if not isinstance(row, Mapping | list | tuple):
        raise RowsError(
            f"row {index} is not of the same kind as row 0: it is {type(row).__name__}, not a mapping or list"
        )
    arrays = dict(row) if isinstance(row, Mapping) else dict(zip(map(str, range(len(row))), row, strict=True))
    if ARRAY_TYPES.issuperset(map(type, arrays.values())):  # the usual case, without a loop in Python
        return arrays
    return {name: _to_array(index, name, value) for name, value in arrays.items()}


def _to_array(index: int, name: Any, value: Any) -> Leaf:
    """Return a tensor or array as it is, and a number, a list of numbers or a Flower array as a numpy array."""
    if isinstance(value, Tensor | np.ndarray):
        return value
    if isinstance(value, np.generic):
        return np.asarray(value)
    if callable(numpy := getattr(value, "numpy", None)):
        return np.asarray(numpy())
    if isinstance(value, NUMBERS) or (isinstance(value, list) and all(isinstance(number, NUMBERS) for number in value)):
        return np.asarray(value, np.float64)
    raise RowsError(f"row {index}, key {name!r} is {type(value).__name__}: a row holds arrays or numbers")


def _aggregate_integers(values: Sequence[Leaf], name: Any) -> Leaf:
    """Return the lower median of each element, which is a value of some row."""
    if len({tuple(value.shape) for value in values}) > 1:
        raise RowsError(f"key {name!r} has several shapes: {sorted({tuple(value.shape) for value in values})[:3]}")
    if any(map(is_floating, values)):
        raise RowsError(f"key {name!r} holds integers in some rows and floats in others: convert them to one dtype")
    first = values[0]
    if isinstance(first, Tensor):
        return select_lower_median(
            torch.stack([torch.as_tensor(value, device=first.device) for value in values]).long()
        ).to(first.dtype)
    return select_lower_median(np.stack([np.asarray(value) for value in values])).astype(first.dtype)


def restore_containers(template: Any, arrays: Mapping[Any, Leaf]) -> Any:
    def restore_value(name: Any, old: Any) -> Any:
        new = arrays[name]
        if type(old) in ARRAY_TYPES or isinstance(old, Tensor | np.ndarray):
            return new
        array = np.asarray(new)
        return array.tolist() if isinstance(old, list | float | int) else type(old)(array)

    if isinstance(template, Mapping):
        restored = {name: restore_value(name, old) for name, old in template.items()}
        is_plain = isinstance(template, dict) or all(
            isinstance(old, Tensor | np.ndarray) and is_floating(old) for old in template.values()
        )
        return restored if is_plain else type(template)(restored)  # type: ignore[call-arg]
    return type(template)(restore_value(str(i), old) for i, old in enumerate(template))
