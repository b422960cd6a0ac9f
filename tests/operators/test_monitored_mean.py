"""`monitored_mean` is the mean of exchangeable senders, excludes those that keep standing out, and bounds each step."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import byzflow
from byzflow.aggregation.participation import aggregate_round
from byzflow.aggregation.sender_history import HISTORY, SenderHistory, stack_entries
from byzflow.errors import ExtraError
from byzflow_aggregators.auto.monitored_mean import MonitoredMean


def draw_gradients_per_step(steps, n=4, d=400):
    return 0.7 + torch.randn(steps, n, d, generator=torch.Generator().manual_seed(0))


def aggregate_steps(steps, f=1, exchangeable=True):
    results, state, operator = [], {}, MonitoredMean(f=f, exchangeable=exchangeable)
    for rows in steps:
        results.append(aggregate_round(operator, rows, extras=state))
        state = results[-1].state
    return results


def read_history(result):
    return SenderHistory(stack_entries(result.state[HISTORY]))


def compute_exclusion_masks(results):
    return np.array([read_history(result).excluded_steps > 0 for result in results])


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("n", "f"), [(3, 1), (4, 1), (16, 3), (1, 0)])
def test_healthy_senders_get_the_exact_mean(n, f):
    assert all(result.weights.tolist() == [1 / n] * n for result in aggregate_steps(draw_gradients_per_step(100, n), f))


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("n", [2, 4])
@pytest.mark.parametrize("factor", [-1, -4, 1e30])
def test_senders_that_are_not_exchangeable_are_only_clipped(n, factor):
    steps = draw_gradients_per_step(40, n)
    steps[:, 0] *= factor
    results = aggregate_steps(steps, exchangeable=False)
    assert not compute_exclusion_masks(results).any()
    assert max(result.value.norm() for result in results) <= 3 * steps[:, 1:].norm(dim=2).max()


def test_an_exclusion_ends_when_the_senders_are_no_longer_exchangeable():
    steps = draw_gradients_per_step(30)
    steps[:, 0] *= -1
    last = aggregate_steps(steps)[-1]
    assert last.weights[0] == 0
    assert aggregate_round(MonitoredMean(f=1, exchangeable=False), steps[0], extras=last.state).weights[0] > 0


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("usual", [1.0, 0.0])
def test_a_rare_sample_counts_fully_once_more_than_f_senders_had_one(usual):
    steps = usual * draw_gradients_per_step(200)
    for event, step in enumerate(range(10, 200, 20)):
        steps[step, event % 4] = -300.0
    weights = [float(result.weights.min()) for result in aggregate_steps(steps)[10::20]]
    assert weights[0] < 0.001
    assert weights[1:] == [0.25] * 9


@pytest.mark.medium
def test_heavy_tails_exclude_nobody():
    scales = (3 * torch.randn(500, 4, 1, generator=torch.Generator().manual_seed(1))).exp()
    assert not compute_exclusion_masks(aggregate_steps(draw_gradients_per_step(500, d=3) * scales)).any()


def test_garbage_that_moves_over_the_senders_never_becomes_usual():
    steps = draw_gradients_per_step(60)
    for step in range(60):
        steps[step, step % 4] *= 1e6
    assert max(result.value.norm() for result in aggregate_steps(steps)) < 30


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("n", "f"), [(3, 1), (7, 2)])
@pytest.mark.parametrize(("factor", "symptom"), [(10.0, "larger norm"), (-1.0, "against"), (0.0, "unrelated")])
def test_faulty_senders_are_excluded_and_return(n, f, factor, symptom):
    steps = draw_gradients_per_step(150, n)
    steps[10:40, :f] *= factor
    results = aggregate_steps(steps, f)
    assert torch.allclose(results[35].value, steps[35, f:].mean(0), atol=1e-5)
    assert symptom in read_history(results[35]).describe_evidence(0)
    assert not compute_exclusion_masks(results)[:, f:].any()
    assert results[-1].weights.tolist() == [1 / n] * n


def test_colluders_cannot_hide_each_other():
    steps = draw_gradients_per_step(30, 7)
    steps[:, :3] = -steps[:, :1]
    assert compute_exclusion_masks(aggregate_steps(steps, 3))[-1].tolist() == [True] * 3 + [False] * 4


def test_a_second_exclusion_lasts_twice_as_long():
    steps = draw_gradients_per_step(160)
    steps[:20, 0] *= -1
    steps[140:, 0] *= -1
    results = aggregate_steps(steps)
    assert [read_history(results[step]).excluded_steps[0] for step in (19, 139, 159)] == [100, 0, 200]


def test_a_present_fault_replaces_a_past_one_and_gains_nothing_from_its_norms():
    steps = draw_gradients_per_step(70)
    steps[:30, 0] *= -500
    steps[40:, 1] *= -500
    results = aggregate_steps(steps)
    assert compute_exclusion_masks(results)[[39, 69]].tolist() == [[1, 0, 0, 0], [0, 1, 0, 0]]
    assert max(result.value.norm() for result in results) < 30


def test_pulses_below_the_peak_limit_use_up_a_budget():
    steps = draw_gradients_per_step(200)
    steps[::25, 0] *= 2.9
    results = aggregate_steps(steps)
    assert not compute_exclusion_masks(results).any()
    assert results[0].weights[0] > 0.24
    assert results[175].weights[0] < 0.11


def test_large_early_norms_give_no_room_to_a_late_strike():
    steps = draw_gradients_per_step(100)
    steps[:5] *= 100
    steps[-1, 0] *= -100
    assert aggregate_steps(steps)[-1].value.norm() < 30


def test_a_step_with_nan_does_not_clear_an_exclusion():
    steps = draw_gradients_per_step(32, 3)
    steps[:, 0] *= -1
    steps[30, 0] = torch.nan
    assert [result.weights.tolist() for result in aggregate_steps(steps)[29:]] == [[0, 0.5, 0.5]] * 3


def test_a_scale_that_changes_on_all_senders_changes_no_weight():
    steps = draw_gradients_per_step(40)
    steps[:, 0] *= -1
    scales = 65536.0 ** (torch.arange(40) // 7 % 2)
    plain, scaled = aggregate_steps(steps), aggregate_steps(steps * scales[:, None, None])
    assert [result.weights.tolist() for result in plain] == [result.weights.tolist() for result in scaled]


@pytest.mark.medium
@settings(max_examples=20, derandomize=True, deadline=None)
@given(f=st.integers(1, 3), spare=st.integers(0, 2), factors=st.lists(st.floats(width=32), min_size=1, max_size=4))
def test_the_bound_holds_while_honest_senders_are_excluded(f, spare, factors):
    n = 2 * f + 1 + spare
    steps = draw_gradients_per_step(50, n, 50).double()
    steps[:35, -f:] *= -4  # honest senders with data of their own
    for step in range(35, 50):
        steps[step, :f] *= factors[step % len(factors)]
    results, peak = aggregate_steps(steps, f), 0.0
    assert compute_exclusion_masks(results)[34, -f:].all()
    assert compute_exclusion_masks(results).sum(1).max() == f
    for rows, result in zip(steps, results, strict=True):
        peak = max(0.999 * peak, float(rows[f:].norm(dim=1).max()))
        assert result.value.norm() <= 3 * peak
        assert (result.weights[:f] @ rows[:f].nan_to_num(0, 0, 0)).norm() <= 3.0001 * peak * f / (n - f)


def test_a_plugin_can_delegate_to_the_methods_of_mixing():
    inner = byzflow.parse("monitored_mean", f=1)

    class DelegatingPlugin(byzflow.Mixing):
        name = "delegating"

        def weights(self, gram, *, sender_history=None):
            return inner.weights(gram, sender_history=sender_history)

        def remember(self, step):
            return inner.remember(step)

    steps = draw_gradients_per_step(20)
    steps[:, 0] *= -4
    state = {}
    for rows, expected in zip(steps, aggregate_steps(steps), strict=True):
        result = DelegatingPlugin().explain(rows, **state)
        state = result.state
        torch.testing.assert_close(result.value, expected.value)


@pytest.mark.parametrize("exchangeable", [False, True])
def test_a_server_suspects_a_reversed_sender_with_or_without_its_exclusion(exchangeable):
    server = byzflow.RobustServer(MonitoredMean(f=1, exchangeable=exchangeable))
    for rows in draw_gradients_per_step(20, n=7):
        rows[0] *= -2
        outcome = server.aggregate(dict(enumerate(rows)), start=0)
    assert (0 in outcome.excluded) == exchangeable
    assert byzflow.make_verdict(server).suspects == ["node 0"]


def test_the_state_of_a_call_is_not_modified():
    steps = draw_gradients_per_step(2)
    state = aggregate_steps(steps[:1])[0].state
    before = stack_entries(state[HISTORY])
    MonitoredMean(f=1).explain(steps[1], **state)
    assert (stack_entries(state[HISTORY]) == before).all()


@pytest.mark.parametrize("extras", [{HISTORY: [None] * 3}, {HISTORY: [1.0] * 4}, {"neutral_votes": 4}])
def test_invalid_extras_are_refused(extras):
    with pytest.raises(ExtraError, match=next(iter(extras))):
        MonitoredMean(f=1)(draw_gradients_per_step(1)[0], **extras)


def test_the_norms_of_an_excluded_sender_give_no_room_to_another():
    steps = draw_gradients_per_step(60)
    steps[:5] *= 0.1
    steps[4, 1:3] *= 9  # so the peak allows a large ratio, but no large norm
    steps[20:50, 0] *= 50
    steps[-1, 3] *= 8
    results = aggregate_steps(steps)
    assert compute_exclusion_masks(results)[-1].tolist() == [True, False, False, False]
    assert results[-1].weights[3] * 8 < 3.3 / 3  # at most 3 times the usual norm, among 3 senders
