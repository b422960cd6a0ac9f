"""Checks, sums and norms of 16-bit numbers: right for every pattern of bits, and without a wider copy."""

import math

import numpy as np
import pytest
import torch

from byzflow.common.arrays.numerics import compute_norm, compute_sum, is_finite
from tests.allocations import measure_largest_allocation


def test_exactly_the_finite_numbers_of_float16_are_finite() -> None:
    numbers = np.arange(1 << 16, dtype=np.uint16).view(np.float16)
    finite = numbers[np.isfinite(numbers)]
    for view in (np.asarray, torch.from_numpy):
        assert is_finite(view(finite))
        assert is_finite(view(finite[:0]))
        for place, number in enumerate(numbers[~np.isfinite(numbers)]):
            values = finite[::601].copy()
            values[place % len(values)] = number
            assert not is_finite(view(values))
    assert not is_finite(np.array(np.inf, np.float16))
    assert not is_finite(np.array([1, np.nan], ">f2"))


def test_a_sum_that_overflows_in_float16_costs_no_memory() -> None:
    values = torch.ones(1 << 20, dtype=torch.float16)
    assert is_finite(values)
    assert measure_largest_allocation(lambda: is_finite(values)) < 1000


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("is_contiguous", [True, False])
def test_sums_and_norms_have_the_precision_of_float32_without_its_copy(dtype: torch.dtype, is_contiguous: bool) -> None:
    values = (100 * torch.rand(3, 400_001, generator=torch.Generator().manual_seed(0))).to(dtype)
    values = values if is_contiguous else values.T
    for compute, exact in ((compute_sum, values.double().sum()), (compute_norm, values.double().norm())):
        assert math.isclose(compute(values), exact, rel_tol=1e-4)
        assert compute(values).dtype == torch.float32
        assert 0 < measure_largest_allocation(lambda compute=compute: compute(values)) < values.nbytes / 2
