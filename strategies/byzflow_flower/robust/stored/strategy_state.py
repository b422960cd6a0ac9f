"""The attributes of a wrapped strategy that change during a run, as plain data for a checkpoint."""

import hashlib
import json
import pickle
import random
from collections import deque
from collections.abc import Collection, Mapping
from itertools import count
from logging import getLogger
from types import FunctionType, GeneratorType, MethodType, ModuleType, SimpleNamespace
from typing import Any
from uuid import uuid4

import numpy as np
import torch
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord

from byzflow.aggregation import state as memory
from byzflow.common.devices import CPU, list_gpus
from byzflow_flower.arrays.npy import encode_array
from byzflow_flower.robust.wrapped.wrapping import is_strategy

logger = getLogger("flwr")  # Flower's own
REFILLED_ATTRIBUTE = "current_arrays"
"""An attribute that Flower's strategies take from the model that they send."""


class NotStorable(TypeError):
    """Raised for a value that no checkpoint holds."""


class StrategyState:
    """Finds the attributes of one strategy that change after this point, also in place, and restores them.

    An object is restored in place, so it must exist when the run starts. Attributes in `skipped` are saved elsewhere.
    """

    def __init__(self, strategy: object, skipped: Collection[str] = ()) -> None:
        self._strategy, self._skipped = strategy, {REFILLED_ATTRIBUTE, *skipped}
        self._initial = {name: (value, _compute_digest(value)) for name, value in self._get_attributes().items()}
        self._warned: set[str] = set()

    def collect_changes(self) -> dict[str, Any]:
        """Return the changed attributes as `save_state` takes them. Warn once of each that cannot be saved."""
        changes = {}
        for name, value in self._get_attributes().items():
            initial, digest = self._initial.get(name, (None, ""))
            if initial is value and digest == _compute_digest(value):
                continue
            try:
                changes[name] = _pack_object(value) if initial is value else _pack_value(value)
            except (NotStorable, RecursionError) as error:
                if name not in self._warned:
                    logger.warning(
                        "%s.%s is %s: no checkpoint holds that, so a resumed run begins without it",
                        *(type(self._strategy).__name__, name, error if isinstance(error, TypeError) else "a cycle"),
                    )
                self._warned.add(name)
        return changes

    def restore(self, changes: Mapping[str, Any]) -> None:
        _restore_attributes(self._strategy, changes)

    def _get_attributes(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self._strategy).items() if name not in self._skipped}


