"""The arrays of a module that travel between a Flower server and its clients."""

from collections.abc import Mapping
from fnmatch import fnmatchcase

import torch
from flwr.app import ArrayRecord
from torch import Tensor, nn

from byzflow.aggregation.arrays.model_arrays import STATISTICS
from byzflow.common.arrays.partial_state import list_trainable_names
from byzflow.errors import ModelError


def collect_trained_arrays(module: nn.Module) -> ArrayRecord:
    """Return a module's trainable parameters and statistics, as the first model of a Flower server.

    `client_app` replies with the arrays that it gets, so the frozen ones never travel. Each site must build them with
    the same values, for example from one pretrained file.

    Parameters
    ----------
    module : the clients' module, with its layers built and frozen as in their training. The statistics are those of
        BatchNorm, and all other buffers of the layers with trainable parameters.

    Returns
    -------
    arrays : copies by their names in the state dict, for `initial_arrays`. bfloat16 becomes float32.

    Raises
    ------
    ModelError : no parameter requires a gradient, or `module` is a class.

    >>> from byzflow_lightning import collect_trained_arrays
    >>> from torch import nn
    >>> module = nn.Sequential(nn.Linear(8, 8).requires_grad_(False), nn.Linear(8, 2))
    >>> list(collect_trained_arrays(module))
    ['1.weight', '1.bias']
    """
    if isinstance(module, type):
        raise ModelError(f"module is the class {module.__name__}: pass an instance of it")
    trainable = set(list_trainable_names(module))
    if not trainable:
        raise ModelError(f"{type(module).__name__} has no parameter that requires a gradient: unfreeze or build some")
    trained_layers = {name.rpartition(".")[0] for name in trainable}
    buffers = dict(module.named_buffers(remove_duplicate=False))
    arrays = {}
    for name, array in module.state_dict().items():
        is_statistic = any(fnmatchcase(name, pattern) for pattern in STATISTICS)
        is_in_trained_layer = name in buffers and name.rpartition(".")[0] in trained_layers
        if name in trainable or is_statistic or is_in_trained_layer:
            arrays[name] = array
    return encode_arrays(arrays)


def encode_arrays(arrays: Mapping[str, Tensor]) -> ArrayRecord:
    """Return tensors as a record. That holds NumPy's arrays, which lack bfloat16."""
    return ArrayRecord({name: t.float() if t.dtype == torch.bfloat16 else t for name, t in arrays.items()})
