"""Malformed and extreme replies, each with its reason for rejection and its effect on plain FedAvg."""

import io
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict

from tests.flower.federation import CLIENTS, Answer, make_reply, to_record


@dataclass(frozen=True)
class HostileCase:
    answer: Answer
    reason: str  # part of what is said about the client; "" if its reply counts
    plain: str


def make_answer_changing_arrays(change: Callable[[dict[str, np.ndarray]], Any]) -> Answer:
    return lambda message, arrays, metrics: make_reply(message, change(arrays), metrics)


def make_answer_changing_metrics(**changes: Any) -> Answer:
    changes = {name.replace("_", "-"): value for name, value in changes.items()}
    return lambda message, arrays, metrics: make_reply(message, arrays, metrics | changes)


def make_answer_changing_content(change: Callable[[RecordDict], object]) -> Answer:
    def reply_with_changed_content(message: Message, arrays: dict[str, np.ndarray], metrics: dict[str, Any]) -> Message:
        sent = make_reply(message, arrays, metrics)
        change(sent.content)
        return sent

    return reply_with_changed_content


def make_answer_changing_bytes(change: Callable[[bytes], bytes]) -> Answer:
    def change_weight_bytes(arrays: dict[str, np.ndarray]) -> ArrayRecord:
        sent = to_record(arrays)
        first = sent["layer.weight"]
        sent["layer.weight"] = Array(first.dtype, first.shape, first.stype, change(first.data))
        return sent

    return lambda message, arrays, metrics: make_reply(message, change_weight_bytes(arrays), metrics)


def to_npy_bytes(values: np.ndarray) -> bytes:
    file = io.BytesIO()
    np.save(file, values, allow_pickle=True)
    return file.getvalue()


def make_oversized_npy_header(_: bytes) -> bytes:
    """A header that asks for 4 EiB, and a few numbers."""
    text = "{'descr': '<f4', 'fortran_order': False, 'shape': (1152921504606846976,), }".ljust(117) + "\n"
    return b"\x93NUMPY\x01\x00" + len(text).to_bytes(2, "little") + text.encode() + bytes(48)


def raise_long_unprintable_error(message: Message, arrays: object, metrics: object) -> Message:
    raise RuntimeError("no memory\x1b[2J left\nsecond line" + 10**6 * "!")


def make_constant_answer(value: float, dtype: type | None = None) -> Answer:
    return make_answer_changing_arrays(
        lambda a: {name: np.full_like(values, value, dtype=dtype) for name, values in a.items()}
    )


