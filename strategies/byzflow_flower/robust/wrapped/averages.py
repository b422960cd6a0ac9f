"""Whether an overridden step of training only passes Flower's average on.

That step gets the same robust model in each reply. Its result is right only if it is a function of the mean.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, NamedTuple

import numpy as np
from flwr.app import Array, ArrayRecord, Message
from numpy.typing import NDArray

from byzflow.common.type_hints import read_signature
from byzflow_flower.arrays.parameters import to_unchecked_record
from byzflow_flower.arrays.records import copy_arrays, select_records
from byzflow_flower.robust.wrapped.metric_functions import is_from_flower

AVERAGING_STEPS = ("aggregate_train", "aggregate_fit")


class Average(NamedTuple):
    """A call of one of Flower's steps: the bytes of each model that it got, and its result."""

    models: list[list[bytes]]
    result: ArrayRecord

    def is_of(self, model: ArrayRecord) -> bool:
        data = [array.data for array in model.values()]
        return all(other == data for other in self.models)

    def equals(self, returned: ArrayRecord, starts: Mapping[str, NDArray[Any]]) -> bool:
        """`starts` has the sent arrays for which the replies hold differences. A step may add the average to these."""
        if returned.keys() != self.result.keys():
            return False
        return all(_is_average(returned[name], array, starts.get(name)) for name, array in self.result.items())


_averages: ContextVar[list[Average] | None] = ContextVar("byzflow_averages", default=None)


def hash_model(model: ArrayRecord) -> int:
    """Return a number by which this process recognizes a model, without keeping it."""
    return hash(frozenset((name, array.data) for name, array in model.items()))


def list_flower_steps(strategies: Iterable[Any]) -> list[tuple[type, str]]:
    """Return Flower's classes among the bases of these strategies that have a step of training, with its name."""
    bases = [base for strategy in strategies for base in type(strategy).__mro__ if base.__name__ != "Strategy"]
    return [(base, step) for base in filter(is_from_flower, bases) for step in AVERAGING_STEPS if step in vars(base)]


@contextmanager
def watch_averages(strategies: Iterable[Any]) -> Iterator[list[Average]]:
    """Collect the calls of Flower's steps, also as `FedAvg.aggregate_train(self, ...)` and in inner strategies."""
    for base, step in list_flower_steps(strategies):
        _watch_step(base, step)
    averages: list[Average] = []
    token = _averages.set(averages)
    try:
        yield averages
    finally:
        _averages.reset(token)


def record_average(step: Callable[..., Any]) -> Callable[..., Any]:
    """Return a step of either API whose calls `watch_averages` collects. Outside of that, it is unchanged."""

    @wraps(step)
    def call_step(*args: Any, **kwargs: Any) -> Any:
        if (averages := _averages.get()) is None:
            return step(*args, **kwargs)
        call = read_signature(step).bind(*args, **kwargs)
        name = list(call.arguments)[2]  # after `self` and the round
        replies = call.arguments[name] = list(call.arguments[name])
        models = [_list_bytes(reply) for reply in replies]
        arrays, metrics = step(*call.args, **call.kwargs)
        if arrays is not None:
            result = copy_arrays(arrays) if isinstance(arrays, ArrayRecord) else to_unchecked_record(arrays)
            averages.append(Average(models, result))
        return arrays, metrics

    return call_step


@cache
def _watch_step(base: type, step: str) -> None:
    setattr(base, step, record_average(vars(base)[step]))


def _list_bytes(reply: Any) -> list[bytes]:
    if not isinstance(reply, Message):
        _, result = reply
        return list(result.parameters.tensors)
    records = select_records(reply.content, ArrayRecord).values()
    return [array.data for record in records for array in record.values()]


@np.errstate(all="ignore")
def _is_average(returned: Array, average: Array, start: NDArray[Any] | None) -> bool:
    """A step may load the average into a module, and return it with that module's dtypes."""
    if returned.data == average.data:
        return True
    values = returned.numpy()
    expected = average.numpy() if start is None else start + average.numpy()
    return np.array_equal(values, expected.astype(values.dtype), equal_nan=True)
