"""The sketch is one linear map of a model's coordinates, however these are stored, ordered or sharded."""

from itertools import pairwise

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from byzflow.engine.passes.sketch import BUCKETS, Placement, Sketch, count_buckets, place_rows
from byzflow.rows import Rows, Streamed
from tests.reference.bias import make_sketch_matrix


@settings(max_examples=20, deadline=None, derandomize=True)
@given(st.lists(st.integers(0, 700), min_size=1, max_size=5).filter(any), st.randoms(use_true_random=False))
def test_the_sketches_of_shuffled_shards_add_up_to_the_reference(sizes, random):
    d = sum(sizes)
    rows = torch.randn(3, d, dtype=torch.float64)
    cuts = sorted([0, d, *(random.randint(0, d) for _ in range(5))])
    runs = [(start, stop - start) for start, stop in pairwise(cuts)]
    random.shuffle(runs)
    total = 0
    for own in (runs[:2], runs[2:]):
        shard = torch.cat([rows[:, start : start + length] for start, length in own], 1)
        leaves = [list(row.tensor_split(2)) for row in shard]
        total += Sketch(place_rows(leaves, Placement((), tuple(sizes), tuple(own)))).read()
    np.testing.assert_allclose(total, rows.numpy() @ make_sketch_matrix(sizes), atol=1e-9)


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_long_buckets_and_all_dtypes_give_the_sums_of_float64(dtype):
    rows = [[torch.randn(size).to(dtype) for size in (2_500_000, 50)] for _ in range(2)]
    wide = Rows.of([[array.double() for array in row] for row in rows])
    np.testing.assert_allclose(Sketch(Rows.of(rows)).read(), Sketch(wide).read(), atol=1e-2)


def test_streamed_rows_have_the_same_sketch():
    rows = torch.randn(3, 2000)
    streamed = Streamed(lambda start, stop: rows[:, start:stop], 3, 2000)
    np.testing.assert_array_equal(Sketch(streamed).read(), Sketch(Rows.of(rows)).read())


def test_each_array_has_a_bucket_and_the_sketch_stays_small():
    counts = count_buckets([10**9, 1, 0, 64, *[10**6] * 100])
    assert counts[1:4].tolist() == [1, 0, 1]
    assert counts.sum() < 1.2 * BUCKETS


def test_the_rows_stay_as_they_are_and_an_overflow_spoils_no_other_row():
    rows = torch.randn(4, 5000)
    expected = Sketch(Rows.of(rows)).read()
    rows[1], rows[2, 7] = 3e38, torch.nan
    before = rows.clone()
    sketch = Sketch(Rows.of(rows)).read()
    torch.testing.assert_close(rows, before, equal_nan=True, rtol=0, atol=0)
    assert np.isfinite(sketch).all()
    np.testing.assert_array_equal(sketch[[0, 3]], expected[[0, 3]])