class _Digester(pickle.Pickler):
    """Walks through any object for a digest. The bytes are never stored or loaded."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type):
            return NotImplemented if value is str else (str, (id(value),))
        if isinstance(value, MethodType | FunctionType | ModuleType) or is_strategy(value):
            return str, (id(value),)
        if isinstance(value, count):
            return str, (repr(value),)
        if isinstance(value, GeneratorType) or type(value).__module__ == "itertools":
            return str, (uuid4().hex,)  # nothing shows its position, so it counts as changed
        try:
            # Without the function that would rebuild it, and without the checks that pickle makes for that.
            _, arguments, *rest = value.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
            state, items, pairs = (*rest, None, None, None)[:3]
            return str, arguments if isinstance(arguments, tuple) else (), state, items, pairs
        except Exception:  # a lock, a file or a connection
            return str, (id(value),)


def _compute_digest(value: Any) -> str:
    """Return a digest that changes when the value changes in place. It holds within this process."""
    digest = hashlib.sha256()
    file = SimpleNamespace(write=lambda data: digest.update(pickle.PickleBuffer(data).raw()))
    try:
        _Digester(file, pickle.HIGHEST_PROTOCOL).dump(value)
    except Exception:  # nested too deeply, or changed by another thread: it counts as changed
        return uuid4().hex
    return digest.hexdigest()


def _pack_object(value: Any) -> dict[str, Any]:
    """Return a value that a resumed run has too, and can restore in place."""
    match value:
        case ArrayRecord() | MetricRecord() | ConfigRecord() | torch.Tensor() | dict() | list() | deque() | set():
            return _pack_value(value)
        case np.random.Generator():
            return {"generator": json.dumps(value.bit_generator.state, default=np.ndarray.tolist)}
        case random.Random():
            return {"random": json.dumps(value.getstate())}
        case _ if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
            return {"state_dict": _pack_value(value.state_dict())}
        case _ if hasattr(value, "__dict__"):
            try:
                return {"object": {name: _pack_value(item) for name, item in vars(value).items()}}
            except NotStorable as error:
                raise NotStorable(f"of type {type(value).__name__}, with a value {error}") from None
    return _pack_value(value)


def _pack_value(value: Any) -> dict[str, Any]:
    """Return a value with its kind. Raises NotStorable with the type that it cannot take."""
    match value:
        case ArrayRecord():
            return {"arrays": {name: array.numpy() for name, array in value.items()}}
        case MetricRecord():
            return {"metrics": json.dumps(dict(value))}
        case ConfigRecord():
            return {"config": _pack_value(dict(value))}
        case list() | tuple() | deque() | set():
            kind = "set" if isinstance(value, set) else "tuple" if isinstance(value, tuple) else "list"
            return {kind: memory.ByNode({index: _pack_value(item) for index, item in enumerate(value)})}
        case dict() if all(isinstance(key, str | int) for key in value):
            return {"dict": memory.ByNode({key: _pack_value(item) for key, item in value.items()})}
        case count() if numbers := _read_counter(value):
            return {"count": _pack_value(numbers)}
        case torch.Tensor() if value.device != CPU:
            return {"on_gpu": {"value": value, "device": str(value.device)}}
        case None | bool() | int() | float() | str() | np.number() | np.bool_() | torch.Tensor():
            return {"value": value}
        case np.ndarray() if value.dtype.kind in "fiub":
            return {"value": value}
    raise NotStorable(f"of type {type(value).__name__}")


def _read_counter(counter: object) -> list[int | float]:
    """Return the next value and the step, which only `repr` shows; nothing for other numbers than ints and floats."""
    try:
        return list(json.loads(f"[{repr(counter).removeprefix('count(').removesuffix(')')}]"))
    except ValueError:
        return []


def _restore_attributes(owner: object, packed: Mapping[str, Any]) -> None:
    attributes = vars(owner)
    attributes.update({name: _unpack_value(value, attributes.get(name)) for name, value in packed.items()})


def _unpack_value(packed: Mapping[str, Any], current: Any = None) -> Any:
    """Return a packed value. `current` is the one that it replaces: its type stays, and so does its identity."""
    ((kind, value),) = packed.items()
    match kind:
        case "arrays":
            return ArrayRecord({name: encode_array(array) for name, array in value.items()})
        case "metrics":
            return MetricRecord(json.loads(value))
        case "config":
            return ConfigRecord(_unpack_value(value))
        case "list" | "tuple" | "set":
            before = dict(enumerate(current)) if isinstance(current, list | tuple) else {}
            items = [_unpack_value(item, before.get(index)) for index, item in value.items()]
            if isinstance(current, deque):
                return deque(items, current.maxlen)
            return {"list": list, "tuple": tuple, "set": set}[kind](items)
        case "dict":
            mapping = current if isinstance(current, dict) else {}  # a defaultdict or a Counter stays one
            pairs = {key: _unpack_value(item, mapping.get(key)) for key, item in value.items()}
            mapping.clear()
            mapping.update(pairs)
            return mapping
        case "count":
            return count(*_unpack_value(value))
        case "generator":
            current.bit_generator.state = json.loads(value)
        case "random":
            version, state, gauss = json.loads(value)
            current.setstate((version, tuple(state), gauss))
        case "state_dict":
            current.load_state_dict(_unpack_value(value))
        case "object":
            _restore_attributes(current, value)
        case "on_gpu":  # the device of the resumed run counts; without a tensor there, that of the stored run
            device = next((gpu for gpu in list_gpus() if str(gpu) == value["device"]), CPU)
            return _unpack_value({"value": value["value"].to(device)}, current)
        case _ if isinstance(current, torch.nn.Parameter) and getattr(value, "shape", None) == current.shape:
            current.detach().copy_(value)  # an optimizer may hold it too
        case _:
            if isinstance(value, torch.Tensor):
                return value.to(current.device if isinstance(current, torch.Tensor) else value.device, copy=True)
            return value.copy() if hasattr(value, "copy") else value
    return current
