"""`opt_mixture` finds mixtures of the honest updates that harm more than any multiple of their mean."""

import pytest
import torch

import byzflow


def draw_updates(h, seed):
    noise = torch.randn(h + 1, 60, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return noise[1:] + 0.5 * noise[0]


def measure_harm(attack, honest, f, against, target):
    malicious = byzflow.attack(attack, honest, f=f, against=against)
    result = byzflow.aggregate(against, torch.cat([honest, malicious]), f=f)
    return float((result - target * honest.mean(0)).norm())


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("h", "f"), [(3, 1), (8, 2)])
def test_it_harms_the_default_more_than_opt_ipm(h, f):
    problems = [draw_updates(h, seed) for seed in range(3)]
    harms = {
        attack: sum(measure_harm(attack, honest, f, "arc | caf", 1) for honest in problems)
        for attack in ("opt_mixture(target=1)", "opt_ipm")
    }
    assert harms["opt_mixture(target=1)"] > harms["opt_ipm"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("against", ["bounded_mean", "nnm | trimmed_mean", "geometric_median", "flame"])
def test_a_far_target_turns_the_result_against_the_mean(against):
    honest = draw_updates(5, 0)
    near, far = (measure_harm(f"opt_mixture(target={k}, evaluations=60)", honest, 2, against, 100) for k in (1, 100))
    assert far >= near - 1e-9
    assert far > measure_harm("opt_mixture(evaluations=60)", honest, 0, "mean", 100)


def test_it_sends_one_combination_of_the_honest_updates():
    honest = draw_updates(4, 0)
    first, second = byzflow.attack("opt_mixture", honest, f=2, against="arc | caf")
    assert torch.equal(first, second)
    torch.testing.assert_close(honest.T @ torch.linalg.lstsq(honest.T, first).solution, first)


def test_it_attacks_equal_updates_and_bears_zeros():
    assert measure_harm("opt_mixture", torch.ones(4, 3), 1, "bounded_mean", 1) > 0.1
    assert not byzflow.attack("opt_mixture", torch.zeros(4, 3), f=1, against="arc | caf").any()
