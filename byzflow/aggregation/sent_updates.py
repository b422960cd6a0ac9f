"""The updates that a `RobustServer` gets in one round. Any of them may be malformed, and none may end the run."""

from __future__ import annotations

import glob
import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.aggregation.common_numbers import Restore
from byzflow.aggregation.model_arrays import find_counters, is_floating
from byzflow.aggregation.monitor import Observation
from byzflow.aggregation.monitor_sample import sample_updates
from byzflow.aggregation.participation import NOTHING_USABLE, count_required_participants
from byzflow.aggregation.round_runner import RoundRunner
from byzflow.aggregation.round_updates import Changes, RoundUpdates
from byzflow.aggregation.server_loss import Loss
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
from byzflow.common.torch_internals import shares_memory
from byzflow.engine.result import Aggregation
from byzflow.errors import ArgumentError, RowsError, sanitize_line
from byzflow.rows import Rows, Shifted, view_as_tensor

SINGLE = "update"  # the name of an update that is one array
FLOAT, INTEGER = "floating-point numbers", "integers"
REAL_TYPES = re.compile("bool|u?int(8|16|32|64)|b?float(16|32|64)")
MAX_REASON_CHARS = 300


class SentUpdates(RoundUpdates):
    """Sorts updates into accepted and rejected ones. None is neither.

    `structure` is that of the earlier rounds. Without one, the most common one counts, if more than f senders share it.
    Accepted updates get the most common dtypes and devices.

    With `start`, the senders have sent models. It then gives the structure and the types. A model is copied only
    if `server_loss` could overwrite it.
    """

    template: Any = None
    """An update, or `start`, whose form the result gets."""

    def __init__(
        self,
        updates: Mapping[Any, Any],
        structure: str,
        runner: RoundRunner,
        start: Any,
        sizes: Mapping[Any, float] | None,
    ) -> None:
        self._runner = runner
        self._expected = list(updates)
        self._declared_sizes = sizes or {}
        self.start: Arrays = {}
        if start is not None:
            self.start = _copy_start(start, structure)
            structure = _describe_structure(self.start)
        self.origin: Arrays = dict(self.start)
        self.rejected: dict[Any, str] = {}
        self.accepted: dict[Any, Arrays] = {}
        readable = {}
        for node, update in updates.items():
            try:
                if update is not None:
                    readable[node] = _read_update(update)
            except RowsError as error:
                self.reject(node, str(error))
        for name in find_counters(self.start):  # an earlier plain mean has made them floats
            for arrays in readable.values():
                if name in arrays and is_floating(self.start[name]):
                    arrays[name] = _convert_array(arrays[name], self.start[name])
        structures = {node: _describe_structure(arrays) for node, arrays in readable.items()}
        if not structure and structures:
            common, count = Counter(structures.values()).most_common(1)[0]
            structure = common if count > runner.f else ""
        self.structure = structure
        self.accepted = {node: arrays for node, arrays in readable.items() if structures[node] == structure}
        for node in readable if structure else ():
            if node not in self.accepted:
                self.reject(node, _describe_difference(structures[node], structure))
        if start is not None:
            self.template = start
            self._match_start(_read_update(start))
        elif self.accepted:
            self.template = updates[self._convert_to_common_types(updates)]

    def separate_buffers(self, buffer_names: Sequence[str | int] | None, clips_statistics: bool) -> None:
        """Fix the senders of the round, and take the medians of their buffers."""
        operator = self._runner.operator
        if buffer_names is None and averages_statistics(operator):
            buffer_names = ()
        self._weight_names: list[Any] = []
        self._buffers: Arrays = {}
        if self.accepted:
            examples = [self.start] if self.start else list(self.accepted.values())
            self._weight_names = Records(examples, buffer_names).weight_names
            weights = set(self._weight_names)
            self._buffers = self._compute_medians([name for name in examples[0] if name not in weights])
        self.senders = list(self.accepted)
        self.models = list(self.accepted.values())
        if clips_statistics:
            self.buffers = self._buffers.keys()
            self.buffer_f = self._runner.f
        self.sizes = self.list_sizes(self.senders)
        self.member_sizes = self.list_sizes({*self._expected, *self._declared_sizes})

    def list_sizes(self, senders: Iterable[Any]) -> list[float]:
        """Return the declared size of each sender, or else the smallest one; [] if none is declared."""
        smallest = min(self._declared_sizes.values(), default=None)
        return [] if smallest is None else [float(self._declared_sizes.get(node, smallest)) for node in senders]

    def aggregate(self, extras: dict[str, Any]) -> Aggregation:
        if not self.has_rows:
            raise RowsError(NOTHING_USABLE)
        runner = self._runner
        absent = [node for node in self._expected if node not in self.accepted]
        absent += [""] * (count_required_participants(runner.operator, runner.f) - len(self._expected))
        sizes = self.list_sizes([*self.senders, *absent]) or None
        return runner.aggregate_rows(self._rows, len(absent), extras=extras, sizes=sizes)

    def make_loss(self, server_loss: Loss, statistics: Changes) -> Loss:
        return lambda weights: server_loss(self.restore(weights, statistics))

    def observe(self, rows: Sequence[int]) -> Observation:
        senders = [self.senders[row] for row in rows]
        models = [list(self._select_weights(self.models[row]).values()) for row in rows]
        sample, sampled_models = sample_updates(models, list(self._select_weights(self.origin).values()))
        return Observation(senders, sample, lambda: self._rows.take(rows), self.list_sizes(senders), (), sampled_models)

    def describe_fault(self, row: int) -> str:
        return _describe_non_finite(self.models[row])

    def restore(self, weights: Arrays, statistics: Changes, restore_common: Restore | None = None) -> Any:
        """Return an aggregate of the weights with the buffers, in the form of one update; with `start`, the model."""
        arrays = (weights or make_zero_update(self._select_weights(self.models[0]))) | self._buffers
        for name, change in statistics.items():
            arrays[name] = _convert_array(np.asarray(change), self._buffers[name])
        arrays |= {name: _add_start(arrays[name], old) for name, old in self.start.items()}
        for name, array in arrays.items():
            if restore_common and self.origin.get(name) is self.start.get(name):  # else it is a constant with Inf
                restore_common(name, array)
        return self.restore_form(arrays)

    def restore_form(self, arrays: Arrays) -> Any:
        if isinstance(self.template, Tensor | np.ndarray):
            return arrays[SINGLE]
        return restore_containers(self.template, arrays)

    def unpack_update(self, packed: Mapping[str, Any]) -> Any:
        """Return a result of `pack_update`, with the types of the accepted updates if there are any."""
        arrays = packed["arrays"]
        if not self.models:
            return _build_container(packed["kind"], arrays)
        return self.restore_form({name: _convert_array(arrays[name], model) for name, model in self.models[0].items()})

    def reject(self, node: Any, reason: str) -> None:
        self.accepted.pop(node, None)
        self.rejected[node] = sanitize_line(reason or "its numbers are too large", MAX_REASON_CHARS)

    def explain_failure(self, problem: str) -> str:
        """Return why the round has no result. `problem` is that of the aggregator."""
        if self.accepted:
            return problem
        if not self.structure and not self.rejected:
            senders = f"more than f={self._runner.f} senders"
            return f"no update can be used: {senders} must send arrays of equal names and shapes"
        reasons = [f"; from {node}: {reason}" for node, reason in self.rejected.items()]
        return sanitize_line(f"no update can be used{reasons[0] if reasons else ''}")

    def read_weights(self, update: Any) -> Rows:
        return Rows.of([self._select_weights(_read_update(update))])

    @property
    def has_rows(self) -> bool:
        return bool(self.senders and self._weight_names)

    @cached_property
    def rows(self) -> Rows:
        """The weights of the accepted updates, as they were sent."""
        return Rows.of(list(map(self._select_weights, self.models)))

    @cached_property
    def _rows(self) -> Rows | Shifted:
        return Shifted(self.rows, self._select_weights(self.origin)) if self.origin else self.rows

    def _select_weights(self, arrays: Mapping[Any, Leaf]) -> Arrays:
        return {name: arrays[name] for name in self._weight_names if name in arrays}

    def _match_start(self, original: Arrays) -> None:
        """Give the accepted models the types of `start`. `original` has the arrays of which `start` has copies."""
        loss = self._runner.server_loss
        may_be_overwritten = loss is not None and self._runner.pool is None and not is_validation_loss(loss)
        for arrays in self.accepted.values():
            own = {name: x for name, x in arrays.items() if _locate_array(x) != _locate_array(original[name])}
            if may_be_overwritten and any(map(_belongs_to_module, own.values())):  # the loss may load models into it
                own = {name: copy_array(array) for name, array in own.items()}
            arrays.update(self.start | own)
        for name, start in self.start.items():
            if not is_floating(start):
                continue
            is_constant = not is_finite(start)  # such as an attention mask, whose Inf must not become NaN
            if is_constant:
                self.origin[name] = make_zero_update(start)
            for arrays in self.accepted.values():
                array = _convert_array(arrays[name], start)
                if is_constant:
                    is_unchanged = array == start
                    array = _subtract_start(array, start)
                    array[is_unchanged] = 0
                arrays[name] = array

    def _compute_medians(self, names: Sequence[Any]) -> Arrays:
        """Return the median change of each of these buffers. Senders with NaN or Inf in one are rejected."""
        rows = []
        for node, arrays in list(self.accepted.items()):
            changes = {name: arrays[name] for name in names}
            if self.origin:
                changes = {name: _subtract_start(array, self.origin[name]) for name, array in changes.items()}
            if fault := _describe_non_finite(changes):
                self.reject(node, fault)
            else:
                rows.append(changes)
        if not names or not rows:
            return {}
        operator = self._runner.operator
        rows += [make_zero_update(rows[0])] * (count_required_participants(operator, self._runner.f) - len(rows))
        median = make_buffer_median(operator, len(rows))
        records = Records(rows, [glob.escape(str(name)) for name in names])
        medians: Arrays = records.restore({}, lambda statistics: dict(median(statistics)) if statistics[0] else {})
        return medians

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


