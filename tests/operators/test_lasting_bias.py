"""`monitored_mean(detect_bias=true)` excludes a sender that keeps deviating in one direction, and no healthy one."""

import pytest
import torch

import byzflow
from byzflow.aggregation.bias_test import PAIR_SCALARS, BiasTest
from byzflow.aggregation.participation import aggregate_round
from byzflow.aggregation.sender_history import COLUMNS, HISTORY, stack_entries
from byzflow.rows import Rows

RULE = "monitored_mean(detect_bias=true, discount_repeats=true)"
UNDISCOUNTED_RULE = "monitored_mean(detect_bias=true)"
D = 600

pytestmark = pytest.mark.medium


def draw_gradients(steps, n=4, bias=0.0):
    """Sender 0 has the bias, in units of the noise."""
    rows = torch.randn(D) + torch.randn(steps, n, D)
    rows[:, 0] += bias * torch.randn(D)
    return rows


def aggregate_steps(steps, spec=RULE, f=1, state=None):
    """Return the weights, (steps, n), and the last state."""
    operator, weights = byzflow.parse(spec, f=f), []
    for rows in steps:
        result = aggregate_round(operator, rows, extras=state)
        state = result.state
        weights.append(result.weights)
    return torch.stack(weights), state


@pytest.mark.parametrize(("n", "scale"), [(3, 1), (4, 1e-20), (16, 1e20)])
def test_a_biased_sender_is_excluded_at_any_scale(n, scale):
    weights, _ = aggregate_steps(scale * draw_gradients(70, n, bias=0.4))
    assert not weights[55:, 0].any()
    assert weights[:, 1:].all()


@pytest.mark.parametrize("spec", ["monitored_mean", "monitored_mean(exchangeable=false, detect_bias=true)"])
def test_without_the_test_the_state_is_as_before_and_its_exclusion_ends(spec):
    steps = draw_gradients(50, bias=0.4)
    weights, state = aggregate_steps(steps)
    assert weights[-1, 0] == 0
    weights, state = aggregate_steps(steps, spec, state=state)
    assert weights.all()
    assert stack_entries(state[HISTORY]).shape == (4, COLUMNS)


def test_healthy_senders_with_long_tails_keep_the_bits_of_the_old_rule():
    steps = draw_gradients(150) * torch.randn(150, 4, 1).exp()
    steps[100, 2] *= 100
    weights, _ = aggregate_steps(steps)
    assert weights.all()
    assert (weights != 0.25).any()
    assert torch.equal(weights, aggregate_steps(steps, "monitored_mean")[0])


def test_a_slight_bias_does_not_shield_a_fault():
    steps = draw_gradients(120, 5, bias=0.4)
    steps[60:, 4] *= -1
    weights, _ = aggregate_steps(steps)
    assert (weights[59] == 0).tolist() == [True, False, False, False, False]
    assert (weights[90:] == 0).tolist() == [[False, False, False, False, True]] * 30


def test_accidents_do_not_blind_the_test():
    steps = draw_gradients(100, bias=0.4)
    steps[:10] = 0
    steps[12, 1] = 3e38 * steps[12, 1].sign()
    steps[14, 2, 7], steps[16, 0, 7] = torch.inf, torch.nan
    steps[18::20, 0] *= 1e3
    weights, state = aggregate_steps(steps)
    assert not weights[80:, 0].any()
    assert weights[20:, 1:].all()
    assert all(entry.isfinite().all() for entry in state[HISTORY])


def test_a_missing_sender_does_not_hide_a_bias():
    steps = draw_gradients(70, 5, bias=0.4)
    steps[::2, 2] = torch.nan
    assert not aggregate_steps(steps)[0][55:, 0].any()


