"""`covert_push`, against its definition written out."""

import pytest
import torch

import byzflow
from byzflow.errors import ExtraError

SIZES = {"large": 200, "middle": 100, "tiny": 4}
QUARTER_PUSH_SPEC = "covert_push(share=0.25, strength=1.5)"


def draw_row(seed):
    """Return arrays with values of nearly equal size, so that no clamp changes their direction much."""
    generator = torch.Generator().manual_seed(seed)
    values = torch.randn(sum(SIZES.values()), generator=generator, dtype=torch.float64)
    return dict(zip(SIZES, (values.sign() + 0.1 * values).split(list(SIZES.values())), strict=True))


def run_attack(spec, own, received, **extras):
    return byzflow.parse(spec, f=len(own)).explain(own, own=own, received=received, **extras)


def test_only_the_small_arrays_are_reversed():
    own = draw_row(0)
    (malicious,) = run_attack("covert_push(arrays=small, share=1, strength=2)", [own], draw_row(1)).value
    torch.testing.assert_close(
        malicious, {"large": own["large"], "middle": -2 * own["middle"], "tiny": -2 * own["tiny"]}
    )


def test_signs_have_the_peak_of_each_array():
    own = draw_row(0)
    (malicious,) = run_attack("covert_push(share=1, signs=true, strength=5)", [own], draw_row(1)).value
    torch.testing.assert_close(malicious, {name: -5 * array.abs().max() * array.sign() for name, array in own.items()})


@pytest.mark.parametrize(("gradients", "sign"), [(False, 1), (True, -1)])
def test_the_other_coordinates_are_honest_at_first_and_then_follow_the_global_steps(gradients, sign):
    own, model, step = draw_row(0), draw_row(1), draw_row(2)
    is_top = own["large"].abs() >= own["large"].abs().topk(50).values[-1]
    first = run_attack(QUARTER_PUSH_SPEC, [own], model, gradients=gradients)
    assert torch.equal(first.value[0]["large"][~is_top], own["large"][~is_top])
    for name in model:  # as an optimizer does, so the state must hold a copy
        model[name] += step[name]
    (malicious,) = run_attack(QUARTER_PUSH_SPEC, [own], model, gradients=gradients, **first.state).value
    typical = own["large"].square().mean().sqrt()
    torch.testing.assert_close(malicious["large"][~is_top], sign * 0.3 * typical * step["large"].sign()[~is_top])
    torch.testing.assert_close(
        malicious["large"][is_top], -1.5 * own["large"].abs().max() * own["large"].sign()[is_top]
    )
    torch.testing.assert_close(malicious["tiny"], -1.5 * own["tiny"])


def test_the_push_follows_the_recent_updates_of_all_attackers():
    rows = [draw_row(seed) for seed in range(4)]
    spec = "covert_push(share=1, signs=true)"
    state = run_attack(spec, rows[:2], rows[0]).state
    first, second = (torch.cat([*a.values()]) + torch.cat([*b.values()]) for a, b in (rows[:2], rows[2:]))
    for malicious in run_attack(spec, rows[2:], rows[0], **state).value:
        assert torch.equal(
            torch.cat([*malicious.values()]).sign(), -(0.7 * first / first.norm() + second / second.norm()).sign()
        )


@pytest.mark.parametrize(("gradients", "sign"), [(False, 1), (True, -1)])
def test_a_target_turns_the_push_along_a_gradient_however_small(gradients, sign):
    own, descent = draw_row(0), draw_row(1)
    tiny = {name: 1e-200 * array.sign() for name, array in descent.items()}
    (malicious,) = run_attack("covert_push(share=1, target=2)", [own], own, descent=[tiny], gradients=gradients).value
    for name, array in own.items():
        torch.testing.assert_close(malicious[name], sign * 2 * array.square().mean().sqrt() * descent[name].sign())


@pytest.mark.parametrize("value", [0.0, torch.nan, torch.inf])
def test_one_degenerate_round_does_not_spoil_the_state(value):
    own, model = draw_row(0), draw_row(1)
    broken = {name: torch.full_like(array, value) for name, array in own.items()}
    state = run_attack("covert_push", [broken], broken).state
    (malicious,) = run_attack(QUARTER_PUSH_SPEC, [own], model, **state).value
    assert all(array.isfinite().all() for array in malicious.values())
    torch.testing.assert_close(malicious["tiny"], -1.5 * own["tiny"])


def test_a_single_array_is_not_spared():
    own = [torch.ones(5)]
    torch.testing.assert_close(run_attack("covert_push(arrays=small, share=1)", own, own[0]).value[0], -2 * own[0])


def test_a_missing_or_unused_argument_is_refused():
    own = [torch.ones(5)]
    with pytest.raises(ExtraError, match="needs descent="):
        run_attack("covert_push(target=1)", own, own[0])
    with pytest.raises(ExtraError, match="set target"):
        run_attack("covert_push", own, own[0], descent=own)
    with pytest.raises(ExtraError, match="received="):
        run_attack("covert_push", own, None)
