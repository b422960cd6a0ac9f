"""Step 9 of "auto" restores a clipped share, but only under its two conditions, and within its bound."""

import numpy as np
import pytest

import byzflow
from byzflow.registry.auto import ADVISED

N, F = 7, 3
USUAL = np.repeat([1e-3, 0.0], 20)
NEW = np.repeat([0.0, 1e-2], 20)
UNRESTORED = ADVISED["minority"].replace(", restore=true", "")


def make_updates(new=NEW, seed=0):
    updates = USUAL + np.random.default_rng(seed).normal(0, 1e-4, (N, 40))
    updates[-1] = new
    return dict(enumerate(updates))


def make_loss(slope=5.0):
    return lambda step: 1 - slope * step[20:].mean() - 1e-3 * step[:20].mean()


def find_restored_rounds(server, factors):
    """Return the rounds, from 1, in which the last sender has its whole share of a mean."""
    shares = [
        server.aggregate(make_updates(factor * NEW, k), start=0).weights[N - 1] for k, factor in enumerate(factors)
    ]
    return [
        number for number, share in enumerate(shares, 1) if share == pytest.approx(1 / N) and factors[number - 1] >= 1
    ]


@pytest.mark.parametrize(
    ("factors", "restored"),
    [([1, 1, 1, 1], [3, 4]), ([1, 1, -1, 1, 1, 1], [6]), ([1, 1, 1, 0.1, 1, 1, 1], [3, 7])],
    ids=["steady", "a failed trial", "a short update"],
)
def test_a_share_needs_three_passed_trials_in_a_row(factors, restored):
    assert find_restored_rounds(byzflow.RobustServer(server_loss=make_loss()), factors) == restored


@pytest.mark.parametrize(("gain", "restored"), [(0.009, [3]), (0.011, [])])
def test_no_share_is_restored_while_the_usual_step_gains_a_percent(gain, restored):
    def compute_loss(step):
        return 1 - gain * (step[:20].mean() > 1e-4) - 0.5 * (step[20:].mean() > 1e-3) - 1e-6 * step.sum()

    assert find_restored_rounds(byzflow.RobustServer(server_loss=compute_loss), [1] * 3) == restored


@pytest.mark.parametrize(("gain", "restored"), [(0.0075, [3]), (0.0065, [])])
def test_a_trial_must_gain_more_than_the_whole_step(gain, restored):
    def compute_loss(step):
        return 1 - 0.005 * (step[:20].mean() > 1e-4) - gain * (step[20:].mean() > 1e-3) - 1e-6 * step.sum()

    assert find_restored_rounds(byzflow.RobustServer(server_loss=compute_loss), [1] * 3) == restored


@pytest.mark.parametrize(
    "options",
    [{"f": F}, {"aggregator": UNRESTORED}],
    ids=["given f", "named rule"],
)
def test_a_given_f_and_a_named_rule_restore_nothing(options):
    assert not find_restored_rounds(byzflow.RobustServer(server_loss=make_loss(), **options), [1] * 4)


@pytest.mark.parametrize("loss", [np.nan, np.inf])
def test_a_trial_without_a_finite_loss_fails(loss):
    server = byzflow.RobustServer(server_loss=lambda step: loss if step[20:].mean() > 1e-3 else make_loss()(step))
    assert not find_restored_rounds(server, [1] * 4)


def test_the_trials_count_across_a_resume():
    first, resumed = (byzflow.RobustServer(server_loss=make_loss()) for _ in range(2))
    assert not find_restored_rounds(first, [1, 1])
    resumed.load_state_dict(first.state_dict())
    assert find_restored_rounds(resumed, [1]) == [1]


@pytest.mark.parametrize("claim", [1.0, 1e6, 1e308])
def test_neither_a_norm_nor_a_false_count_raises_the_bound(claim):
    rule = byzflow.parse("vetted_mean(stretch=true, restore=true)", f=F)
    updates = np.vstack([np.outer([1, 1, 1, 0.9, 0.8, 0.7], USUAL), 1e9 * NEW])
    state = {}
    for _ in range(3):
        result = rule.explain(updates, server_loss=make_loss(slope=2.0), reported_examples=[1] * 6 + [claim], **state)
        state = result.state
    assert np.linalg.norm(result.value[20:]) == pytest.approx(54 * np.linalg.norm(USUAL) / (N - F))


def test_a_restored_update_cannot_change_a_frozen_array():
    server = byzflow.RobustServer(server_loss=lambda step: make_loss()(step["trained"]) - step["frozen"].sum())
    for seed in range(3):
        updates = make_updates(seed=seed)
        arrays = {k: {"trained": update, "frozen": np.full(3, 0.01 * (k == N - 1))} for k, update in updates.items()}
        value = server.aggregate(arrays, start=0).value
    assert value["trained"][20:].mean() == pytest.approx(0.01 / N, rel=0.02)
    assert not value["frozen"].any()
