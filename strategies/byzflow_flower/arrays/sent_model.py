"""The model that the server sent in a round, which is the trusted reference for all replies.

Its floating-point arrays are weights, which are compared and aggregated as updates (reply minus sent). All others are
buffers: integers, booleans, arrays with names such as those of BatchNorm's running statistics, and arrays that start
with Inf. Their scale has nothing to do with that of the weights, so they are not part of any distance.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any, Self

import numpy as np
from flwr.app import Array, ArrayRecord
from numpy.typing import NDArray

from byzflow.aggregation.arrays.common_numbers import Restore
from byzflow.aggregation.arrays.model_arrays import STATISTICS, find_counters, find_unnamed_statistics
from byzflow.common.arrays.flat_arrays import FlatArrays
from byzflow.common.text.name_lists import join_names
from byzflow.errors import ModelError
from byzflow.rows import Rows, Shifted
from byzflow_flower.arrays.arithmetic import add_arrays, count_non_finite, subtract_arrays
from byzflow_flower.arrays.npy import (
    BadArray,
    encode_array,
    make_native,
    read_array,
    read_converted,
    read_dtype,
    read_numeric,
)
from byzflow_flower.arrays.records import copy_arrays

Arrays = Mapping[str, NDArray[Any]]

CHUNK_SIZE = 1 << 16  # numbers that are checked at a time
INITIAL_MODEL_ADVICE = "The initial model must have the names and shapes that clients return: build it from their model"
OTHER_MODEL = re.compile(r"other keys than sent|array .* has shape")
"""The reasons for which `read_arrays` rejects all replies if the initial model is only a placeholder."""


@dataclass(frozen=True)
class SentModel:
    """Keys, order, shapes, dtypes and values of the model that was sent, in `record`.

    Each key of `arrays` is in `weights` or in `buffers`.
    """

    record: ArrayRecord
    arrays: Arrays
    weights: tuple[str, ...]
    buffers: tuple[str, ...]
    untrained: Mapping[str, Array] = field(default_factory=dict)
    """Arrays that were sent besides. A reply's copies are ignored, but it may not change the weights among them."""

    @classmethod
    def from_record(
        cls,
        record: ArrayRecord,
        buffer_names: Sequence[str] | None = (),
        infinite: Collection[str] | None = (),
        untrained: Mapping[str, Array] | None = None,
    ) -> Self:
        """Return the model in the server's own record.

        `buffer_names` are shell patterns of floating-point arrays that are buffers. None stands for BatchNorm's
        statistics, which are found by name, or by form in a list of arrays. `infinite` names further buffers, which
        the first model had with Inf. None stands for those that this one has. Raises ModelError if an array is neither
        floating-point, integer nor boolean, or if none is a weight.
        """
        arrays = {name: read_array(array, tuple(array.shape), np.dtype(array.dtype)) for name, array in record.items()}
        for name, values in arrays.items():
            if values.dtype.kind not in "fiub" or (values.dtype.kind == "f" and values.dtype.itemsize > 8):
                raise ModelError(
                    f"array {name!r} is {values.dtype}: a model is floats up to float64, integers and bools"
                )
        if buffer_names is None:
            buffer_names = (*STATISTICS, *find_unnamed_statistics(arrays), *find_counters(arrays))
        if infinite is None:
            infinite = list_infinite_arrays(arrays)
        weights = tuple(
            name
            for name, values in arrays.items()
            if values.dtype.kind == "f" and name not in infinite and not any(fnmatchcase(name, p) for p in buffer_names)
        )
        if not weights:
            names = ", ".join(arrays) or "no arrays"
            raise ModelError(f"none of the arrays sent ({names}) is a floating weight. {INITIAL_MODEL_ADVICE}")
        return cls(record, arrays, weights, tuple(name for name in arrays if name not in weights), untrained or {})

    @property
    def buffer_values(self) -> dict[str, NDArray[Any]]:
        return {name: self.arrays[name] for name in self.buffers}

    def describe_if_mostly_integers(self) -> str:
        """Return a warning if most numbers of the model are integers, such as those of bfloat16 weights, else ""."""
        integers = sum(values.size for values in self.arrays.values() if values.dtype.kind in "iu")
        share = integers / max(1, sum(values.size for values in self.arrays.values()))
        if share <= 0.5:
            return ""
        return f"{share:.0%} of the numbers sent are integers, which no step trains: send bfloat16 weights as float32"

    def read_arrays(self, record: ArrayRecord, allow_partial: bool = False) -> dict[str, NDArray[Any]]:
        """Return a reply's arrays, matched by key, in the order sent.

        With `allow_partial`, arrays may be missing, but not all weights. Raises BadArray with the name of the array.
        """
        missing, extra = self.arrays.keys() - record.keys(), record.keys() - self.record.keys()
        returned_untrained = extra.intersection(self.untrained)
        if changed := {name for name in returned_untrained if self._changes_untrained_weight(name, record[name])}:
            raise BadArray(f"it changes arrays that are not in trained=:{_format_names('', changed)}")
        extra -= returned_untrained
        if extra or (missing if not allow_partial else missing.issuperset(self.weights)):
            raise BadArray(f"other keys than sent:{_format_names(' missing', missing)}{_format_names(' extra', extra)}")
        arrays = {}
        received = dict(record.items())
        buffers = frozenset(self.buffers)
        for name, sent in self.arrays.items():
            if name in missing:
                continue
            # FedAvg turns integer arrays into float64, and a client's model turns them back.
            may_convert = sent.dtype == np.float64 or name in buffers
            read = read_converted if may_convert else read_array
            try:
                arrays[name] = read(received[name], sent.shape, sent.dtype)
            except BadArray as error:
                raise BadArray(f"array {name!r} {error}") from None
        returned = [name for name in self.weights if name in arrays]
        if not any(read_dtype(record[name]).kind == "f" for name in returned):
            name = returned[0]
            raise BadArray(f"array {name!r} is {read_dtype(record[name])}, {self.arrays[name].dtype} was sent")
        return arrays

    def _changes_untrained_weight(self, name: str, returned: Array) -> bool:
        """BatchNorm changes its statistics in a frozen layer too. Zeros are the delta of an unchanged array."""
        sent = self.untrained[name]
        if returned.data == sent.data or any(fnmatchcase(name, pattern) for pattern in STATISTICS):
            return False
        try:
            if read_dtype(sent).kind != "f":
                return False
            start = read_numeric(sent)
            values = read_array(returned, start.shape, start.dtype)
        except BadArray:
            return True
        return bool(values.any()) and not np.array_equal(values, start, equal_nan=True)

    def describe_non_finite_update(self, arrays: Arrays) -> str:
        """Return which array of a reply, or of its update, holds NaN or Inf, and how many; "" if none does."""
        for name in self.weights:
            if name in arrays and (count := _count_non_finite_differences(arrays[name], self.arrays[name])):
                return f"array {name!r} holds {count} NaN or Inf"
        return ""

    def view_updates(self, replies: Sequence[Arrays], names: Sequence[str]) -> Shifted:
        """Return the updates of several replies for some of the weights, as rows, without a copy."""
        sent = Rows.of([{name: self.arrays[name] for name in names}])
        dtypes = [leaf.dtype for leaf in sent.layout.leaves]
        # The kernels trust these dtypes. An array is copied only if it has another dtype, or Fortran's order.
        native = [(name, make_native(self.arrays[name].dtype)) for name in names]
        sources = (
            FlatArrays([np.asarray(arrays[name], dtype, "C") for name, dtype in native], dtypes) for arrays in replies
        )
        return Shifted(Rows(tuple(sources), sent.layout), sent)

    def compute_update(self, arrays: Arrays) -> dict[str, NDArray[Any]]:
        """Return the update of one reply: its weights minus those sent, in their dtype. A missing one gives zeros."""
        return {name: subtract_arrays(arrays.get(name, self.arrays[name]), self.arrays[name]) for name in self.weights}

    def apply_update(self, update: Arrays, buffers: Arrays) -> ArrayRecord:
        """Return the model after an update, with these buffers, and with the keys, order and dtypes sent."""
        return copy_arrays(self.build_arrays(update, buffers))

    def build_arrays(self, update: Arrays, buffers: Arrays) -> dict[str, Array]:
        """Return the arrays of `apply_update`. The unchanged ones are those that were sent, and no copies."""

        def build_array(name: str) -> Array:
            if name in buffers:
                return encode_array(buffers[name])
            return encode_array(add_arrays(self.arrays[name], update[name])) if name in update else self.record[name]

        return {name: build_array(name) for name in self.record}

    def apply_update_for_strategy(self, update: dict[str, NDArray[Any]], restore_common: Restore) -> dict[str, Array]:
        """Return the model after an update, for a strategy to apply. Buffers stay unchanged.

        Buffers that are not floating-point become float64, because Flower's differential privacy multiplies arrays in
        place. `update` is emptied on the way, so that the memory never holds both as a whole.
        """
        model = {}
        for name, before in self.arrays.items():
            if name in update:
                values = update.pop(name)
                restore_common(name, add_arrays(before, values, out=values))
                model[name] = encode_array(values)
                del values  # before the next one is encoded
            else:
                model[name] = self.record[name] if before.dtype.kind == "f" else encode_array(before.astype(np.float64))
        return model

    def restore_dtypes_and_buffers(self, record: ArrayRecord, buffers: Arrays) -> dict[str, Array]:
        """Return a strategy's result with the dtypes sent and with these buffers. Other names stay as they are."""
        arrays: dict[str, Array] = {}
        for name, array in record.items():
            if name in buffers:
                array = encode_array(np.asarray(buffers[name], self.arrays[name].dtype))
            elif name in self.arrays and array.dtype != self.record[name].dtype:
                array = encode_array(np.asarray(array.numpy(), self.arrays[name].dtype))
            arrays[name] = array
        return arrays


