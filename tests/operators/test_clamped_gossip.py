"""`clamped_gossip` is plain gossip without attack, limits attackers, and stays within the largest honest norm."""

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import byzflow
from byzflow.aggregation.participation import aggregate_round
from byzflow.engine.passes.with_c import kernels
from byzflow.engine.passes.with_c.stacks import ModelStack
from byzflow.errors import ExtraError, SpecError
from tests.operators.adam_updates import concentrate_first_update, draw_adam_updates
from tests.operators.stacks import run_problems

RULE = byzflow.parse("clamped_gossip(f=1)")


def draw_models(n, d=300, seed=0):
    """Return a start, and n models that took unlike steps from it, which share a direction."""
    noise = torch.randn(n + 2, d, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
    return noise[0], noise[0] + 0.01 * (noise[2:] + 0.5 * noise[1])


def test_in_peace_it_is_plain_gossip_with_the_weight_of_missing_neighbours_at_the_own_model():
    start, models = draw_models(5)
    weights = torch.tensor([0.1, 0.1, 0.2, 0.25, 0.15], dtype=torch.float64)
    expected = byzflow.parse("gossip")(models, weights=weights)
    result = RULE.explain(models, weights=weights, round_start=start)
    torch.testing.assert_close(result.value, expected, atol=1e-3, rtol=0)
    assert result.weights.tolist() == pytest.approx([0.3, 0.1, 0.2, 0.25, 0.15])


def test_a_neighbour_that_steps_back_loses_weight_although_it_is_not_far():
    start, models = draw_models(5)
    updates = models - start
    back = -updates[:4].mean(0)
    models[4] = start + 1.9 * updates.norm(dim=1).max() * back / back.norm()
    weights = RULE.explain(models, round_start=start).weights
    assert weights[4] < 0.5 * weights[1:4].min()


@pytest.mark.parametrize("size", [1e3, 1e30, 1e300])
def test_a_far_model_has_no_effect(size):
    start, models = draw_models(5)
    honest_mean = models[:4].mean(0)
    models[4] = size
    assert (RULE(models, round_start=start) - honest_mean).norm() < 0.02 * (honest_mean - start).norm()


def test_an_honest_length_on_few_weights_is_cut():
    updates = concentrate_first_update(draw_adam_updates(5))
    start = torch.ones(updates.shape[1], dtype=torch.float64)
    result = byzflow.parse("clamped_gossip(f=1, reference_index=4)")(start + updates, round_start=start)
    assert (result - start)[:200].mean() < 0.3 * updates[:, :200].mean()


def test_the_own_model_keeps_its_weight_if_its_step_is_the_longest():
    start, models = draw_models(5)
    models[0] = start + 50 * (models[0] - start)
    assert RULE.explain(models, round_start=start).weights[0] >= 0.2 - 1e-9


@pytest.mark.medium
@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.integers(0, 1000), st.integers(1, 2), st.integers(0, 3), st.floats(0.5, 3), st.sampled_from([1, 3, 40]))
def test_the_result_is_no_longer_than_the_longest_honest_model(seed, f, more, length, d):
    start, models = draw_models(2 * f + 1 + more, d, seed)
    honest = models[:-f]
    models[-f:] = start + length * (honest - start).norm(dim=1).max() * start / start.norm()
    rule = byzflow.parse("clamped_gossip", f=f)
    for result in rule(models, round_start=start), run_problems(rule, models[None], round_start=start[None]).values[0]:
        assert result.norm() <= honest.norm(dim=1).max() * (1 + 1e-12)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("d", "ranks_values"), [(40, False), (20_011, True)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_a_stack_gives_the_results_of_single_calls_on_both_paths(d, ranks_values, dtype, monkeypatch):
    starts = torch.randn(3, d, generator=torch.Generator().manual_seed(0), dtype=dtype)
    updates = [concentrate_first_update(draw_adam_updates(6, d, seed, dtype), 20).flip(0) for seed in range(3)]
    models = starts[:, None] + 100 * torch.stack(updates)
    models[1, 5] = 1.01 * starts[1]
    weights = torch.linspace(0.1, 0.2, 18, dtype=torch.float64).view(3, 6).clamp(max=1 / 6)
    with monkeypatch.context() as patch:
        if kernels.load_library() is not None:
            patch.setattr(type(RULE), "run", None)  # no problem may run alone
        if not ranks_values:
            patch.delattr(ModelStack, "sum_clamped")
        stack = run_problems(RULE, models, weights=weights, round_start=starts)
    assert not stack.errors
    monkeypatch.setattr(kernels, "load_library", lambda: None)
    for k in range(3):
        single = RULE.explain(models[k], weights=weights[k], round_start=starts[k])
        torch.testing.assert_close(stack.values[k], single.value)
        if stack.weights is not None:
            torch.testing.assert_close(stack.weights[k], single.weights, atol=1e-5, rtol=0)


@pytest.mark.parametrize("wrong", [torch.zeros(3), torch.full((300,), torch.nan)])
def test_a_wrong_start_is_an_error_of_its_own_problem(wrong):
    start, models = draw_models(5)
    result = run_problems(RULE, models.expand(2, -1, -1), round_start=[start, wrong.double()])
    assert list(result.errors) == [1]
    assert "round_start" in str(result.errors[1])
    torch.testing.assert_close(result.values[0], RULE(models, round_start=start))


def test_a_lone_neighbour_may_be_the_attacker():
    start, models = draw_models(2)
    models[1] *= -5
    result = aggregate_round(RULE, models, missing=3, neutral="own", extras={"round_start": start})
    assert (result.value - models[0]).norm() < 0.01 * (models[0] - start).norm()


def test_equal_models_stay_and_inputs_are_not_changed():
    models = torch.ones(3, 7)
    assert torch.equal(RULE(models), torch.ones(7))
    assert torch.equal(RULE(models, round_start=models[1]), torch.ones(7))
    assert torch.equal(models, torch.ones(3, 7))


def test_mistakes_are_refused():
    _, models = draw_models(3)
    with pytest.raises(ExtraError, match="must be >= 0"):
        RULE(models, weights=[0.9, 0.2, -0.1])
    with pytest.raises(SpecError, match="own"):
        byzflow.Federation([byzflow.AttackNode("ipm")] * 3, "star", "clamped_gossip", f=1)
    models[0, 0] = torch.nan
    with pytest.raises(SpecError, match="own model holds NaN"):
        RULE(models)
