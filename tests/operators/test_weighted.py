"""The median, the trimmed mean and the geometric median with sample weights."""

import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.errors import ExtraError

SPECS = ["median", "trimmed_mean", "geometric_median", "huber(threshold=2)"]


def draw_rows(n: int = 9, d: int = 40, seed: int = 0) -> Tensor:
    return torch.randn(n, d, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


@pytest.mark.sweep(quick=9)
@pytest.mark.parametrize("weight", [1.0, 0.1, 1 / 3, 1e9, 1e-9])
@pytest.mark.parametrize("n", [5, 6, 9, 10, 30, 49])
@pytest.mark.parametrize("spec", SPECS)
def test_equal_weights_change_nothing(spec: str, n: int, weight: float) -> None:
    x = draw_rows(n)
    actual = byzflow.aggregate(spec, x, f=2, sample_weights=[weight] * n)
    torch.testing.assert_close(actual, byzflow.aggregate(spec, x, f=2), rtol=1e-12, atol=1e-12)


def test_an_integer_weight_equals_repeated_rows() -> None:
    x, counts = draw_rows(7), torch.tensor([1, 3, 2, 1, 1, 2, 1])
    repeated = x.repeat_interleave(counts, dim=0)
    for spec in ("median", "geometric_median", "huber(threshold=2)"):
        actual = byzflow.aggregate(spec, x, sample_weights=counts)
        torch.testing.assert_close(actual, byzflow.aggregate(spec, repeated), rtol=1e-5, atol=1e-5)
    actual = byzflow.aggregate("trimmed_mean(f=1)", x, sample_weights=counts)  # the heaviest row has weight 3
    torch.testing.assert_close(actual, byzflow.aggregate("trimmed_mean(f=3)", repeated))


def test_weighted_median_by_hand() -> None:
    x = torch.tensor([[1.0], [2.0], [5.0], [9.0]])
    for weights, expected in [
        ([1, 1, 1, 1], 3.5),
        ([1, 1, 2, 4], 7.0),  # half of the weight lies on either side of anything from 5 to 9
        ([1, 1, 1, 4], 9.0),
        ([0, 0, 1, 0], 5.0),
        ([2, 0, 0, 2], 5.0),
        ([0.2, 0.3, 0.5, 0], 3.5),
    ]:
        assert byzflow.aggregate("median", x, sample_weights=weights).item() == expected


def test_weighted_trimmed_mean_by_hand() -> None:
    x = torch.tensor([[1.0], [2.0], [4.0], [1e30]], dtype=torch.float64)
    # weight 3 goes from either end of 10: 2 and half of the 2 below, all of the 3 above
    actual = byzflow.aggregate("trimmed_mean(f=1)", x, sample_weights=[2, 2, 3, 3]).item()
    assert actual == pytest.approx((1 * 2 + 3 * 4) / 4)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("spec", ["median", "trimmed_mean"])
def test_no_f_rows_get_out_of_the_honest_range(spec: str) -> None:
    g = torch.Generator().manual_seed(1)
    for _ in range(50):
        weights = torch.rand(9, generator=g) + 0.5  # any two hold less than half
        x = draw_rows(9, 20, int(torch.randint(1000, (1,), generator=g)))
        x[:2] = 1e30 * torch.randn(2, 20, generator=g)
        value = byzflow.aggregate(spec, x, f=2, sample_weights=weights)
        assert ((value >= x[2:].min(0).values) & (value <= x[2:].max(0).values)).all()


def test_weights_that_leave_nothing_are_an_error() -> None:
    for spec in SPECS:
        with pytest.raises(ExtraError, match=r"1 largest sample_weights.*71%"):
            byzflow.aggregate(spec, draw_rows(5), f=1, sample_weights=[10, 1, 1, 1, 1])
    with pytest.raises(ExtraError, match=r"sample_weights.*9 rows.*makes 5"):
        byzflow.aggregate("bucketing | median", draw_rows(9), sample_weights=[1] * 9)


def test_weights_of_rejected_rows_go_with_them() -> None:
    x = draw_rows()
    x[3, 0] = torch.nan
    weights = torch.tensor([1.0, 2, 3, 100, 2, 1, 1, 2, 2])
    kept = [i for i in range(9) if i != 3]
    for spec in SPECS:
        actual = byzflow.aggregate(spec, x, f=1, sample_weights=weights)
        torch.testing.assert_close(actual, byzflow.aggregate(spec, x[kept], f=1, sample_weights=weights[kept]))


def test_the_audit_knows_the_weights() -> None:
    outcome = byzflow.parse("median").explain(torch.tensor([[1.0], [2.0], [9.0]]), sample_weights=[1, 1, 3])
    assert outcome.weights is not None
    assert outcome.weights.tolist() == [0, 0, 1]


def test_a_claimed_sample_weight_does_not_amplify_a_hidden_attack() -> None:
    """caf keeps a row that hides among the others, so its claim must not count for more than twice the usual one."""
    outcome = byzflow.parse("caf", f=1).explain(draw_rows(20), sample_weights=[18.0, *[1.0] * 19])
    assert outcome.weights is not None
    assert float(outcome.weights[0]) <= 2 / 18
