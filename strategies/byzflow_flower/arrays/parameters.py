"""The `Parameters` of Flower's older API as records, in which the arrays are named "0", "1", and so on."""

import numpy as np
from flwr import common
from flwr.app import ArrayRecord
from flwr.common import Parameters

from byzflow.errors import ModelError
from byzflow_flower.arrays.records import make_array


def to_record(parameters: Parameters) -> ArrayRecord:
    """Return the server's own parameters as a record. Raises ModelError for tensors in another format."""
    if not all(tensor.startswith(np.lib.format.MAGIC_PREFIX) for tensor in parameters.tensors):
        raise ModelError(
            "the strategy's parameters are raw bytes without dtype and shape, as those of FedAvgAndroid: legacy.Robust "
            "needs the .npy format of ndarrays_to_parameters, at the server and at the clients, as FedAvg uses it"
        )
    record = to_unchecked_record(parameters)
    for array in record.values():
        values = common.bytes_to_ndarray(array.data)
        array.dtype = str(values.dtype)
        array.shape = values.shape
    return record


def to_unchecked_record(parameters: Parameters) -> ArrayRecord:
    """Return a client's parameters as a record. `byzflow_flower.arrays.npy` checks their bytes later."""
    record = ArrayRecord()
    for index, data in enumerate(parameters.tensors):
        record[str(index)] = make_array("", (), parameters.tensor_type, data)
    return record


def to_parameters(record: ArrayRecord) -> Parameters:
    return Parameters([array.data for array in record.values()], "numpy.ndarray")