def insert_one_nan(a: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    a["layer.bias"][2] = np.nan
    return a


CASES = {
    "renamed key": HostileCase(
        make_answer_changing_arrays(lambda a: {"other.weight": a["layer.weight"], "layer.bias": a["layer.bias"]}),
        "missing 'layer.weight' extra 'other.weight'",
        "ends",
    ),
    "missing key": HostileCase(make_answer_changing_arrays(lambda a: {"layer.bias": a["layer.bias"]}), "", "ends"),
    "extra key": HostileCase(
        make_answer_changing_arrays(lambda a: a | {"more": np.zeros(2, np.float32)}), "extra 'more'", "ends"
    ),
    "no arrays": HostileCase(make_answer_changing_arrays(lambda a: {}), "missing 'layer.bias', 'layer.weight'", "ends"),
    "other shape": HostileCase(
        make_answer_changing_arrays(lambda a: a | {"layer.bias": np.zeros(5, np.float32)}),
        "shape (5,), (4,) was",
        "ends",
    ),
    "transposed": HostileCase(
        make_answer_changing_arrays(lambda a: a | {"layer.weight": a["layer.weight"].T.copy()}),
        "shape (4, 3), (3, 4) was sent",
        "ends",
    ),
    "broadcasting shape": HostileCase(
        make_answer_changing_arrays(lambda a: a | {"layer.weight": np.full((1, 1), 50, np.float32)}),
        "shape (1, 1)",
        "ruins or ends",
    ),
    "float64": HostileCase(
        make_answer_changing_arrays(lambda a: {k: v.astype(np.float64) for k, v in a.items()}), "", "nothing"
    ),
    "beyond float32": HostileCase(
        make_constant_answer(1e300, np.float64), "array 'layer.weight' holds 12 NaN or Inf", "ruins"
    ),
    "integers": HostileCase(
        make_answer_changing_arrays(lambda a: {k: np.full(v.shape, 9000) for k, v in a.items()}),
        "is int64, float32 was sent",
        "ruins",
    ),
    "complex": HostileCase(
        make_answer_changing_arrays(lambda a: {k: v + 1j for k, v in a.items()}), "is complex64", "ruins or ends"
    ),
    "objects": HostileCase(
        make_answer_changing_bytes(lambda b: to_npy_bytes(np.array([print] * 12, object).reshape(3, 4))),
        "is object",
        "ends",
    ),
    "records": HostileCase(
        make_answer_changing_bytes(lambda b: to_npy_bytes(np.zeros(12, "f4,f4"))),
        "has a header that np.save does not write",
        "ends",
    ),
    "truncated bytes": HostileCase(
        make_answer_changing_bytes(lambda b: b[:-7]), "holds 41 bytes, its shape needs 48", "ends"
    ),
    "cut header": HostileCase(make_answer_changing_bytes(lambda b: b[:50]), "is cut off inside its header", "ends"),
    "no bytes": HostileCase(make_answer_changing_bytes(lambda b: b""), "is not a .npy file", "ends"),
    "pickle": HostileCase(make_answer_changing_bytes(lambda b: b"\x80\x04N."), "is not a .npy file", "ends"),
    "enormous": HostileCase(
        make_answer_changing_bytes(make_oversized_npy_header), "shape (1152921504606846976,)", "ends"
    ),
    "other stype": HostileCase(
        make_answer_changing_arrays(
            lambda a: ArrayRecord({k: Array(str(v.dtype), v.shape, "pickle", to_npy_bytes(v)) for k, v in a.items()})
        ),
        "is serialised as 'pickle'",
        "ends",
    ),
    "one NaN": HostileCase(
        make_answer_changing_arrays(insert_one_nan), "array 'layer.bias' holds 1 NaN or Inf", "ruins"
    ),
    "all Inf": HostileCase(make_constant_answer(np.inf), "holds 12 NaN or Inf", "ruins"),
    "1e30": HostileCase(make_constant_answer(1e30), "", "ruins"),
    "largest float": HostileCase(make_constant_answer(3e38), "", "ruins"),
    "huge examples": HostileCase(
        lambda message, arrays, metrics: make_reply(
            message, {k: -v for k, v in arrays.items()}, metrics | {"num-examples": 10**12}
        ),
        "",
        "ruins",
    ),
    "negative examples": HostileCase(
        make_answer_changing_metrics(num_examples=-10 * (CLIENTS - 1)), "is -60, must be a finite number > 0", "ends"
    ),
    "zero examples": HostileCase(make_answer_changing_metrics(num_examples=0), "it has no examples", "nothing"),
    "NaN examples": HostileCase(make_answer_changing_metrics(num_examples=np.nan), "is nan, must be", "ruins"),
    "infinite examples": HostileCase(make_answer_changing_metrics(num_examples=np.inf), "is inf, must be", "ruins"),
    "too many digits": HostileCase(make_answer_changing_metrics(num_examples=10**400), "is inf, must be", "nothing"),
    "list of examples": HostileCase(make_answer_changing_metrics(num_examples=[10]), "is a list, must be", "ends"),
    "no examples": HostileCase(
        lambda message, arrays, metrics: make_reply(message, arrays, {"loss": 1.0}),
        "metric 'num-examples' is missing",
        "ends",
    ),
    "extra metric": HostileCase(make_answer_changing_metrics(more=1.0), "", "ends"),
    "missing metric": HostileCase(
        lambda message, arrays, metrics: make_reply(message, arrays, {"num-examples": 10}), "", "ends"
    ),
    "metric list": HostileCase(make_answer_changing_metrics(loss=[0.5, 0.5]), "", "ends"),
    "no metrics": HostileCase(
        make_answer_changing_content(lambda c: c.pop("metrics")), "it holds 0 MetricRecords, must be 1", "ends"
    ),
    "more metrics": HostileCase(make_answer_changing_content(lambda c: c.update(more=MetricRecord())), "", "ends"),
    "more arrays": HostileCase(
        make_answer_changing_content(lambda c: c.update(more=to_record({}))),
        "it holds 2 ArrayRecords, must be 1",
        "ends",
    ),
    "only config": HostileCase(
        make_answer_changing_content(lambda c: [c.clear(), c.update(c=ConfigRecord())]), "it holds 0", "ends"
    ),
    "other names": HostileCase(
        make_answer_changing_content(lambda c: c.update(weights=c.pop("arrays"))),
        "",
        "ends",
    ),
    "exception": HostileCase(
        raise_long_unprintable_error, "error 2: RuntimeError: no memory?[2J left second line!!!", "nothing"
    ),
    "not a message": HostileCase(
        lambda message, arrays, metrics: {"arrays": arrays}, "Error: a ClientApp must return a Message", "nothing"
    ),  # type: ignore[arg-type,return-value]
}
