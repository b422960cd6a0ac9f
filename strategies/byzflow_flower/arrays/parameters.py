"""The `Parameters` of Flower's older API as records, in which the arrays are named "0", "1", and so on."""

from __future__ import annotations

import numpy as np
from flwr import common
from flwr.app import Array, ArrayRecord
from flwr.common import Parameters

from byzflow.errors import ModelError


def to_record(parameters: Parameters) -> ArrayRecord:
    """Return the server's own parameters as a record. Raises ModelError for tensors in another format."""
    if not all(tensor.startswith(np.lib.format.MAGIC_PREFIX) for tensor in parameters.tensors):
        raise ModelError(
            "the strategy's parameters are raw bytes without dtype and shape, as those of FedAvgAndroid: legacy.Robust "
            "needs the .npy format of ndarrays_to_parameters, at the server and at the clients, as FedAvg uses it"
        )
    pairs = zip(common.parameters_to_ndarrays(parameters), parameters.tensors, strict=True)
    arrays = (Array(str(values.dtype), values.shape, parameters.tensor_type, data) for values, data in pairs)
    return ArrayRecord({str(index): array for index, array in enumerate(arrays)})


def to_unchecked_record(parameters: Parameters) -> ArrayRecord:
    """Return a client's parameters as a record. `byzflow_flower.arrays.npy` checks their bytes later."""
    tensors = enumerate(parameters.tensors)
    return ArrayRecord({str(index): Array("", (), parameters.tensor_type, data) for index, data in tensors})


def to_parameters(record: ArrayRecord) -> Parameters:
    return Parameters([array.data for array in record.values()], "numpy.ndarray")
