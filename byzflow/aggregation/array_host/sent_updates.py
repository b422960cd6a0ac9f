"""The updates that a `RobustServer` gets in one round. Any of them may be malformed, and none may end the run."""

import glob
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from operator import attrgetter, eq
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from byzflow.aggregation.arrays.common_numbers import restore_equal_arrays
from byzflow.aggregation.arrays.model_arrays import find_counters, is_floating
from byzflow.aggregation.arrays.state_dicts import (
    Arrays,
    Leaf,
    Records,
    averages_statistics,
    copy_array,
    make_buffer_median,
    read_arrays,
    restore_containers,
)
from byzflow.aggregation.monitor.sample import sample_updates
from byzflow.aggregation.monitor.update_warnings import Observation
from byzflow.aggregation.participation import NOTHING_USABLE, count_required_participants
from byzflow.aggregation.round.receiver import Receiver
from byzflow.aggregation.round.updates import Changes, RoundUpdates
from byzflow.aggregation.validation.server_loss import Loss
from byzflow.common.arrays.array_groups import can_join, group_arrays, join_group, map_arrays, split_group
from byzflow.common.arrays.flat_arrays import read_plain_rows
from byzflow.common.arrays.numerics import is_finite, select_lower_median
from byzflow.common.torch_internals import shares_memory
from byzflow.engine.result import Aggregation
from byzflow.errors import ArgumentError, RowsError, sanitize_line
from byzflow.rows import Rows, Shifted, view_as_tensor

SINGLE = "update"  # the name of an update that is one array
FLOAT, INTEGER = "floating-point numbers", "integers"
REAL_TYPES = re.compile("bool|u?int(8|16|32|64)|b?float(16|32|64)")
MAX_REASON_CHARS = 300
PASS_START = (
    "call aggregate(models, start=model) with the model that you sent, or pass start=0 for gradients and differences"
)
_GET_TENSOR_FORM = attrgetter("shape", "dtype", "device", "layout")
_GET_TENSOR_TYPE = attrgetter("__class__", "dtype", "layout", "is_meta", "is_nested")


class Forms(NamedTuple):
    """The arrays of a valid update in their order, without the values."""

    names: tuple[str, ...]
    arrays: tuple[tuple[Any, ...], ...]
    """The shape and the dtype of each, and the device and layout of a tensor."""


