"""`accidents` is the exact mean, without the updates of broken hardware."""

import itertools

import pytest
import torch

import byzflow
from byzflow.aggregation.participation import aggregate_round
from byzflow.errors import ExtraError, SpecError

D = 20_000


def draw_noise(*shape, seed=0):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def draw_gradients(n, seed=0):
    """Gradients with cosines of about 0.5."""
    return draw_noise(D, seed=100) + draw_noise(n, D, seed=seed)


def flip_exponent_bit(gradient):
    return torch.cat([gradient[:1] * 2.0**64, gradient[1:]])


FAULTS = {
    "NaN": lambda gradient: gradient * torch.nan,
    "scaled": lambda gradient: 6 * gradient,
    "huge": lambda gradient: torch.full_like(gradient, 1e30),
    "flipped bit": flip_exponent_bit,
    "short noise": lambda gradient: 2 * gradient[torch.randperm(D, generator=torch.Generator().manual_seed(1))],
    "reversed": lambda gradient: -gradient,
}


def assert_result_is_mean_of(rows, kept, f, spec="accidents"):
    result = aggregate_round(byzflow.parse(spec, f=f), rows)
    assert result.weights.tolist() == [(row in kept) / len(kept) for row in range(len(rows))]
    torch.testing.assert_close(result.value, rows[list(kept)].mean(0))


@pytest.mark.parametrize(("n", "f"), [(1, 0), (3, 1), (4, 1), (8, 1), (9, 4)])
def test_healthy_rows_give_the_bits_of_the_mean(n, f):
    rows = draw_gradients(n)
    assert torch.equal(byzflow.aggregate("accidents", rows, f=f), byzflow.aggregate("mean", rows))


@pytest.mark.parametrize("samples", [(1, 16, 16), (1, 32, 32, 32), (32, 1, 1, 1), (1, 2, 4, 8, 16, 32, 32, 32)])
def test_small_batches_are_kept(samples):
    rows = draw_noise(D, seed=100) + 6 * draw_noise(len(samples), D) / torch.tensor(samples)[:, None].sqrt()
    assert_result_is_mean_of(rows, range(len(samples)), f=1)


@pytest.mark.sweep(quick=7)
@pytest.mark.parametrize("n", [3, 4, 8])
@pytest.mark.parametrize("fault", FAULTS)
def test_one_faulty_row_is_dropped(fault, n):
    for faulty in (0, n - 1):
        rows = draw_gradients(n)
        rows[faulty] = FAULTS[fault](rows[faulty])
        assert_result_is_mean_of(rows, set(range(n)) - {faulty}, f=1)


def test_f_faulty_rows_are_dropped_at_the_bound():
    for faults in itertools.combinations_with_replacement(FAULTS, 2):
        rows = draw_gradients(5)
        rows[0], rows[1] = FAULTS[faults[0]](rows[0]), FAULTS[faults[1]](rows[1])
        assert_result_is_mean_of(rows, range(2, 5), f=2)


@pytest.mark.parametrize(
    ("n", "fault"), [*((4, fault) for fault in FAULTS), (3, "scaled"), (3, "huge"), (3, "flipped bit")]
)
def test_a_second_fault_is_dropped_beside_a_row_of_nan(n, fault):
    rows = draw_gradients(n)
    rows[0], rows[1] = torch.nan, FAULTS[fault](rows[1])
    assert_result_is_mean_of(rows, range(2, n), f=1)


def test_one_row_of_three_changes_nothing():
    result = aggregate_round(byzflow.parse("accidents", f=1), draw_gradients(1), missing=2)
    assert not result.value.any()
    assert result.weights.tolist() == [0]


def test_votes_get_no_weight_in_any_layer():
    rows = draw_gradients(3)
    rows[1] = torch.nan
    assert_result_is_mean_of(rows, [0, 2], f=1, spec="layerwise(rule=accidents)")


def test_rows_of_zeros_and_equal_rows_are_kept():
    rows = draw_gradients(4)
    assert_result_is_mean_of(torch.zeros(4, D), range(4), f=1)
    assert_result_is_mean_of(rows[:1].repeat(4, 1), range(4), f=1)
    for zeros in (1, 2):
        rows[:zeros] = 0
        assert_result_is_mean_of(rows, range(4), f=1)
    rows[2] = 0
    assert_result_is_mean_of(rows, range(3), f=1)


def test_f_of_zero_drops_nothing():
    rows = draw_gradients(4) * torch.tensor([[1000.0], [-1], [1], [1]])
    assert_result_is_mean_of(rows, range(4), f=0)


def test_rows_that_all_disagree_are_kept():
    assert_result_is_mean_of(torch.tensor([[2.0, 0], [-1, 1.7], [-1, -1.7]]), range(3), f=1)


def test_max_ratio_is_the_longest_row_that_is_kept():
    rows = torch.tensor([[1.0], [1], [5]])
    assert_result_is_mean_of(rows, range(3), f=1)
    assert_result_is_mean_of(rows, range(2), f=1, spec="accidents(max_ratio=4.9)")
    with pytest.raises(SpecError, match="max_ratio"):
        byzflow.parse("accidents(max_ratio=1)", f=1)


def test_sample_weights_weigh_the_kept_rows():
    rows, weights = draw_gradients(5), torch.tensor([3.0, 4, 0, 2, 1])
    rows[0] *= 1000
    expected = weights[1:] @ rows[1:] / 7
    torch.testing.assert_close(byzflow.aggregate("accidents", rows, f=1, sample_weights=weights), expected)
    with pytest.raises(ExtraError, match="sample_weights"):
        byzflow.aggregate("accidents", rows, f=1, sample_weights=[9, 1, 1, 1, 1])


def test_rows_that_are_not_finite_get_no_weight_if_the_caller_keeps_them():
    rows = draw_gradients(4)
    rows[:2, 0] = torch.inf
    torch.testing.assert_close(byzflow.parse("accidents", f=1)(rows, nonfinite="keep"), rows[2:].mean(0))


@pytest.mark.parametrize("votes", [-1, 3, 0.5])
def test_an_invalid_number_of_votes_is_refused(votes):
    with pytest.raises(ExtraError, match=f"neutral_votes.*{votes}"):
        byzflow.parse("accidents", f=1)(draw_gradients(3), neutral_votes=votes)


def test_f_malicious_rows_stay_within_the_bound_beside_any_number_of_missing_ones():
    operator = byzflow.parse("accidents", f=2)
    for healthy, scale in itertools.product(range(6), (-1e6, -4.9, 0, 4.9, 24, 1e30)):
        honest = draw_gradients(5)[:, :8]
        rows = torch.cat([scale * honest[:1].expand(2, -1), honest[:healthy]])
        assert aggregate_round(operator, rows, 5 - healthy).value.norm() <= 5 * honest.norm(dim=1).max()
