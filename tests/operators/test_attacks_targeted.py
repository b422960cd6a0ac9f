"""Attacks that concentrate their update, and attacks that search for harm."""

import pytest
import torch

import byzflow
from byzflow.errors import ExtraError, SpecError

RULES = ["clamped_mean", "bounded_mean", "arc | caf", "nnm | trimmed_mean", "median", "geometric_median"]


def draw_updates(h, d=60, seed=0):
    noise = torch.randn(h + 1, d, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return noise[1:] + 0.5 * noise[0]


def split_into_arrays(row):
    return {"large": row[:50].view(5, 10), "small": row[50:]}


def concatenate_arrays(row):
    return torch.cat([row["large"].flatten(), row["small"]])


def aggregate_under_attack(attack, honest, against, **extras):
    if "against" in byzflow.parse(attack, f=2).accepts:
        extras["against"] = against
    return byzflow.aggregate(against, torch.cat([honest, byzflow.attack(attack, honest, f=2, **extras)]), f=2)


@pytest.mark.parametrize(("gradients", "sign"), [(False, 1), (True, -1)])
@pytest.mark.parametrize("scale", [1.0, 1e-30])
def test_one_answer_is_each_attackers_descent_at_its_own_length(gradients, sign, scale):
    own, descent = draw_updates(2, seed=1).float(), draw_updates(2, seed=2).float()
    extras = {"own": own, "descent": scale * descent, "gradients": gradients}
    malicious = byzflow.attack("one_answer(length=2)", draw_updates(3).float(), f=2, **extras)
    lengths = 2 * own.norm(dim=1, keepdim=True)
    torch.testing.assert_close(malicious, sign * lengths * descent / descent.norm(dim=1, keepdim=True))


def test_one_answer_sends_zeros_at_its_target():
    own = draw_updates(1)
    assert not byzflow.attack("one_answer", own, f=1, own=own, descent=0 * own).any()


@pytest.mark.parametrize(("gradients", "sign"), [(False, -1), (True, 1)])
def test_small_arrays_pushes_only_small_arrays_towards_zero(gradients, sign):
    own, model = map(split_into_arrays, draw_updates(2))
    (malicious,) = byzflow.attack(
        "small_arrays(max_size=10)", [own], f=1, own=[own], received=model, gradients=gradients
    )
    assert torch.equal(malicious["large"], own["large"])
    torch.testing.assert_close(
        malicious["small"], sign * concatenate_arrays(own).norm() * model["small"] / model["small"].norm()
    )


def test_small_arrays_raises_the_bias_of_its_target():
    own, model = split_into_arrays(draw_updates(1)[0]), split_into_arrays(torch.zeros(60, dtype=torch.float64))
    (malicious,) = byzflow.attack("small_arrays(max_size=10, target=3)", [own], f=1, own=[own], received=model)
    torch.testing.assert_close(
        malicious["small"], concatenate_arrays(own).norm() * torch.eye(10, dtype=torch.float64)[3]
    )
    assert not model["small"].any()


@pytest.mark.parametrize(
    ("attack", "extras", "message"),
    [
        ("small_arrays(target=60)", ["own", "received"], "bias for class 60"),
        ("one_answer", ["own"], "descent="),
        ("one_answer", ["descent"], "own="),
        ("one_answer", ["own", "descent", "center"], "center"),
        ("small_arrays", ["own"], "received="),
        ("small_arrays(max_size=59)", ["own", "received"], "most 59.*got 60"),
    ],
)
def test_an_attack_that_lacks_an_argument_refuses(attack, extras, message):
    rows = draw_updates(1)
    with pytest.raises(ExtraError, match=message):
        byzflow.attack(attack, rows, f=1, **dict.fromkeys(extras, rows))


@pytest.mark.parametrize("spec", ["sampled(attack=one_answer)", "mixture(first=ipm, second=undo_site)"])
def test_a_wrapper_refuses_what_it_cannot_pass_on(spec):
    with pytest.raises(SpecError, match="alone"):
        byzflow.parse(spec, f=2)


@pytest.mark.medium
@pytest.mark.parametrize("against", RULES)
@pytest.mark.parametrize("attack", ["opt_ipm(target=1000, evaluations=40)", "undo_progress(evaluations=20)"])
def test_a_search_for_harm_leaves_no_more_progress_than_ipm(attack, against):
    for seed in range(3):
        honest = draw_updates(8, seed=seed)
        searched, fixed = (aggregate_under_attack(name, honest, against) @ honest.mean(0) for name in (attack, "ipm"))
        assert searched <= fixed + 0.01 * honest.mean(0).square().sum()


def test_opt_ipm_seeks_distance_by_default_and_can_lengthen_the_step():
    honest = draw_updates(8)
    results = (aggregate_under_attack(name, honest, "bounded_mean") for name in ("opt_ipm", "opt_ipm(target=3)"))
    released, harmful = (result @ honest.mean(0) / honest.mean(0).square().sum() for result in results)
    assert harmful < 1 < released


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("against", [*RULES, "flame"])
@pytest.mark.parametrize(("sizes", "site"), [(None, 5), ([1, 9, 1, 1, 1, 1, 1, 1], 1)])
def test_undo_site_undoes_more_than_the_reversed_update_of_the_largest_site(against, sizes, site):
    honest = draw_updates(8)
    honest[5] *= 1.5
    searched = aggregate_under_attack("undo_site(evaluations=30)", honest, against, sizes=sizes)
    fixed = byzflow.aggregate(against, torch.cat([honest, -honest[[site, site]]]), f=2)
    assert searched @ honest[site] <= fixed @ honest[site]


def test_the_course_is_a_running_mean_that_steers_the_next_round():
    first, second = draw_updates(8), draw_updates(8, seed=1)
    attack = byzflow.parse("undo_progress(memory=0.9, evaluations=20)", f=2)
    state = attack.explain(first, against="bounded_mean").state
    result = attack.explain(second, against="bounded_mean", **state)
    torch.testing.assert_close(result.state["course"], -0.09 * first.mean(0) - 0.1 * second.mean(0))
    without_state = attack(second, against="bounded_mean")
    assert result.value[0] @ first.mean(0) < without_state[0] @ first.mean(0)
