"""The method's notation, which the steps of servers and peers share: top, cap, and a clipped sample of the updates."""

import zlib

import numpy as np
from numpy.typing import NDArray

from byzflow.gram import Floats, Indices
from byzflow.passes import ArrayNorms, ArrayPasses, choose_sample

Mask = NDArray[np.bool_]
TINY = 1e-300
# At 1, a class that only one client has is lost.
MAX_NORM_RATIO = 1.5


def find_reference(values: Floats, f: int, is_trusted: Mask | None = None) -> Floats:
    """Return the (f + 1)-th largest of n values, (..., 1). f senders cannot raise it above all honest ones.

    The value of a trusted sender counts as the smallest, so that it raises no limit for the others.
    """
    if is_trusted is not None:
        values = np.where(is_trusted, values.min(-1, keepdims=True), values)
    return np.sort(values)[..., -1 - f, None]


def limit_ratios(values: Floats, max_ratio: float, f: int, is_trusted: Mask | None = None) -> Floats:
    """Return the factors, at most 1, that limit n values to a multiple of the (f + 1)-th largest."""
    limits = max_ratio * find_reference(values, f, is_trusted)
    factors: Floats = np.divide(limits, values, out=np.ones_like(values), where=values > limits)
    return factors


def add_largest(is_chosen: Mask, values: Floats, count: int) -> Mask:
    """Return the chosen rows, and those with the largest positive values until there are `count`."""
    rows = np.lexsort((-values, ~is_chosen))[:count]
    is_added = np.zeros_like(is_chosen)
    is_added[rows] = values[rows] > 0
    return is_chosen | is_added


def compute_norms(rows: Floats) -> Floats:
    norms: Floats = np.sqrt(np.einsum("ij,ij->i", rows, rows))
    return norms


def normalize_rows(rows: Floats) -> Floats:
    return rows / np.maximum(compute_norms(rows), TINY)[:, None]


def resize_table(table: Floats, columns: int) -> Floats:
    """Return a copy of the senders' entries with so many columns. Missing numbers are 0."""
    resized = np.zeros((*table.shape[:-1], columns))
    shared = min(columns, table.shape[-1])
    resized[..., :shared] = table[..., :shared]
    return resized


def compute_array_limits(norms: ArrayNorms, f: int, is_trusted: Mask | None = None) -> tuple[Floats, Floats]:
    """Return the factor of each array of each update, and the largest magnitude after it: (..., arrays, n) each.

    An attacker could spend a usual L2 norm on few coordinates, or on more than the honest updates change. The limits
    on the maximum norm and on the L1 norm prevent these two.
    """
    l1_scales = limit_ratios(norms.l1, MAX_NORM_RATIO, f, is_trusted)
    scales = np.minimum(l1_scales, limit_ratios(norms.l2, MAX_NORM_RATIO, f, is_trusted))
    limits = MAX_NORM_RATIO * find_reference(scales * norms.peaks, f, is_trusted)
    return scales, limits.repeat(scales.shape[-1], -1)


def pick_sample(arrays: ArrayPasses, limits: Floats, generator: np.random.Generator) -> tuple[Floats, Indices]:
    """Return k coordinates of each update, (n, k), and their arrays. An array that is clamped to zero has none."""
    indices, positions = choose_sample(arrays.sizes * limits.any(1), generator)
    return arrays.pick_values(indices, positions), indices


def clip_sample(sample: Floats, indices: Indices, scales: Floats, limits: Floats) -> Floats:
    """Clip k coordinates of each update in place, (n, k), and return them. `indices` are their arrays."""
    if (scales != 1).any():
        sample *= scales.T.take(indices, 1)  # an index would return columns first, which is slower here
    limits = limits.T.take(indices, 1)
    return sample.clip(-limits, limits, out=sample)


def list_array_keys(arrays: ArrayPasses) -> list[tuple[int, int]]:
    """Return two numbers by which a state finds each array again. With partial models, its index changes."""
    return list(zip(map(hash_name, arrays.names), arrays.sizes.tolist(), strict=True))


def hash_name(name: str) -> int:
    return zlib.crc32(name.encode(errors="replace"))
