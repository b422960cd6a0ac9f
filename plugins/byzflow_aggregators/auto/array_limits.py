"""The clipping of `screened_mean` and `screened_gossip`: each array is compared with the same array of the others."""

from __future__ import annotations

import zlib

import numpy as np

from byzflow.gram import Floats, Indices
from byzflow.passes import ArrayNorms, ArrayPasses
from byzflow_aggregators.auto.exclusion import Mask, Shape, find_reference
from byzflow_aggregators.clamped_mean import FADING_NORM_RATIO

TINY = 1e-300
# At 1, a class that only one client has is lost.
MAX_NORM_RATIO = 1.5
MIN_CONCENTRATION_RATIO = 2.5


def compute_array_limits(norms: ArrayNorms, f: int, is_trusted: Mask | None = None) -> tuple[Floats, Floats]:
    """Return the factor of each array of each update, and the largest magnitude after it: (..., arrays, n) each.

    An attacker could spend a usual L2 norm on few coordinates, or on more than the honest updates change. The limits
    on the maximum norm and on the L1 norm prevent these two.
    """
    l1_scales = limit_ratios(norms.l1, MAX_NORM_RATIO, f, is_trusted)
    scales = np.minimum(l1_scales, limit_ratios(norms.l2, MAX_NORM_RATIO, f, is_trusted))
    limits = MAX_NORM_RATIO * find_reference(scales * norms.peaks, f, is_trusted)
    return scales, limits.repeat(scales.shape[-1], -1)


def clip_sample(sample: Floats, indices: Indices, scales: Floats, limits: Floats) -> Floats:
    """Clip k coordinates of each update in place, (n, k), and return them. `indices` are their arrays."""
    sample *= scales.T[:, indices]
    limits = limits.T[:, indices]
    return sample.clip(-limits, limits, out=sample)


def list_array_keys(arrays: ArrayPasses) -> list[tuple[int, int]]:
    """Return two numbers by which a state finds each array again. With partial models, its index changes."""
    names = [zlib.crc32(name.encode(errors="replace")) for name in arrays.names]
    return list(zip(names, arrays.sizes.tolist(), strict=True))


def limit_ratios(values: Floats, max_ratio: float, f: int, is_trusted: Mask | None = None) -> Floats:
    """Return the factors, at most 1, that limit n values to a multiple of the (f + 1)-th largest."""
    limits = max_ratio * find_reference(values, f, is_trusted)
    factors: Floats = np.divide(limits, values, out=np.ones_like(values), where=values > limits)
    return factors


def find_abnormal_shapes(norms: ArrayNorms, f: int, is_trusted: Mask | None = None) -> Floats:
    """Return the `causes` of `exclusion.add_round`, (..., n)."""
    lengths = np.sqrt(norms.row_squares)
    peaks = norms.peaks.max(-2)
    shares = peaks / np.maximum(lengths, TINY)
    reference = find_reference(lengths, f, is_trusted)
    has_high_peak = peaks > MIN_CONCENTRATION_RATIO * find_reference(peaks, f, is_trusted)
    is_narrow = shares > MIN_CONCENTRATION_RATIO * find_reference(shares, f, is_trusted)
    causes = np.where(has_high_peak & is_narrow, Shape.CONCENTRATED, Shape.NORMAL)
    causes[lengths > FADING_NORM_RATIO * reference] = Shape.OVERSIZED
    return np.where(reference > 0, causes, Shape.NORMAL)  # if most senders are missing, there is no comparison