class SentUpdates(RoundUpdates):
    """Sorts updates into accepted and rejected ones. None is neither.

    `structure` is that of the earlier rounds. Without one, the most common one counts, if more than f senders share it.
    Accepted updates get the most common dtypes and devices.

    With `start`, the senders have sent models. It then gives the structure and the types. A model is copied only
    if `server_loss` could overwrite it. With 0, they have sent differences. With None, that is not known.
    """

    template: Any = None
    """An update, or `start`, whose form the result gets."""

    def __init__(
        self,
        updates: Mapping[Any, Any],
        structure: str,
        receiver: Receiver,
        server_loss: Any,
        start: Any,
        sizes: Mapping[Any, float] | None,
    ) -> None:
        self._receiver = receiver
        self._server_loss = server_loss
        self._expected = list(updates)
        self.missing = [node for node, update in updates.items() if update is None]
        self.has_sizes = sizes is not None
        self._declared_sizes = sizes or {}
        self.start: Arrays = {}
        start_forms = None
        self.has_origin = start is not None
        has_models = is_model(start)
        if has_models:
            original = _read_start(start)
            start_forms = _list_forms(original)
            structure = _check_start(start_forms, structure)
            self.start = map_arrays(copy_array, original)  # `server_loss` may load others
        self.origin: Arrays = dict(self.start)
        self._replacements: dict[Any, tuple[Any, Any]] = {}  # where `start` has Inf, and the new values there
        self.rejected: dict[Any, str] = {}
        self.accepted: dict[Any, Arrays] = {}
        readable, forms = self._read_updates(updates, start_forms)
        structures = {node: _describe_structure(forms[node]) for node in readable}
        if not structure and structures:
            common, count = Counter(structures.values()).most_common(1)[0]
            structure = common if count > receiver.f else ""
        self.structure = structure
        self.accepted = {node: arrays for node, arrays in readable.items() if structures[node] == structure}
        for node in readable if structure else ():
            if node not in self.accepted:
                self.reject(node, _describe_difference(structures[node], structure))
        if has_models:
            self.template = start
            self._match_start(original, [node for node in self.accepted if forms[node] != start_forms])
        elif self.accepted:
            self.template = updates[self._convert_to_common_types(updates, forms)]

    def separate_buffers(self, buffer_names: Sequence[str | int] | None, clips_statistics: bool) -> None:
        """Fix the senders of the round, and take the medians of their buffers."""
        operator = self._receiver.operator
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
            self.buffer_f = self._receiver.f
        self.sizes = self.list_sizes(self.senders)
        self.member_sizes = self.list_sizes({*self._expected, *self._declared_sizes})

    def list_sizes(self, senders: Iterable[Any]) -> list[float]:
        """Return the declared size of each sender, or else the smallest one; [] if none is declared."""
        smallest = min(self._declared_sizes.values(), default=None)
        return [] if smallest is None else [float(self._declared_sizes.get(node, smallest)) for node in senders]

    def aggregate(self, extras: dict[str, Any]) -> Aggregation:
        if not self.senders or not self._weight_names:
            raise RowsError(NOTHING_USABLE)
        receiver = self._receiver
        absent = [node for node in self._expected if node not in self.accepted]
        absent += [""] * (count_required_participants(receiver.operator, receiver.f) - len(self._expected))
        sizes = self.list_sizes([*self.senders, *absent]) or None
        result = receiver.aggregate_rows(self._rows, len(absent), extras=extras, sizes=sizes)
        if not self.has_origin:
            self._check_no_zeros(result)
        return result

    def _check_no_zeros(self, result: Aggregation) -> None:
        """Raise RowsError if zeros have stood for missing updates, or for a large site's weight beyond the smallest."""
        receiver = self._receiver
        if result.votes:
            raise RowsError(f"{receiver.operator} needs {result.n + result.votes} usable updates, got {result.n}")
        if not self.has_sizes or not receiver.f:
            return
        usable = {node for row, node in enumerate(self.senders) if row not in result.rejected}
        sizes = dict(zip(self._expected, self.list_sizes(self._expected), strict=True))
        for node in self._expected:
            if node not in usable and sizes[node] > min(sizes.values()):
                raise RowsError(f"the large site {node!r} has sent no usable update, and keeps its weight")

    def make_loss(self, server_loss: Loss, statistics: Changes) -> Loss:
        return lambda weights: server_loss(self.restore(weights, statistics))

    def observe(self, rows: Sequence[int]) -> Observation:
        senders = [self.senders[row] for row in rows]
        models = [list(self._select_weights(self.models[row]).values()) for row in rows]
        sample, sampled_models = sample_updates(models, list(self._select_weights(self.origin).values()))
        return Observation(senders, sample, lambda: self._rows.take(rows), self.list_sizes(senders), (), sampled_models)

    def describe_fault(self, row: int) -> str:
        return _describe_non_finite(self.models[row])

    def restore(self, weights: Arrays, statistics: Changes, counted: Sequence[Mapping[Any, Any]] = ()) -> Any:
        """Return an aggregate of the weights with the buffers, in the form of one update; with `start`, the model.

        It keeps the numbers that are equal in all `counted` models.
        """
        arrays = (weights or make_zero_update(self._select_weights(self.models[0]))) | self._buffers
        for name, change in statistics.items():
            arrays[name] = _convert_array(np.asarray(change), self._buffers[name])
        arrays |= map_arrays(_add_change, self.start, arrays)
        for name, (is_infinite, values) in self._replacements.items():
            arrays[name][is_infinite] = values
        if counted:
            names = [name for name in arrays if self.origin.get(name) is self.start.get(name)]  # none with Inf
            restore_equal_arrays(_sort_floats_first(arrays, names), counted)
        return self.restore_form(arrays)

    def restore_form(self, arrays: Arrays) -> Any:
        if isinstance(self.template, Tensor | np.ndarray):
            return arrays[SINGLE]
        return restore_containers(self.template, arrays)

    def reject_row(self, row: int, reason: str) -> None:
        self.reject(self.senders[row], reason)

    def reject(self, node: Any, reason: str) -> None:
        self.accepted.pop(node, None)
        self.rejected[node] = sanitize_line(reason, MAX_REASON_CHARS)

    def explain_failure(self, problem: str) -> str:
        if self.accepted:
            return problem
        if not self.structure and not self.rejected:
            senders = f"more than f={self._receiver.f} senders"
            return f"no update can be used: {senders} must send arrays of equal names and shapes"
        reasons = [f"; from {node}: {reason}" for node, reason in self.rejected.items()]
        return sanitize_line(f"no update can be used{reasons[0] if reasons else ''}")

    @cached_property
    def _rows(self) -> Rows | Shifted:
        rows = self._make_rows(self.models)
        return Shifted(rows, self._make_rows([self.origin])) if self.origin else rows

    def _read_updates(
        self, updates: Mapping[Any, Any], usual: Forms | None
    ) -> tuple[dict[Any, Arrays], dict[Any, Forms]]:
        """Return the arrays and the forms of each valid update. One with the forms of a valid one needs no check."""
        # An earlier plain mean has made these counters floats.
        counters = [name for name in find_counters(self.start) if is_floating(self.start[name])]
        readable = {}
        forms = {}
        for node, update in updates.items():
            if update is None:
                continue
            try:
                arrays = _name_arrays(update)
                if usual is not None and _has_forms(arrays, usual):
                    forms[node] = usual
                else:
                    _check_arrays(arrays)
                    for name in arrays.keys() & counters:
                        arrays[name] = _convert_array(arrays[name], self.start[name])
                    forms[node] = _list_forms(arrays)
                    usual = usual or forms[node]
                readable[node] = arrays
            except RowsError as error:
                self.reject(node, str(error))
        return readable, forms

    def _make_rows(self, models: Sequence[Mapping[Any, Leaf]]) -> Rows:
        weights = list(map(self._select_weights, models))
        operator = self._receiver.operator
        may_keep_views = operator.needs_server_loss or self._server_loss is not None or operator.vector_names
        plain = None if may_keep_views or not weights else read_plain_rows(weights, borrow=True)
        return Rows.of(weights) if plain is None else Rows(*plain)

    def _select_weights(self, arrays: Mapping[Any, Leaf]) -> Arrays:
        return {name: arrays[name] for name in self._weight_names if name in arrays}

    def _match_start(self, original: Arrays, unlike: Sequence[Any]) -> None:
        """Give the accepted models the types of `start`, which only the `unlike` senders lack.

        `original` has the arrays of which `start` has copies.
        """
        loss = self._server_loss
        may_be_overwritten = loss is not None and self._receiver.pool is None and not is_validation_loss(loss)
        addresses = set(_list_addresses(original))
        for arrays in self.accepted.values():
            shared = set()
            if not addresses.isdisjoint(_list_addresses(arrays)):
                shared = {name for name, x in arrays.items() if _locate_array(x) == _locate_array(original[name])}
            if may_be_overwritten:
                own = {name: array for name, array in arrays.items() if name not in shared}
                if any(map(_belongs_to_module, own.values())):  # the loss may load models into it
                    arrays |= {name: copy_array(array) for name, array in own.items()}
            arrays |= {name: self.start[name] for name in shared}
        for node in unlike:
            arrays = self.accepted[node]
            arrays |= {name: _convert_array(arrays[name], old) for name, old in self.start.items() if can_join(old)}
        for name in _list_non_finite(self.start):
            self._separate_infinite_numbers(name)

    def _separate_infinite_numbers(self, name: Any) -> None:
        """Take the senders' median where `start` has Inf, as a mask has, or a statistic that has seen no data.

        No change leads away from Inf, so the models get their changes of this array, with zeros there.
        """
        start = self.start[name]
        is_infinite = abs(start) == np.inf
        unchanged = _convert_array(start[is_infinite], np.zeros(0))
        rows = [unchanged] * (2 * self._receiver.f + 1 - len(self.accepted))
        for arrays in self.accepted.values():
            values: Any = _convert_array(_convert_array(arrays[name], start)[is_infinite], np.zeros(0))
            rows.append(np.where(np.isfinite(values), values, unchanged))
            change: Any = _subtract_start(arrays[name], start)
            change[is_infinite] = 0
            arrays[name] = change
        self.origin[name] = make_zero_update(start)
        self._replacements[name] = is_infinite, _convert_array(select_lower_median(np.stack(rows)), start)

    def _compute_medians(self, names: Sequence[Any]) -> Arrays:
        """Return the median change of each of these buffers. Senders with NaN or Inf in one are rejected."""
        example = self.origin or next(iter(self.accepted.values()))
        groups = {group[0]: group for group in group_arrays(_sort_floats_first(example, names))}
        origin = {key: join_group(self.origin, group) for key, group in groups.items()} if self.origin else {}
        rows = []
        for node, arrays in list(self.accepted.items()):
            changes = {key: join_group(arrays, group) for key, group in groups.items()}
            changes |= {key: _subtract_start(changes[key], start) for key, start in origin.items()}
            if _list_non_finite(changes):
                self.reject(node, _describe_non_finite(_split_groups(changes, example, groups.values())))
            else:
                rows.append(changes)
        if not names or not rows:
            return {}
        operator = self._receiver.operator
        rows += [make_zero_update(rows[0])] * (count_required_participants(operator, self._receiver.f) - len(rows))
        median = make_buffer_median(operator, len(rows))
        records = Records(rows, [glob.escape(str(key)) for key in groups])
        medians = records.restore({}, lambda statistics: dict(median(statistics)) if statistics[0] else {})
        views = _split_groups(medians, example, groups.values())
        return {name: copy_array(views[name]) for name in names}  # safetensors refuses arrays that share memory

    def _convert_to_common_types(self, updates: Mapping[Any, Any], forms: Mapping[Any, Forms]) -> Any:
        """Convert the accepted arrays, and return a sender whose update had the common types and order of arrays."""
        types = {node: (type(updates[node]), forms[node]) for node in self.accepted}
        common = Counter(types.values()).most_common(1)[0][0]
        sender = next(node for node in types if types[node] == common)
        models = self.accepted[sender]
        for node, arrays in self.accepted.items():
            if types[node] != common:
                self.accepted[node] = {name: _convert_array(arrays[name], model) for name, model in models.items()}
        return sender