@pytest.mark.parametrize("steps_per_sample", [40, 200])
def test_senders_whose_samples_last_many_steps_all_stay(steps_per_sample):
    offsets = torch.tensor([[0.6], [0.4], [0.4], [0.3]]) * torch.randn(200 // steps_per_sample, 4, D)
    assert aggregate_steps(draw_gradients(200) + offsets.repeat_interleave(steps_per_sample, 0))[0].all()


def test_equal_senders_with_rounding_errors_all_stay():
    steps = torch.randn(60, 1, D).repeat(1, 4, 1)
    steps[:, 0] += 1e-6
    assert aggregate_steps(steps)[0].all()


def test_other_parameters_get_new_sums_and_keep_the_exclusion():
    _, state = aggregate_steps(draw_gradients(50, bias=0.4))
    weights, _ = aggregate_steps(draw_gradients(150)[..., :100], state=state)
    assert not weights[:90, 0].any()
    assert weights[:, 1:].all()
    assert weights[-1].all()


def draw_repeated_batches(steps, repeats):
    """Each batch has its own norm, as with long tails."""
    batches = steps // repeats
    return (draw_gradients(batches) * torch.randn(batches, 4, 1).exp()).repeat_interleave(repeats, 0)


@pytest.mark.parametrize("repeats", [5, 30])
def test_repeated_batches_are_no_new_evidence(repeats):
    steps = draw_repeated_batches(240, repeats)
    assert not aggregate_steps(steps, "monitored_mean")[0].all()
    assert not aggregate_steps(steps, UNDISCOUNTED_RULE)[0].all()
    assert aggregate_steps(steps)[0].all()


def test_a_subclass_of_the_test_may_take_only_the_entries():
    class OwnTest(BiasTest):
        def __init__(self, entries):
            super().__init__(entries)

    assert len(OwnTest.from_entries([None] * 4).list_entries()) == 4


def test_a_gross_fault_is_excluded_among_repeated_batches():
    steps = draw_repeated_batches(150, 5)
    steps[50:, 0] *= -100
    weights, _ = aggregate_steps(steps)
    assert not weights[120:, 0].any()
    assert weights[:, 1:].all()


@pytest.mark.parametrize("attacker", range(3))
def test_an_attacker_that_chooses_the_steps_cannot_delay_its_exclusion(attacker):
    """It sends NaN unless the honest senders move further apart, so that their sums get only such steps."""
    first, second = (sender for sender in range(3) if sender != attacker)
    steps = 1 + torch.randn(220, 3, 20)
    steps[200:, attacker] *= -10
    drift, state = torch.zeros(20), None
    for rows in steps[:200]:
        if drift @ (rows[first] - rows[second]) < 0.5 * drift.norm():
            rows[attacker] = torch.nan
        else:
            drift += rows[first] - rows[second]
        _, state = aggregate_steps([rows], state=state)
    assert aggregate_steps(steps[200:], state=state)[0][-1, attacker] == 0


def test_a_state_without_the_columns_of_the_pairs_continues():
    steps = draw_gradients(70, bias=0.4)
    _, state = aggregate_steps(steps[:15])
    _, old_state = aggregate_steps(steps[:15], UNDISCOUNTED_RULE)
    assert len(old_state[HISTORY][0]) == len(state[HISTORY][0]) - PAIR_SCALARS
    assert torch.equal(aggregate_steps(steps[15:], state=old_state)[0], aggregate_steps(steps[15:], state=state)[0])


def test_the_state_has_about_4_kb_for_each_of_any_number_of_senders():
    few, many = (aggregate_steps(torch.randn(1, n, 20_000))[1][HISTORY] for n in (4, 64))
    assert few[0].nbytes == many[0].nbytes < 4400


def test_it_runs_behind_other_stages_on_shards_and_in_a_plain_call():
    steps = draw_gradients(60, bias=0.4)
    assert not aggregate_steps(steps, f"arc | {RULE}")[0][-1, 0]
    assert not aggregate_steps([Rows.of(rows).shard(lambda sums: sums) for rows in steps])[0][-1, 0]
    operator, state = byzflow.parse(RULE, f=1), {}
    for rows in steps:
        result = operator.explain(rows, **state)
        assert torch.equal(operator(rows, **state), result.value)
        state = result.state