def _format_names(label: str, names: set[str]) -> str:
    return f"{label} {join_names(sorted(repr(name[:60]) for name in names), 3)}" if names else ""


def list_infinite_arrays(arrays: Arrays) -> list[str]:
    """Return the arrays with Inf and without NaN, such as attention masks, and statistics that have seen no data."""
    return [
        name for name, values in arrays.items() if describe_non_finite({name: values}) and not np.isnan(values).any()
    ]


def describe_non_finite(arrays: Arrays, sent: Arrays | None = None) -> str:
    """Return which floating-point array holds NaN or Inf, and how many; "" if none does.

    Where `sent` has Inf, they mean no change: the difference of two Inf is NaN.
    """
    for name, values in arrays.items():
        count = count_non_finite(values) if values.dtype.kind == "f" else 0
        if count and sent is not None:
            count = count_non_finite(values[~np.isinf(sent[name])])
        if count:
            return f"array {name!r} holds {count} NaN or Inf"
    return ""


def _count_non_finite_differences(values: NDArray[Any], reference: NDArray[Any]) -> int:
    a, b = values.reshape(-1), reference.reshape(-1)
    spans = range(0, a.size, CHUNK_SIZE)
    return sum(count_non_finite(subtract_arrays(a[i : i + CHUNK_SIZE], b[i : i + CHUNK_SIZE])) for i in spans)