def is_model(start: Any) -> bool:
    """Return whether the argument `start` is neither omitted nor the number 0."""
    return start is not None and not (type(start) in (int, float) and start == 0)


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
    arrays = _read_update(update)
    devices = {name: str(array.device) for name, array in arrays.items() if isinstance(array, Tensor)}
    return [kind, [[name, str(x.dtype), devices.get(name, ""), list(x.shape)] for name, x in arrays.items()]]


def make_zeros_of_form(kind: str, forms: Sequence[Any]) -> Any:
    arrays: Arrays = {}
    for name, dtype, device, shape in forms:
        if device:
            arrays[name] = torch.zeros(shape, dtype=getattr(torch, dtype.removeprefix("torch.")), device=device)
        else:
            arrays[name] = np.zeros(shape, dtype)
    if kind == SINGLE:
        return arrays[SINGLE]
    return list(arrays.values()) if kind == "list" else arrays


def _sort_floats_first(arrays: Mapping[Any, Leaf], names: Sequence[Any]) -> Arrays:
    """Return these arrays in an order in which no integers interrupt a group."""
    return {name: arrays[name] for name in names if is_floating(arrays[name])} | {name: arrays[name] for name in names}


def _split_groups(joined: Mapping[Any, Leaf], example: Mapping[Any, Leaf], groups: Iterable[list[Any]]) -> Arrays:
    """Return views by name. `joined` has each group under its first name."""
    views: Arrays = {}
    for group in groups:
        views |= split_group(joined[group[0]], example, group)
    return views


