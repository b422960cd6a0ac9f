"""The updates that a `RobustServer` gets in one round. Any of them may be malformed, and none may end the run."""

from __future__ import annotations

import glob
import json
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.aggregation.model_arrays import find_counters, find_statistics, find_variances, is_floating
from byzflow.aggregation.participation import NOTHING_USABLE
from byzflow.aggregation.running_statistics import Changes, RunningStatistics
from byzflow.aggregation.state_dicts import (
    Arrays,
    Leaf,
    Records,
    averages_statistics,
    copy_array,
    make_buffer_median,
    read_arrays,
    restore_containers,
)
from byzflow.common.numerics import is_finite
from byzflow.errors import ArgumentError, RowsError, sanitize_line
from byzflow.operators import Operator
from byzflow.rows import Rows

SINGLE = "update"  # the name of an update that is one array
FLOAT, INTEGER = "floating-point numbers", "integers"
FLOAT_TYPES = ("float16", "bfloat16", "float32", "float64")
MAX_REASON_CHARS = 300


class SentUpdates:
    """Sorts updates into accepted and rejected ones. None is neither.

    `structure` is that of the earlier rounds. Without one, the most common one counts, if more than f senders share it.
    Accepted updates get the most common dtypes and devices.

    With `start`, the senders have sent models. It then gives the structure and the types, and is subtracted from them.
    """

    def __init__(self, updates: Mapping[Any, Any], structure: str, f: int, start: Any = None) -> None:
        self._start: Arrays = {}
        if start is not None:
            self._start = _copy_start(start, structure)
            structure = _describe_structure(self._start)
        self.rejected: dict[Any, str] = {}
        self._f = f
        readable = {}
        for node, update in updates.items():
            try:
                if update is not None:
                    readable[node] = _read_update(update)
            except RowsError as error:
                self._reject(node, str(error))
        for name in find_counters(self._start):  # an earlier plain mean has made them floats
            for arrays in readable.values():
                if name in arrays and is_floating(self._start[name]):
                    arrays[name] = _convert_array(arrays[name], self._start[name])
        structures = {node: _describe_structure(arrays) for node, arrays in readable.items()}
        if not structure and structures:
            common, count = Counter(structures.values()).most_common(1)[0]
            structure = common if count > f else ""
        self.structure = structure
        self.accepted = {node: arrays for node, arrays in readable.items() if structures[node] == structure}
        for node in readable if structure else ():
            if node not in self.accepted:
                self._reject(node, _describe_difference(structures[node], structure))
        if start is not None:
            self._template = start
            for node, arrays in self.accepted.items():
                self.accepted[node] = {name: _subtract_start(arrays[name], old) for name, old in self._start.items()}
        elif self.accepted:
            self._template = updates[self._convert_to_common_types(updates)]

    def view_weights(self, operator: Operator, needed: int, buffer_names: Sequence[str | int] | None) -> Rows:
        """Return the accepted updates without their buffers, whose medians have `needed` votes. Raises RowsError."""
        if not self.accepted:
            raise RowsError(NOTHING_USABLE)
        if buffer_names is None and averages_statistics(operator):
            buffer_names = ()
        records = Records(list(self.accepted.values()), buffer_names)
        self._names = list(next(iter(self.accepted.values())))
        buffers = [name for name in self._names if name not in records.weight_names]
        for node, arrays in list(self.accepted.items()):
            if not all(is_finite(arrays[name]) for name in buffers if is_floating(arrays[name])):
                self.reject_non_finite(node)
        if not self.accepted or not records.weight_names:
            raise RowsError(NOTHING_USABLE)
        self._buffers: Arrays = {}
        if buffers:
            rows = [{name: arrays[name] for name in buffers} for arrays in self.accepted.values()]
            rows += [make_zero_update(rows[0])] * (needed - len(rows))
            median = make_buffer_median(operator, len(rows))
            self._buffers = Records(rows, [glob.escape(str(name)) for name in buffers]).restore(
                {}, lambda statistics: dict(median(statistics)) if statistics[0] else {}
            )
        return Rows.of([{name: arrays[name] for name in records.weight_names} for arrays in self.accepted.values()])

    def read_statistics(
        self, sizes: Sequence[float], trusted: Collection[Any], tolerates_minority: bool
    ) -> RunningStatistics | None:
        """Return BatchNorm's statistics among the buffers of `view_weights`, or None without any."""
        if not self._buffers:
            return None
        updates = list(self.accepted.values())
        models = [self._start] if self._start else updates
        counters = find_counters(models[0])
        names = [name for name in find_statistics(*models) if name in self._buffers and name not in counters]
        if not names:
            return None
        changes = [_read_floats(update, [*names, *self._buffers.keys() & counters]) for update in updates]
        start = _read_floats(self._start, names)
        variances = find_variances(self._start)
        return RunningStatistics(
            list(self.accepted), changes, sizes, start, counters, variances, self._f, trusted, tolerates_minority
        )

    def set_statistics(self, changes: Changes) -> None:
        for name, change in changes.items():
            self._buffers[name] = _convert_array(np.asarray(change), self._buffers[name])

    def restore_without_step(self, changes: Changes) -> Any:
        """Set the statistics, and return the result in which no weight changes."""
        self.set_statistics(changes)
        return self.restore(make_zero_update(next(iter(self.accepted.values()))))

    def restore(self, weights: Arrays) -> Any:
        """Return an aggregate of the weights with the buffers, in the form of one update; with `start`, the model."""
        arrays = weights | self._buffers
        return self._restore_form(arrays | {name: _add_start(arrays[name], old) for name, old in self._start.items()})

    def restore_start(self) -> Any:
        return self._restore_form(self._start)

    def _restore_form(self, arrays: Arrays) -> Any:
        if isinstance(self._template, Tensor | np.ndarray):
            return arrays[SINGLE]
        return restore_containers(self._template, arrays)

    def reject_non_finite(self, node: Any) -> None:
        arrays = self.accepted.pop(node)
        names = [name for name, array in arrays.items() if is_floating(array) and not is_finite(array)]
        self._reject(node, f"{names[0]!r} holds NaN or Inf" if names else "its numbers are too large")

    def explain_failure(self, error: RowsError) -> str:
        """Return why the round has no result. Updates with NaN or Inf are rejected first."""
        for node, arrays in list(self.accepted.items()):
            if not all(is_finite(array) for array in arrays.values() if is_floating(array)):
                self.reject_non_finite(node)
        if self.accepted:
            return str(error)
        if not self.structure and not self.rejected:
            return f"no update can be used: more than f={self._f} senders must send arrays of equal names and shapes"
        reasons = [f"; from {node}: {reason}" for node, reason in self.rejected.items()]
        return sanitize_line(f"no update can be used{reasons[0] if reasons else ''}")

    def _reject(self, node: Any, reason: str) -> None:
        self.rejected[node] = sanitize_line(reason, MAX_REASON_CHARS)

    def _convert_to_common_types(self, updates: Mapping[Any, Any]) -> Any:
        """Convert the accepted arrays, and return a sender whose update had the common types and order of arrays."""
        types = {
            node: (type(updates[node]), *map(_describe_type, arrays.items())) for node, arrays in self.accepted.items()
        }
        common = Counter(types.values()).most_common(1)[0][0]
        sender = next(node for node in types if types[node] == common)
        models = self.accepted[sender]
        for node, arrays in self.accepted.items():
            if types[node] != common:
                self.accepted[node] = {name: _convert_array(arrays[name], model) for name, model in models.items()}
        return sender


