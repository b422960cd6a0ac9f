"""The model that the server sent in a round, which is the trusted reference for all replies.

Its floating-point arrays are weights, which are compared and aggregated as updates (reply minus sent). All others are
buffers: integers, booleans, and arrays with names such as those of BatchNorm's running statistics. Their scale has
nothing to do with that of the weights, so they are not part of any distance. Constants stay as they were sent, whatever
clients return.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Self

import numpy as np
import torch
from flwr.app import Array, ArrayRecord
from numpy.typing import NDArray
from torch import Tensor

from byzflow.aggregation.model_arrays import STATISTICS, statistics_without_names
from byzflow.errors import ModelError
from byzflow.rows import Rows, Shifted, shared
from byzflow_flower.arrays.npy import BadArray, encode, read

Arrays = Mapping[str, NDArray[Any]]

CHUNK = 1 << 16  # numbers that are checked at a time


@dataclass(frozen=True)
class SentModel:
    """Keys, order, shapes, dtypes and values of the model that was sent, in `record`.

    `arrays` has all but the constants. Each of its keys is in `weights` or in `buffers`.
    """

    record: ArrayRecord
    arrays: Arrays
    weights: tuple[str, ...]
    buffers: tuple[str, ...]
    untrained: frozenset[str] = frozenset()
    """Arrays that were sent besides, and that clients may not send back."""

    @classmethod
    def of(
        cls,
        record: ArrayRecord,
        buffer_names: Sequence[str] | None = (),
        constants: Collection[str] | None = (),
        untrained: Collection[str] = (),
    ) -> Self:
        """Return the model in the server's own record.

        `buffer_names` are shell patterns of floating-point arrays that are buffers. None stands for BatchNorm's
        statistics, which are found by name, or by form in a list of arrays. `constants` are names. None stands for the
        arrays with Inf: in a model that was not trained yet, they are attention masks or the like. Raises ModelError if
        an array is neither floating-point, integer nor boolean, or if none is a weight.
        """
        arrays = {name: read(array, tuple(array.shape), np.dtype(array.dtype)) for name, array in record.items()}
        for name, values in arrays.items():
            if values.dtype.kind not in "fiub" or (values.dtype.kind == "f" and values.dtype.itemsize > 8):
                raise ModelError(
                    f"array {name!r} is {values.dtype}: a model is floats up to float64, integers and bools"
                )
        if buffer_names is None:
            buffer_names = (*STATISTICS, *statistics_without_names(arrays))
        if constants is None:
            constants = [n for n, values in arrays.items() if not_finite({n: values}) and not np.isnan(values).any()]
        arrays = {name: values for name, values in arrays.items() if name not in constants}
        weights = tuple(
            name
            for name, values in arrays.items()
            if values.dtype.kind == "f" and not any(fnmatchcase(name, pattern) for pattern in buffer_names)
        )
        if not weights:
            raise ModelError(f"none of the arrays sent ({', '.join(arrays) or 'no arrays'}) is a floating weight")
        return cls(record, arrays, weights, tuple(name for name in arrays if name not in weights), frozenset(untrained))

    @property
    def constants(self) -> frozenset[str]:
        """The names of the arrays that never change."""
        return frozenset(self.record.keys() - self.arrays.keys())

    @property
    def kept_buffers(self) -> dict[str, NDArray[Any]]:
        """The buffers as they were sent."""
        return {name: self.arrays[name] for name in self.buffers}

    def too_many_integers(self) -> str:
        """Return a warning if most numbers of the model are integers, such as those of bfloat16 weights, else ""."""
        integers = sum(each.size for each in self.arrays.values() if each.dtype.kind in "iu")
        share = integers / max(1, sum(each.size for each in self.arrays.values()))
        if share <= 0.5:
            return ""
        return f"{share:.0%} of the numbers sent are integers, which no step trains: send bfloat16 weights as float32"

    def read(self, record: ArrayRecord, part: bool = False) -> dict[str, NDArray[Any]]:
        """Return a reply's arrays without the constants, matched by key, in the order sent.

        With `part`, arrays may be missing, but not all weights. Raises BadArray with the name of the array.
        """
        missing, extra = self.arrays.keys() - record.keys(), record.keys() - self.record.keys()
        if untrained := extra & self.untrained:
            raise BadArray(f"arrays that are not in trained=:{_names('', untrained)}")
        if extra or (missing if not part else missing.issuperset(self.weights)):
            raise BadArray(f"other keys than sent:{_names(' missing', missing)}{_names(' extra', extra)}")
        read_arrays = {}
        for name, sent in self.arrays.items():
            if name in missing:
                continue
            try:
                read_arrays[name] = read(record[name], sent.shape, sent.dtype)
            except BadArray as problem:
                raise BadArray(f"array {name!r} {problem}") from None
        return read_arrays

    def fault(self, arrays: Arrays) -> str:
        """Return which array of a reply, or of its update, holds NaN or Inf, and how many; "" if none does."""
        with np.errstate(over="ignore", invalid="ignore"):  # a peer's values are counted here, without warnings
            for name in self.weights:
                if name in arrays and (bad := _count_bad(arrays[name], self.arrays[name])):
                    return f"array {name!r} holds {bad} NaN or Inf"
        return ""

    def updates(self, replies: Sequence[Arrays], names: Sequence[str]) -> Shifted:
        """Return the updates of several replies for some of the weights, as rows, without a copy."""
        sent = Rows.of([{name: self.arrays[name] for name in names}])
        return Shifted(Rows(tuple(_Tensors([arrays[name] for name in names]) for arrays in replies), sent.layout), sent)

    def update(self, arrays: Arrays) -> dict[str, NDArray[Any]]:
        """Return the update of one reply: its weights minus those sent, in their dtype. A missing one gives zeros."""
        with np.errstate(over="ignore", invalid="ignore"):  # a peer's values are checked elsewhere, without warnings
            return {name: np.asarray(arrays.get(name, self.arrays[name]) - self.arrays[name]) for name in self.weights}

    def changed_by(self, update: Arrays, buffers: Arrays) -> ArrayRecord:
        """Return the model after an update, with these buffers, and with the keys, order and dtypes sent."""

        def new(name: str) -> Array:
            if name in buffers:
                return encode(buffers[name])
            return encode(self.arrays[name] + update[name]) if name in update else self.record[name]

        return ArrayRecord({name: new(name) for name in self.record})

    def offered(self, update: dict[str, NDArray[Any]]) -> ArrayRecord:
        """Return the model after an update, for a strategy to apply, without constants. Buffers stay unchanged.

        Buffers that are not floating-point become float64, because Flower's differential privacy multiplies arrays in
        place. `update` is emptied on the way, so that the memory never holds both as a whole.
        """
        offered = ArrayRecord()
        for name, before in self.arrays.items():
            if name in update:
                change = update.pop(name)
                offered[name] = encode(np.add(before, change, out=change))
                del change  # before the next one is encoded
            else:
                offered[name] = self.record[name] if before.dtype.kind == "f" else encode(before.astype(np.float64))
        return offered

    def restored(self, record: ArrayRecord, buffers: Arrays) -> ArrayRecord:
        """Return a strategy's result with the dtypes sent and with these buffers. Other names stay as they are."""
        restored: dict[str, Array] = {}
        for name, array in record.items():
            if name in buffers:
                array = encode(np.asarray(buffers[name], self.arrays[name].dtype))
            elif name in self.arrays and array.dtype != str(self.arrays[name].dtype):
                array = encode(np.asarray(array.numpy(), self.arrays[name].dtype))
            restored[name] = array
        return ArrayRecord(restored)