def _list_non_finite(arrays: Mapping[Any, Leaf]) -> list[Any]:
    names = []
    for group in group_arrays({name: array for name, array in arrays.items() if is_floating(array)}):
        if not is_finite(join_group(arrays, group)):
            names += [name for name in group if not is_finite(arrays[name])]
    return names


def _describe_non_finite(arrays: Mapping[Any, Leaf]) -> str:
    names = _list_non_finite(arrays)
    return f"{names[0]!r} holds NaN or Inf" if names else ""


def _belongs_to_module(array: Any) -> bool:
    while isinstance(array, np.ndarray):
        array = array.base
    if not isinstance(array, Tensor):
        return False
    return isinstance(array, torch.nn.Parameter) or array.requires_grad or shares_memory(array)


def _list_addresses(arrays: Arrays) -> list[int]:
    return [array.data_ptr() if isinstance(array, Tensor) else array.ctypes.data for array in arrays.values()]


def _locate_array(array: Leaf) -> tuple[Any, ...]:
    if isinstance(array, Tensor):
        return array.data_ptr(), array.stride(), array.device
    return array.ctypes.data, array.strides


def _read_start(start: Any) -> Arrays:
    try:
        return _read_update(start)
    except RowsError as error:
        raise ArgumentError(
            f"start must be the model that was sent, such as model.state_dict(), or 0: {error}"
        ) from None