def make_zero_update(update: Any) -> Any:
    if isinstance(update, Tensor):
        return torch.zeros_like(update)
    if isinstance(update, np.ndarray):
        return np.zeros_like(update)
    return restore_containers(update, {name: make_zero_update(array) for name, array in read_arrays(0, update).items()})


def _read_floats(arrays: Arrays, names: Sequence[Any]) -> Changes:
    return {name: np.asarray(_convert_array(arrays[name], np.zeros(()))) for name in names if name in arrays}


def _copy_start(start: Any, structure: str) -> Arrays:
    """Return copies of the arrays, since `server_loss` may load other values into them. Raises ArgumentError."""
    try:
        arrays = _read_update(start)
    except RowsError as error:
        raise ArgumentError(f"start must be the model that was sent, such as model.state_dict(): {error}") from None
    if structure not in ("", _describe_structure(arrays)):
        difference = _describe_difference(_describe_structure(arrays), structure)
        raise ArgumentError(f"start is another model than before ({difference}): use one RobustServer for each")
    return {name: copy_array(array) for name, array in arrays.items()}


def _subtract_start(array: Any, start: Any) -> Leaf:
    if not is_floating(start):  # these may be unsigned or boolean
        start = start.long() if isinstance(start, Tensor) else start.astype(np.int64)
    array = _convert_array(array, start)
    with np.errstate(all="ignore"):
        difference = array - start if isinstance(start, Tensor) else np.asarray(array - start)
    if is_floating(start) and not is_finite(start):  # a constant such as an attention mask
        difference[array == start] = 0
    return difference