class _Tensors(Sequence[Tensor]):
    """Arrays as flat tensors. Each is made when it is read, because a tensor takes about a kilobyte."""

    def __init__(self, arrays: Sequence[NDArray[Any]]) -> None:
        self._arrays = arrays
        self._latest = -1, torch.empty(0)  # a large array is read in many pieces

    def __len__(self) -> int:
        return len(self._arrays)

    def __getitem__(self, place: Any) -> Any:
        latest, tensor = self._latest
        if latest != place:
            tensor = shared(self._arrays[place].reshape(-1))
            self._latest = place, tensor
        return tensor


def _names(label: str, names: set[str]) -> str:
    shown = sorted(repr(name[:60]) for name in names)
    more = f" and {len(shown) - 3} more" if len(shown) > 3 else ""
    return f"{label} {', '.join(shown[:3])}{more}" if shown else ""


def not_finite(arrays: Arrays) -> str:
    """Return which floating-point array holds NaN or Inf, and how many; "" if none does."""
    for name, values in arrays.items():
        if values.dtype.kind != "f":
            continue
        with np.errstate(over="ignore", invalid="ignore"):
            # NaN and Inf always survive a sum, so one fast pass is enough for nearly every array.
            if np.isfinite(values.sum()):
                continue
        bad = values.size - int(np.count_nonzero(np.isfinite(values)))
        if bad:
            return f"array {name!r} holds {bad} NaN or Inf"
    return ""


def _count_bad(values: NDArray[Any], less: NDArray[Any]) -> int:
    """Return how many of the differences are NaN or Inf in their dtype."""
    a, b = values.reshape(-1), less.reshape(-1)
    spans = range(0, a.size, CHUNK)
    return sum(int(np.count_nonzero(~np.isfinite(a[i : i + CHUNK] - b[i : i + CHUNK]))) for i in spans)
