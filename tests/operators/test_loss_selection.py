"""loss_selection: the majority of the updates with the lowest loss at the server."""

import math
import random
import weakref

import numpy as np
import pytest
import torch

import byzflow
from byzflow.errors import ByzflowError, ExtraError, RowsError, SpecError
from byzflow.rows import Rows, Shifted
from byzflow.testing import check_operator
from byzflow_aggregators import loss_selection
from tests.operators.example_plugins import SelectorWithOwnServerLoss

RULE = byzflow.parse("loss_selection")
PROGRESS_RULE = byzflow.parse("loss_selection(progress=true)")


def make_updates(n, seed=0):
    """Return updates around 1 of very different lengths. A third of them point the other way."""
    generator = torch.Generator().manual_seed(seed)
    updates = 1 + torch.randn(n, 6, generator=generator, dtype=torch.float64)
    updates[: n // 3] *= -1
    return updates * torch.randn(n, 1, generator=generator, dtype=torch.float64).exp()


def compute_distance_to_ones(update):
    return (update - 1).square().sum()


def apply_progress_correction(mean, clipped):
    """Return a mean of up to 10 updates after the correction of `progress=true`, by the definition."""
    results = [byzflow.aggregate("arc | caf", clipped, f=f) for f in range((len(clipped) + 1) // 2)]
    result = max(results, key=lambda result: (clipped @ result).median() / result.norm())
    direction = result / result.norm()
    length = max(result.norm(), (clipped @ direction).median())
    return mean + max(0, 0.75 * length - mean @ direction) * direction


def compute_reference_weights(updates, loss, correct=lambda mean, clipped: mean):
    """Return the weights of the selected mean by the definition, with each mean computed from scratch."""
    n, norms = len(updates), updates.norm(dim=1)
    factors = (3 * norms.median() / norms).clamp(max=1)
    clipped = updates * factors[:, None]
    without = sorted(range(n), key=lambda i: -loss(clipped[torch.arange(n) != i].mean(0)))
    alone = sorted(range(n), key=lambda i: loss(clipped[i]))
    sets = [order[:k] for k in range(n, n // 2, -1) for order in (without, alone)]
    best = min(sets, key=lambda rows: loss(correct(clipped[rows].mean(0), clipped)))
    return factors * torch.tensor([row in best for row in range(n)]) / len(best)


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("n", [1, 2, 3, 4, 7, 10, 21])
def test_it_follows_the_definition(n):
    for seed in range(4):
        updates = make_updates(n, seed)
        result = RULE.explain(updates, server_loss=compute_distance_to_ones)
        torch.testing.assert_close(result.weights, compute_reference_weights(updates, compute_distance_to_ones))
        torch.testing.assert_close(result.value, result.weights @ updates)
        assert 2 * int((result.weights > 0).sum()) > n


@pytest.mark.sweep(quick=2, ci=4)
@pytest.mark.parametrize(
    "loss", [pytest.param(compute_distance_to_ones, id="distance_to_ones"), torch.linalg.vector_norm]
)
@pytest.mark.parametrize("n", [1, 2, 3, 4, 7, 10])
def test_progress_follows_the_definition(n, loss):
    for seed in range(4):
        updates = make_updates(n, seed)
        clipped = updates * (3 * updates.norm(dim=1).median() / updates.norm(dim=1)).clamp(max=1)[:, None]
        mean = compute_reference_weights(updates, loss, apply_progress_correction) @ updates
        result = PROGRESS_RULE.explain(updates, server_loss=loss)
        torch.testing.assert_close(result.value, apply_progress_correction(mean, clipped))
        torch.testing.assert_close(result.value, result.weights @ updates)


@pytest.mark.parametrize(("attack", "f"), [("ipm(tau=7)", 1), ("zero_sum", 2), ("ipm", 3), ("sign_flip", 3)])
def test_attackers_cannot_stop_the_training_where_each_step_raises_the_loss(attack, f):
    honest = 1 + 3 * torch.randn(10 - f, 200, generator=torch.Generator().manual_seed(0))
    updates, mean = torch.cat([honest, byzflow.attack(attack, honest, f)]), honest.mean(0)
    without, with_progress = (
        rule(updates, server_loss=lambda update: (update @ mean).abs()) @ mean / (mean @ mean)
        for rule in (RULE, PROGRESS_RULE)
    )
    assert without < 0.15
    assert with_progress > 0.4


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("extreme", [math.nan, math.inf, 3e38])
def test_progress_withstands_an_extreme_update(extreme, dtype):
    updates = torch.tensor([[1.0, 2.0]] * 4 + [[extreme, -extreme]], dtype=dtype)
    result = PROGRESS_RULE(updates, nonfinite="keep", server_loss=torch.linalg.vector_norm)
    assert 0.7 < float(result @ updates[0]) / 5 < 1.1


@pytest.mark.parametrize("updates", [torch.zeros(5, 2), torch.tensor([[0.1, 0.7], [-0.1, -0.7]])])
def test_progress_adds_nothing_if_no_direction_is_known(updates):
    result = PROGRESS_RULE.explain(updates, server_loss=compute_distance_to_ones)
    assert result.weights.tolist() == [1 / len(updates)] * len(updates)


def test_only_the_form_without_progress_warns_and_only_once(caplog):
    loss_selection._warn_of_plateaus.cache_clear()
    PROGRESS_RULE(make_updates(3), server_loss=compute_distance_to_ones)
    assert not caplog.messages
    for _ in range(2):
        RULE(make_updates(3), server_loss=compute_distance_to_ones)
    (message,) = caplog.messages
    assert str(PROGRESS_RULE) in message
    assert str(RULE) == "loss_selection"


@pytest.mark.slow
@pytest.mark.parametrize("rule", [RULE, PROGRESS_RULE], ids=str)
def test_it_works_behind_a_pre_aggregator_and_on_differences(rule):
    updates, model = make_updates(9), torch.arange(6.0).double()
    chained = byzflow.parse(f"nnm | {rule}", f=2).explain(updates, server_loss=compute_distance_to_ones)
    mixed = byzflow.aggregate("nnm", updates, f=2)
    torch.testing.assert_close(chained.value, rule(mixed, server_loss=compute_distance_to_ones))
    torch.testing.assert_close(chained.value, chained.weights @ updates)
    shifted = rule(Shifted(updates + model, model), server_loss=compute_distance_to_ones)
    torch.testing.assert_close(shifted, rule(updates, server_loss=compute_distance_to_ones))
    check_operator(f"arc | {rule}", f=1)


@pytest.mark.parametrize("worst", [math.nan, math.inf, -math.inf])
def test_a_loss_that_is_not_finite_ranks_worst(worst):
    updates = torch.ones(7, 2)
    updates[:, 1] = torch.tensor([1.0, 0, 0, 1, 0, 0, 0])
    weights = RULE.explain(updates, server_loss=lambda update: worst if update[1] > 1e-6 else 1.0).weights
    assert weights.tolist() == [0, 0.2, 0.2, 0, 0.2, 0.2, 0.2]
    with pytest.raises(RowsError, match="server_loss is NaN or Inf"):
        RULE(updates, server_loss=lambda update: worst)


def test_ties_keep_more_updates_and_then_the_first_ones():
    assert RULE.explain(torch.eye(5), server_loss=lambda update: 1).weights.tolist() == [0.2] * 5
    weights = RULE.explain(torch.eye(5), server_loss=lambda update: int((update > 1e-6).sum())).weights
    assert weights.tolist() == [1 / 3] * 3 + [0, 0]


def test_a_long_update_is_clipped_even_if_the_loss_favours_it():
    updates = torch.tensor([[1.0], [1.0], [1.0], [1.0], [3e38]])
    assert float(RULE(updates, server_loss=lambda update: -update)) == pytest.approx(5 / 3)
    updates[4] = math.nan
    assert float(RULE(updates, nonfinite="keep", server_loss=lambda update: -update)) == pytest.approx(1)


@pytest.mark.parametrize("rule", [RULE, PROGRESS_RULE], ids=str)
def test_it_evaluates_3n_candidates_one_at_a_time(rule):
    candidates = []

    def compute_loss_and_track_candidate(update):
        assert all(candidate() is None for candidate in candidates)
        candidates.append(weakref.ref(update))
        return float(compute_distance_to_ones(update))

    rule(make_updates(30), server_loss=compute_loss_and_track_candidate)
    assert 60 < len(candidates) <= 90


def test_the_function_changes_neither_the_result_nor_the_random_state():
    def draw_from_global_generators():
        return float(torch.rand(())), np.random.rand(), random.random()

    def compute_loss_with_side_effects(update):
        draws.add(draw_from_global_generators())
        value = compute_distance_to_ones(update)
        update.zero_()
        return value

    draws, updates = set(), make_updates(7)
    assert torch.equal(
        RULE(updates, server_loss=compute_loss_with_side_effects),
        RULE(make_updates(7), server_loss=compute_distance_to_ones),
    )
    assert draws == {draw_from_global_generators()}


@pytest.mark.parametrize("rule", [RULE, PROGRESS_RULE], ids=str)
def test_the_function_gets_whole_state_dicts(rule):
    torch.manual_seed(0)
    models = [torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2)).eval() for _ in range(5)]

    def compute_model_loss(state):
        models[0].load_state_dict(state)
        return models[0](torch.ones(1, 2)).square().sum()

    states = [{name: array.clone() for name, array in model.state_dict().items()} for model in models]
    result = byzflow.aggregate(rule, states, server_loss=compute_model_loss)
    assert compute_model_loss(result) <= compute_model_loss(byzflow.aggregate("mean", states))


@pytest.mark.parametrize(
    ("aggregator", "server_loss", "message"),
    [
        ("loss_selection", None, "pass server_loss="),
        ("loss_selection", 0.5, "got float"),
        ("loss_selection", lambda update: update, r"one number.*shape \(6,\)"),
        ("loss_selection", lambda update: (0.5, 0.9), "one number.*tuple"),
        ("median", compute_distance_to_ones, "does not accept 'server_loss'"),
    ],
)
def test_a_missing_invalid_or_ignored_function_is_an_error(aggregator, server_loss, message):
    with pytest.raises(ExtraError, match=message):
        byzflow.aggregate(aggregator, make_updates(5), server_loss=server_loss)


def test_it_cannot_run_on_parts_of_a_model():
    with pytest.raises(SpecError, match="loss_selection"):
        byzflow.parse("gas(rule=loss_selection)", f=1)
    with pytest.raises(ByzflowError, match="needs whole rows"):
        RULE(Rows.of(make_updates(5)).shard(lambda sums: sums), server_loss=compute_distance_to_ones)


def test_a_plugins_own_extra_of_this_name_keeps_its_meaning():
    states = [{"weight": update} for update in make_updates(5)]
    assert torch.equal(
        byzflow.aggregate(SelectorWithOwnServerLoss(), states, server_loss=lambda: 3)["weight"], states[3]["weight"]
    )