def is_validation_loss(loss: object) -> bool:
    from byzflow.aggregation.validation_loss import ValidationLoss  # only servers with a loss need its modules

    return isinstance(loss, ValidationLoss)


def describe_form(update: Any) -> list[Any]:
    """Return the container and the types of an update as plain data, for `make_zeros_of_form`."""
    kind = "list" if isinstance(update, list | tuple) else "mapping"
    if isinstance(update, Tensor | np.ndarray):
        kind = SINGLE
    return [kind, [[*_describe_type(item), list(item[1].shape)] for item in _read_update(update).items()]]


def pack_update(update: Any) -> dict[str, Any]:
    """Return a copy of an update that a checkpoint can hold."""
    arrays = {name: copy_array(array) for name, array in _read_update(update).items()}
    return {"kind": describe_form(update)[0], "arrays": arrays}


def make_zeros_of_form(kind: str, forms: Sequence[Any]) -> Any:
    arrays: Arrays = {}
    for name, dtype, device, shape in forms:
        if device:
            arrays[name] = torch.zeros(shape, dtype=getattr(torch, dtype.removeprefix("torch.")), device=device)
        else:
            arrays[name] = np.zeros(shape, dtype)
    return _build_container(kind, arrays)


def _build_container(kind: str, arrays: Arrays) -> Any:
    if kind == SINGLE:
        return arrays[SINGLE]
    return list(arrays.values()) if kind == "list" else arrays


