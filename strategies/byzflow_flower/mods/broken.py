"""Replies with the wrong form. Most of them end a run of plain Flower."""

import io
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord
from numpy.typing import NDArray

from byzflow.errors import UnknownOperator
from byzflow_flower.mods.who import ClientAppCallable, Mod, is_training_result
from byzflow_flower.robust.replies.validation import get_only_record


def malformed(kind: str) -> Mod:
    """Return a mod that trains honestly and then breaks the reply.

    `kind` is one of MALFORMED, in which `-` means `_`. Raises SpecError for another kind.
    """
    mod = MALFORMED.get(kind.replace("-", "_"))
    if mod is None:
        raise UnknownOperator(kind, MALFORMED, "malformed reply")
    return mod


def make_reply_mod(change: Callable[[Message], object]) -> Mod:
    """Return a mod that trains honestly, and then calls `change` with the reply."""

    def break_reply(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        reply = call_next(message, context)
        if is_training_result(reply):
            change(reply)
        return reply

    return break_reply


def _make_record_mod(change: Callable[[ArrayRecord], Mapping[str, Array]]) -> Mod:
    def replace_record(reply: Message) -> None:
        name, record = get_only_record(reply, ArrayRecord)
        reply.content[name] = ArrayRecord(dict(change(record)))

    return make_reply_mod(replace_record)


def _make_values_mod(change: Callable[[NDArray[Any]], NDArray[Any]]) -> Mod:
    return _make_record_mod(lambda record: {name: Array(change(array.numpy())) for name, array in record.items()})


def _make_bytes_mod(change: Callable[[Array], bytes]) -> Mod:
    def replace_bytes(array: Array) -> Array:
        return Array(array.dtype, array.shape, array.stype, change(array))

    return _make_record_mod(lambda record: {name: replace_bytes(array) for name, array in record.items()})


def _make_examples_mod(claim: float) -> Mod:
    return make_reply_mod(lambda reply: get_only_record(reply, MetricRecord)[1].update({"num-examples": claim}))


def _rename_first_array(record: ArrayRecord) -> dict[str, Array]:
    (name, array), *others = record.items()
    return {f"{name}-of-another-model": array, **dict(others)}


def _encode_as_objects(array: Array) -> bytes:
    file = io.BytesIO()
    np.save(file, np.full(array.shape, None, dtype=object), allow_pickle=True)
    return file.getvalue()


wrong_keys = _make_record_mod(_rename_first_array)

MALFORMED: Mapping[str, Mod] = {
    "wrong_keys": wrong_keys,
    "no_arrays": _make_record_mod(lambda record: {}),
    "extra_array": _make_record_mod(lambda record: {**record, "extra": Array(np.zeros(1, np.float32))}),
    "wrong_shapes": _make_values_mod(lambda values: np.append(values, np.zeros(1, values.dtype))),
    "integers": _make_values_mod(lambda values: values.astype(np.int64)),
    "all_nan": _make_values_mod(lambda values: values * np.nan if values.dtype.kind == "f" else values),
    "truncated": _make_bytes_mod(lambda array: array.data[:-1]),
    "objects": _make_bytes_mod(_encode_as_objects),
    "no_metrics": make_reply_mod(lambda reply: reply.content.pop(get_only_record(reply, MetricRecord)[0])),
    "extra_arrays": make_reply_mod(lambda reply: reply.content.update({"extra": ArrayRecord({})})),
    # `Robust` ignores this metric, and keeps the update.
    "extra_metric": make_reply_mod(lambda reply: get_only_record(reply, MetricRecord)[1].update({"extra": 1.0})),
    "negative_examples": _make_examples_mod(-1),
    "nan_examples": _make_examples_mod(float("nan")),
}
