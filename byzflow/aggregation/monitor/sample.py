"""The coordinates of a round's updates that the monitor compares."""

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, compress, pairwise
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.aggregation.monitor.suspects import choose_coordinates
from byzflow.common.arrays.array_groups import group_arrays, is_on_device, join_group
from byzflow.rows import Rows

Model = Sequence[Any]
# Above this share, enough of the sample is left. It then keeps its coordinates while a small array changes at times.
MIN_CHANGED_SHARE = 0.5
MAX_ROUNDING = 2**-8  # of bfloat16, in which a healthy sender may hold its frozen arrays


def sample_updates(models: Sequence[Model], origin: Model = (), layers: Sequence[int] = ()) -> tuple[Any, list[Any]]:
    """Return k coordinates of each update, (n, k). With an `origin`, also return each model there.

    An update is a model's arrays minus those of `origin`. If most of the model is frozen, the sample comes from the
    arrays that most senders change. A sender's change of the other arrays then lengthens its row.
    `layers` are the sizes of the arrays in a model that is one flat vector.
    """
    sizes = [math.prod(array.shape) for array in models[0]]
    sample, sent = next(_sample_arrays(models, origin, [dict(enumerate(sizes))]))
    if sample.shape[1] == sum(sizes) or np.count_nonzero(sample != 0) > MIN_CHANGED_SHARE * sample.size:
        return sample, sent
    if sum(layers) == sum(sizes):
        sizes = list(layers)
        models = [_split_vector(model[0], sizes) for model in models]
        origin = _split_vector(origin[0], sizes) if origin else ()
    energies = _estimate_energies(models, origin, dict(enumerate(sizes)))
    is_changed = 2 * np.count_nonzero(energies, axis=1) > len(models)
    changed = dict(compress(enumerate(sizes), is_changed))
    if not 0 < sum(changed.values()) <= MIN_CHANGED_SHARE * sum(sizes):
        return sample, sent
    sample, sent = next(_sample_arrays(models, origin, [changed]))
    if origin and (rare := np.flatnonzero(energies.any(1) & ~is_changed).tolist()):
        rounding = MAX_ROUNDING**2 * _estimate_energies([origin], (), {index: sizes[index] for index in rare})
        energies[rare] = np.where(energies[rare] <= rounding, 0, energies[rare])
    with np.errstate(all="ignore"):
        factors = np.sqrt(1 + energies[~is_changed].sum(0) / energies[is_changed].sum(0))
        return sample * np.nan_to_num(factors.astype(sample.dtype), nan=1)[:, None], sent


def _estimate_energies(models: Sequence[Model], origin: Model, sizes: Mapping[int, int]) -> NDArray[np.float64]:
    """Return the squared norm of each update in each of these arrays, (arrays, n)."""
    samples = _sample_arrays(models, origin, [{index: size} for index, size in sizes.items()])
    energies = []
    for size, (sample, _) in zip(sizes.values(), samples, strict=True):
        with np.errstate(over="ignore"):
            energies.append(np.square(sample, dtype=np.float64).sum(1) * size / max(sample.shape[1], 1))
    return np.array(energies)


def _split_vector(vector: Any, sizes: Sequence[int]) -> Model:
    return [vector[start:stop] for start, stop in pairwise(accumulate(sizes, initial=0))]


def _sample_arrays(
    models: Sequence[Model], origin: Model, selections: Sequence[Mapping[int, int]]
) -> Iterator[tuple[NDArray[Any], list[Any]]]:
    """Yield the updates and the models in one sample for each selection, which has sizes of arrays by their index."""
    rows = [origin, *models] if origin else models
    if is_on_device(rows[0][0]):
        tables = _read_from_device(rows, selections)
    else:
        tables = (_read_from_host(rows, sizes) for sizes in selections)
    for table in tables:
        if origin:
            with np.errstate(all="ignore"):
                updates = table[1:] - table[0]
            yield updates, list(table[1:])
        else:
            yield table, []


def _read_from_device(rows: Sequence[Model], selections: Sequence[Mapping[int, int]]) -> Iterator[NDArray[Any]]:
    """Yield the same as `_read_from_host` for each selection. The host waits only once."""
    stored = Rows.of([[*row] for row in rows])
    array_starts = np.cumsum([0, *(leaf.numel for leaf in stored.layout.leaves)])
    samples = []
    for sizes in selections:
        starts = np.cumsum([0, *sizes.values()])  # among the selected arrays
        coordinates = np.arange(0, starts[-1], choose_coordinates(int(starts[-1])).step)
        places = starts.searchsorted(coordinates, "right") - 1
        samples.append(array_starts[[*sizes]][places] + coordinates - starts[places])
    values = stored.pick(torch.from_numpy(np.concatenate(samples))).numpy(force=True)
    yield from np.split(values, np.cumsum([*map(len, samples)])[:-1], axis=1)


def _read_from_host(rows: Sequence[Model], sizes: Mapping[int, int]) -> NDArray[Any]:
    step = choose_coordinates(sum(sizes.values())).step
    offset = 0
    parts = []
    for indices in group_arrays({index: rows[0][index] for index in sizes}):
        parts.append(_pick_values([join_group(row, indices) for row in rows], slice(offset, None, step)))
        offset = (offset - sum(map(sizes.__getitem__, indices))) % step
    values = torch.cat(parts, 1) if len(parts) > 1 else parts[0]
    return values.to(torch.promote_types(values.dtype, torch.float32)).numpy(force=True)


def _pick_values(arrays: Sequence[Any], coordinates: slice) -> Tensor:
    """Return some flat coordinates of each array, (n, k). NumPy takes a third of torch's time."""
    first = arrays[0]
    if isinstance(first, Tensor):
        if first.dtype == torch.bfloat16:
            return torch.stack([array.reshape(-1)[coordinates] for array in arrays])
        arrays = [array.numpy(force=True) for array in arrays]
    values = [_flatten(array)[coordinates] for array in arrays]
    return torch.from_numpy(np.array(values, arrays[0].dtype.newbyteorder("=")))


def _flatten(array: NDArray[Any]) -> Any:
    """Return the values in the order of their rows, without a copy. A view is read many times faster than `flat`."""
    return array.reshape(-1) if array.flags.c_contiguous else array.flat
