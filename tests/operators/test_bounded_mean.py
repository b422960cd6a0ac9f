"""`bounded_mean` is the plain mean until f updates pull too hard, and it keeps its proven bound."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import byzflow
from byzflow.aggregation.participation import aggregate_round, resolve_aggregator
from byzflow.errors import ExtraError, SpecError


def draw_updates(n, d=400, seed=0):
    """Return updates that have little in common, as those of sites with other classes do."""
    noise = torch.randn(n + 1, d, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return noise[1:] + 0.5 * noise[0]


def compute_weights(rows, f, **extras):
    return aggregate_round(byzflow.parse("bounded_mean", f=f), rows, extras=extras).weights


def compute_reference_bounded_mean(rows, f, max_pull=1.4, max_opposition=0.8):
    """Return the result from the rows themselves, one at a time."""
    n, norms = len(rows), rows.norm(dim=1)
    q = norms.sort().values[-1 - f]
    unit = norms.clamp(max=q).square().mean().sqrt() * math.sqrt(f)
    first = (2 * q / norms).square().clamp(max=1)
    deviations = first[:, None] * rows - (first[:, None] * rows).mean(0)
    others = [sorted(set(range(n)) - {i}, key=lambda j: -deviations[i] @ deviations[j]) for i in range(n)]
    groups = [[i, *others[i][: f - 1]] for i in range(n)]
    second = torch.stack([(max_pull * unit / deviations[group].sum(0).norm()).clamp(max=1) for group in groups])
    scaled, third = (first * second)[:, None] * rows, torch.ones(n, dtype=torch.float64)
    for i, group in enumerate(groups):
        rest = scaled.sum(0) - scaled[group].sum(0)
        third[i] = max_opposition * unit / max(-scaled[group].sum(0) @ rest / rest.norm(), max_opposition * unit)
    factors = first * (second * third / (second * third).sort().values[2 * f]).clamp(max=1)
    return factors @ rows / max(factors.sum(), n - f)


@pytest.mark.parametrize(("n", "f"), [(3, 1), (4, 1), (10, 2), (20, 6), (100, 20)])
def test_unlike_honest_updates_give_the_plain_mean(n, f):
    rows = draw_updates(n)
    torch.testing.assert_close(compute_weights(rows, f), torch.full((n,), 1 / n, dtype=torch.float64))


@pytest.mark.sweep(quick=7)
@pytest.mark.parametrize(("n", "f"), [(3, 1), (5, 1), (7, 3), (10, 2), (30, 6)])
@pytest.mark.parametrize("seed", range(4))
def test_it_follows_its_definition(n, f, seed):
    rows = draw_updates(n, d=6, seed=seed)
    rows[:f] = (0.3, -1, -3, 50)[seed] * rows[f:].sum(0) + rows[:f]
    torch.testing.assert_close(byzflow.aggregate("bounded_mean", rows, f=f), compute_reference_bounded_mean(rows, f))


@pytest.mark.parametrize(("n", "f"), [(5, 1), (10, 2), (20, 4)])
@pytest.mark.parametrize("scale", [1, 2, 1e3, 1e30])
def test_attackers_cannot_cancel_the_honest_updates(n, f, scale):
    honest = draw_updates(n - f)
    rows = torch.cat([honest, (-scale / f * honest.sum(0)).expand(f, -1)])
    mean = honest.mean(0)
    assert byzflow.aggregate("bounded_mean", rows, f=f) @ mean > 0.4 * mean @ mean


def test_a_far_too_long_update_is_removed():
    rows = draw_updates(5)
    rows[2] *= 1e4
    torch.testing.assert_close(
        byzflow.aggregate("bounded_mean", rows, f=1), rows[[0, 1, 3, 4]].mean(0), atol=1e-3, rtol=0
    )


@pytest.mark.medium
@settings(max_examples=150, deadline=None, derandomize=True)
@given(st.data(), st.integers(1, 4), st.integers(1, 30), st.integers(1, 3))
def test_the_bound_holds(data, f, spare, d):
    n = 2 * f + spare
    values = st.lists(st.sampled_from([0.0, 1.0, -1.0, 0.3, 1e-6, -4.0]), min_size=n * d, max_size=n * d)
    rows = torch.tensor(data.draw(values), dtype=torch.float64).view(n, d)
    rows[:f] *= data.draw(st.sampled_from([1, 2, 8, 1e6, 1e30]))
    result = aggregate_round(byzflow.parse("bounded_mean", f=f), rows)
    bound = 5 * f / (n - f) * rows[f:].norm(dim=1).max()
    assert (result.value - rows[f:].mean(0)).norm() <= bound + 1e-9
    assert 0 <= result.weights.min() <= result.weights.max() <= 1 / (n - f) + 1e-12
    assert (result.weights < result.weights.max() * (1 - 1e-9)).sum() <= 3 * f


def test_missing_clients_make_the_step_smaller_and_an_attack_no_stronger():
    operator, rows = byzflow.parse("bounded_mean", f=2), draw_updates(3)
    torch.testing.assert_close(aggregate_round(operator, rows, missing=7).value, rows.sum(0) / 5)
    assert aggregate_round(operator, 1e9 * rows[:2], missing=8).value.norm() < 1e-9


def test_sample_weights_count_up_to_twice_their_median():
    claims = torch.tensor([10.0, 20.0, 20.0, 30.0, 60.0], dtype=torch.float64)
    expected = claims.clamp(max=40)
    torch.testing.assert_close(compute_weights(draw_updates(5), 1, sample_weights=claims), expected / expected.sum())
    torch.testing.assert_close(compute_weights(draw_updates(5), 0, sample_weights=claims), claims / claims.sum())
    with pytest.raises(ExtraError, match="sample_weights"):
        byzflow.aggregate("bounded_mean", draw_updates(3), f=1, sample_weights=[1, 1, 2])


@pytest.mark.parametrize("f", [0, 1])
def test_declared_sizes_give_nearly_the_weights_of_fedavg(f):
    sizes = torch.tensor([100.0, 200.0, 300.0, 400.0], dtype=torch.float64)
    result = aggregate_round(byzflow.parse("bounded_mean", f=f), draw_updates(4), sizes=sizes.tolist())
    torch.testing.assert_close(result.weights, sizes / sizes.sum(), atol=0.02 if f else 1e-12, rtol=0)


def test_gossip_refuses_it():
    with pytest.raises(SpecError, match=r"bounded_mean.*whole models"):
        resolve_aggregator("arc | bounded_mean", 1, own=True)
