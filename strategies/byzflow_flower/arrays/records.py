"""Flower's records, without the time that its own accessors and constructors take for each client and array."""

from collections.abc import Mapping

from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict


def select_records[Record: (ArrayRecord, MetricRecord, ConfigRecord)](
    content: RecordDict, kind: type[Record]
) -> dict[str, Record]:
    """Return the records of one kind. Flower's `array_records` and the like check and store each record again."""
    return {name: record for name, record in content.items() if isinstance(record, kind)}


def make_array(dtype: str, shape: tuple[int, ...], stype: str, data: bytes) -> Array:
    """Return an array with these fields, as unpickling would. Its constructor is slow to find out what it was given."""
    array = Array.__new__(Array)
    vars(array).update(dtype=dtype, shape=shape, stype=stype, data=data)
    return array


def copy_arrays(model: Mapping[str, Array]) -> ArrayRecord:
    """Return a model that shares its bytes with this one, but no `Array`. Reading one is no read of the other."""
    record = ArrayRecord()
    for name, array in model.items():
        record[name] = make_array(array.dtype, tuple(array.shape), array.stype, array.data)
    return record
