"""The arrays of a model that are not weights, found by name or by form: statistics of normalisation, and tied names.

Statistics such as BatchNorm's running means depend on the scale of a client's data. They are part of no distance. A
tied array has several names, and training may return only one of them.
"""

import re
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from fnmatch import translate
from functools import lru_cache
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

BATCH_NORM = ("*running_mean", "*running_var", "*num_batches_tracked")
"""Shell patterns of the names that PyTorch gives the statistics."""
KERAS_STATISTICS = ("*moving_mean", "*moving_variance", "*moving_mean:0", "*moving_variance:0")
STATISTICS = (*BATCH_NORM, *KERAS_STATISTICS, "batch_stats[./]*")
"""The same, with the names of Keras, TensorFlow and Flax."""
VARIANCES = ("*running_var", "*moving_variance", "*moving_variance:0", "batch_stats[./]*var")
Array = NDArray[Any] | Tensor
_STATISTIC_NAME = re.compile("|".join(map(translate, STATISTICS)))
_VARIANCE_NAME = re.compile("|".join(map(translate, VARIANCES)))


@lru_cache(maxsize=1 << 16)
def is_statistic(name: Hashable) -> bool:
    """Return whether an array has the name of a statistic."""
    return isinstance(name, str) and _STATISTIC_NAME.match(name) is not None


def is_floating(array: Array) -> bool:
    return array.is_floating_point() if isinstance(array, Tensor) else array.dtype.kind == "f"


def find_statistics(*models: Mapping[Any, Array]) -> list[Any]:
    """Return the names of the statistics in models with equal keys: by name, or by order if the keys are positions."""
    return [name for name in models[0] if is_statistic(name)] + find_unnamed_statistics(*models)


def find_variances(model: Mapping[Any, Array]) -> list[Any]:
    """Return the names of the running variances in a model."""
    named = [name for name in model if is_statistic(name) and _VARIANCE_NAME.match(name)]
    return named + find_unnamed_statistics(model)[1::2]  # each follows its mean


def find_counters(model: Mapping[Any, Array]) -> list[Any]:
    """Return the names of BatchNorm's counters of batches. FedAvg turns them into float64."""
    counters = [name for name in model if str(name).endswith("num_batches_tracked")]
    variances = set(find_unnamed_statistics(model)[1::2])
    for before, name in pairwise(model):
        array = model[name]
        if before in variances and array.ndim == 0 and (_is_signed_integer(array) or array.dtype.itemsize == 8):
            counters.append(name)
    return counters


def find_unnamed_statistics(*models: Mapping[Any, Array]) -> list[Any]:
    """Return BatchNorm's running means and variances in models that are lists, so that their keys are positions.

    They are found by their order: PyTorch has a count after the two, and Keras has scale and offset before them. All
    are vectors of one length, and a variance is positive. Of several models the majority decides about that, so a
    malicious one cannot turn the statistics into weights.
    """
    arrays = models[0]
    if not all(str(name).isdecimal() for name in arrays):
        return []
    has_kernel = any(array.ndim > 1 for array in arrays.values())
    statistics: list[Any] = []
    run: list[Any] = []  # consecutive floating-point vectors of one length
    for name, array in [*arrays.items(), ("", np.zeros(()))]:
        is_vector = array.ndim == 1 and is_floating(array)
        if is_vector and (not run or array.shape == arrays[run[0]].shape):
            run.append(name)
            continue
        if len(run) >= 2 and array.ndim == 0 and _is_signed_integer(array):
            statistics += run[-2:]
        elif has_kernel:
            while len(run) >= 4 and _is_variance([model[run[-1]] for model in models]):
                statistics += run[-2:]
                run = run[:-4]
        run = [name] if is_vector else []
    return statistics


def _is_signed_integer(array: Array) -> bool:
    return str(array.dtype).removeprefix("torch.").startswith("int")


def _is_variance(vectors: Sequence[Any]) -> bool:
    """Return whether most vectors without NaN are positive. The variance of a dead unit may have decayed to 0."""
    votes = [bool((vector >= 0).all() and (vector > 0).any()) for vector in vectors if (vector == vector).all()]
    return 2 * sum(votes) > len(votes)


def find_tied_arrays(
    names: Iterable[str],
    others: Iterable[str],
    get_form: Callable[[str], Hashable],
    read_array: Callable[[str], NDArray[Any]],
) -> dict[str, str]:
    """Return name -> other name, for the names whose array equals the array of one of the others.

    `get_form` returns the shape and dtype of an array, and `read_array` the array itself. Arrays of one repeated number
    prove nothing, because many new arrays are zeros or ones.
    """
    by_form: dict[Hashable, list[str]] = {}
    for other in others:
        by_form.setdefault(get_form(other), []).append(other)
    ties = {}
    for name in names:
        if candidates := by_form.get(get_form(name)):
            array = read_array(name)
            if array.size and not (array == array.flat[0]).all():
                equal = [other for other in candidates if np.array_equal(array, read_array(other))]
                ties.update(dict.fromkeys([name], equal[0]) if equal else {})
    return ties