def _check_start(forms: Forms, expected: str) -> str:
    """Return the structure of the start. Raises ArgumentError if earlier rounds had another."""
    structure = _describe_structure(forms)
    if expected not in ("", structure):
        difference = _describe_difference(structure, expected)
        raise ArgumentError(f"start is another model than before ({difference}): use one RobustServer for each")
    return structure


def _subtract_start(array: Any, start: Any) -> Leaf:
    if not is_floating(start):  # these may be unsigned or boolean
        start = start.long() if isinstance(start, Tensor) else start.astype(np.int64)
    array = _convert_array(array, start)
    with np.errstate(all="ignore"):
        difference: Leaf = array - start if isinstance(start, Tensor) else np.asarray(array - start)
    return difference


def _add_change(start: Any, difference: Any) -> Leaf:
    total = start + difference
    if not isinstance(start, Tensor):
        return np.asarray(total, start.dtype)
    result: Tensor = total if total.dtype is start.dtype else total.to(start.dtype)
    return result


def _read_update(update: Any) -> Arrays:
    """Return the arrays of an update by name. Raises RowsError unless they are dense, with real numbers."""
    arrays = _name_arrays(update)
    _check_arrays(arrays)
    return arrays


def _name_arrays(update: Any) -> Arrays:
    if not isinstance(update, Tensor | np.ndarray | Mapping | list | tuple):
        raise RowsError(f"it is a {type(update).__name__}, and no tensor, array, mapping or list")
    try:
        return {SINGLE: update} if isinstance(update, Tensor | np.ndarray) else read_arrays(0, update)
    except TypeError, ValueError, OverflowError:
        raise RowsError("it holds something else than arrays and numbers") from None


def _check_arrays(arrays: Arrays) -> None:
    types = (_GET_TENSOR_TYPE(array) if isinstance(array, Tensor) else array.dtype for array in arrays.values())
    examples = dict(zip(types, arrays.values(), strict=True)).values()  # a model has thousands of arrays, of few types
    if not all(map(_is_dense_and_real, examples)) or set(map(type, arrays)) != {str}:
        for name, array in arrays.items():
            if not isinstance(name, str) or not _is_dense_and_real(array):
                dtype = _name_dtype(array.dtype)
                raise RowsError(f"{name!r} must be the name of a dense array of real numbers, and its dtype is {dtype}")


def _name_dtype(dtype: object) -> str:
    return str(dtype).removeprefix("torch.")


def _is_dense_and_real(array: Leaf) -> bool:
    if not REAL_TYPES.fullmatch(_name_dtype(array.dtype)):
        return False
    if isinstance(array, np.ndarray):
        return True
    return array.layout == torch.strided and not (array.is_meta or array.is_nested or torch.nn.parameter.is_lazy(array))


def _iterate_forms(arrays: Arrays) -> Iterator[tuple[Any, ...]]:
    return (_GET_TENSOR_FORM(x) if isinstance(x, Tensor) else (x.shape, x.dtype.str) for x in arrays.values())


def _list_forms(arrays: Arrays) -> Forms:
    return Forms(tuple(arrays), tuple(_iterate_forms(arrays)))


def _has_forms(arrays: Arrays, forms: Forms) -> bool:
    """It keeps no object for each array, since thousands of them would start the garbage collector."""
    try:
        return tuple(arrays) == forms.names and all(map(eq, _iterate_forms(arrays), forms.arrays))
    except RuntimeError:  # a nested or lazy tensor has no shape
        return False


@lru_cache(maxsize=8)
def _describe_structure(forms: Forms) -> str:
    kinds = {}
    for name, (shape, dtype, *_) in zip(*forms, strict=True):
        is_float = dtype.is_floating_point if isinstance(dtype, torch.dtype) else np.dtype(dtype).kind == "f"
        kinds[name] = [list(shape), FLOAT if is_float else INTEGER]
    return json.dumps(kinds, sort_keys=True)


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


def _convert_array(array: Leaf, model: Leaf) -> Leaf:
    if isinstance(model, Tensor):
        tensor = array if isinstance(array, Tensor) else view_as_tensor(array)
        return tensor.detach().to(model.dtype).to(model.device)
    if isinstance(array, Tensor):
        array = (array.cpu().float() if array.dtype == torch.bfloat16 else array).numpy(force=True)
    with np.errstate(over="ignore"):
        return array.astype(model.dtype, copy=False)