def _describe_non_finite(arrays: Mapping[Any, Leaf]) -> str:
    for name, array in arrays.items():
        if is_floating(array) and not is_finite(array):
            return f"{name!r} holds NaN or Inf"
    return ""


def _belongs_to_module(array: Any) -> bool:
    while isinstance(array, np.ndarray):
        array = array.base
    if not isinstance(array, Tensor):
        return False
    return isinstance(array, torch.nn.Parameter) or array.requires_grad or shares_memory(array)


def _locate_array(array: Leaf) -> tuple[Any, ...]:
    if isinstance(array, Tensor):
        return array.data_ptr(), array.stride(), array.device
    return array.ctypes.data, array.strides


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
        difference: Leaf = array - start if isinstance(start, Tensor) else np.asarray(array - start)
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
        dtype = str(array.dtype).removeprefix("torch.")
        if not isinstance(name, str) or not _is_dense(array) or not REAL_TYPES.fullmatch(dtype):
            raise RowsError(f"{name!r} must be the name of a dense array of real numbers, and its dtype is {dtype}")
    return arrays


def _is_dense(array: Leaf) -> bool:
    if isinstance(array, np.ndarray):
        return True
    return array.layout == torch.strided and not (array.is_meta or array.is_nested or torch.nn.parameter.is_lazy(array))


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
        tensor = array if isinstance(array, Tensor) else view_as_tensor(array)
        return tensor.detach().to(model.dtype).to(model.device)
    if isinstance(array, Tensor):
        array = (array.cpu().float() if array.dtype == torch.bfloat16 else array).numpy(force=True)
    with np.errstate(over="ignore"):
        return array.astype(model.dtype, copy=False)