def _add_start(difference: Any, start: Any) -> Leaf:
    total = start + difference
    return total.to(start.dtype) if isinstance(start, Tensor) else np.asarray(total, start.dtype)


def _read_update(update: Any) -> Arrays:
    """Return the arrays of an update by name. Raises RowsError unless they are dense, with real numbers."""
    if not isinstance(update, Tensor | np.ndarray | Mapping | list | tuple):
        raise RowsError(f"it is a {type(update).__name__}, and no tensor, array, mapping or list")
    try:
        arrays = {SINGLE: update} if isinstance(update, Tensor | np.ndarray) else read_arrays(0, update)
    except (TypeError, ValueError, OverflowError):
        raise RowsError("it holds something else than arrays and numbers") from None
    for name, array in arrays.items():
        is_dense = isinstance(array, np.ndarray) or (array.layout == torch.strided and not array.is_meta)
        dtype = str(array.dtype).removeprefix("torch.")
        if not isinstance(name, str) or not is_dense or not dtype.startswith((*FLOAT_TYPES, "int", "uint", "bool")):
            raise RowsError(f"{name!r} must be the name of a dense array of real numbers, and its dtype is {dtype}")
    return arrays


def _describe_structure(arrays: Arrays) -> str:
    forms = {name: [list(array.shape), FLOAT if is_floating(array) else INTEGER] for name, array in arrays.items()}
    return json.dumps(forms, sort_keys=True)


def _describe_difference(actual: str, expected: str) -> str:
    forms, expected_forms = json.loads(actual), json.loads(expected)
    name = min(name for name in forms.keys() | expected_forms.keys() if forms.get(name) != expected_forms.get(name))
    if name not in forms:
        return f"it lacks the array {name!r}"
    if name not in expected_forms:
        return f"it has the unknown array {name!r}"
    (shape, kind), (expected_shape, expected_kind) = forms[name], expected_forms[name]
    if shape != expected_shape:
        return f"{name!r} has the shape {tuple(shape)}, not {tuple(expected_shape)}"
    return f"{name!r} holds {kind}, not {expected_kind}"


def _describe_type(item: tuple[str, Leaf]) -> tuple[Any, ...]:
    name, array = item
    return name, str(array.dtype), str(array.device) if isinstance(array, Tensor) else ""


def _convert_array(array: Leaf, model: Leaf) -> Leaf:
    if isinstance(model, Tensor):
        tensor = array if isinstance(array, Tensor) else torch.from_numpy(array.copy())
        return tensor.detach().to(model.dtype).to(model.device)
    if isinstance(array, Tensor):
        array = (array.cpu().double() if is_floating(array) else array).numpy(force=True)
    with np.errstate(over="ignore"):
        return array.astype(model.dtype, copy=False)
