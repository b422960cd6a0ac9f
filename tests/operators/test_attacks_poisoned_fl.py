"""`poisoned_fl`, against its definition written out."""

import pytest
import torch

import byzflow

D = 400
STEPS = torch.randn(6, D, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def collect_malicious_updates(spec, vectors, name="center", honest=STEPS):
    attack = byzflow.parse(spec, f=2)
    state = {}
    pushes = []
    for vector in vectors:
        extras = {} if vector is None else {name: vector}
        result = attack.explain(honest, **extras, **state)
        state = result.state
        pushes.append(result.value[1])
    return torch.stack(pushes)


def test_the_push_has_fixed_signs_and_the_magnitudes_of_the_rest_of_the_step():
    pushes = collect_malicious_updates("poisoned_fl", [None, *STEPS])
    signs = pushes[1].sign()
    assert not pushes[0].any()
    assert abs(signs.mean()) < 0.15
    for step, last, push in zip(STEPS, pushes, pushes[1:], strict=False):
        rest = (step - last * step.norm() / (last.norm() + 1e-12)).abs()
        torch.testing.assert_close(push, 8 * step.norm() * signs * rest / rest.norm())


def test_the_seed_matters_and_the_honest_updates_do_not():
    pushes = collect_malicious_updates("poisoned_fl", STEPS)
    assert torch.equal(pushes, collect_malicious_updates("poisoned_fl", STEPS, honest=-STEPS[:1]))
    assert not torch.equal(pushes, collect_malicious_updates("poisoned_fl(seed=1)", STEPS))


@pytest.mark.parametrize(
    ("aligned", "factors"),
    [
        ([224] * 6, [2, 2, 2, 2, 2, 2]),  # 223 is the 99 % quantile of Binomial(400, 0.5)
        ([223] * 6, [2, 1, 1, 0.5, 0.5, 0.5]),
        ([400] * 4 + [0] * 2, [2, 2, 2, 2, 2, 1]),
    ],
)
def test_the_factor_falls_after_a_window_in_which_the_model_did_not_follow(aligned, factors):
    signs = collect_malicious_updates("poisoned_fl", STEPS)[0].sign()
    steps = STEPS.abs() * signs
    for step, count in zip(steps, aligned, strict=True):
        step[count:] *= -1
    pushes = collect_malicious_updates("poisoned_fl(scale=2, window=2, decay=0.5)", [None, *steps])
    assert (pushes[1:].norm(dim=1) / steps.norm(dim=1)).tolist() == pytest.approx(factors)


def test_whole_models_get_the_same_push():
    models = STEPS.cumsum(0)
    pushes = collect_malicious_updates("poisoned_fl", models, "received") - models
    torch.testing.assert_close(pushes, collect_malicious_updates("poisoned_fl", [None, *STEPS[1:]]))


@pytest.mark.parametrize("size", [0, 1e4])
def test_the_push_stays_finite_in_half_precision(size):
    assert collect_malicious_updates("poisoned_fl", (size * STEPS).half(), honest=STEPS.half()).isfinite().all()
