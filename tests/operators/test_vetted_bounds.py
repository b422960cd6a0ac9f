"""When `vetted_mean` validates, how many updates it measures, and which rounds leave no trace in its state."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch

from byzflow.errors import ExtraError
from byzflow.passes import ArrayPasses
from byzflow.rows import Rows
from byzflow_aggregators.auto import vetted_mean
from byzflow_aggregators.auto.screened_mean import ScreenedMean
from byzflow_aggregators.auto.steps import evidence
from byzflow_aggregators.auto.steps.effects import LossSizes
from byzflow_aggregators.auto.steps.group import find_useless_group
from byzflow_aggregators.auto.steps.notation import list_array_keys
from byzflow_aggregators.auto.steps.stretch import clip_by_stored_limits
from byzflow_aggregators.auto.steps.updates import Updates
from byzflow_aggregators.auto.steps.validation import Effects
from byzflow_aggregators.auto.vetted_mean import VettedMean

USUAL = 3 * np.eye(1, 40) + 4 * np.eye(30, 40, 1)  # each has the norm 5
ROWS = USUAL[:7]
REVERSED = np.vstack([-ROWS[:1], ROWS[1:]])


def run_round(rule, rows, loss=lambda step: (30 - step[0]) ** 2, **extras):
    """Return the result, and the steps whose loss it has computed."""
    steps = []

    def record_step(step):
        steps.append(step.tobytes())
        return loss(step)

    return rule.explain(rows, server_loss=record_step, **extras), steps


def read_numbers(result, name):
    return [float(entry or 0) for entry in result.state[name]]


@pytest.mark.parametrize(
    ("option", "extras"), [("judge_samples", {"max_faulty": 3}), ("stretch", {"reported_examples": [1] * 7})]
)
def test_an_extra_needs_the_option_that_reads_it(option, extras):
    run_round(VettedMean(2, **{option: True}), ROWS, **extras)
    with pytest.raises(ExtraError, match=option):
        run_round(VettedMean(2), ROWS, **extras)


@pytest.mark.parametrize(
    ("f", "present", "trusted", "is_validated", "has_step"),
    [
        (2, 2, 0, False, False),
        (2, 3, 0, True, True),
        (2, 2, 1, True, True),
        (2, 7, 7, False, True),
        (0, 7, 0, False, True),
    ],
)
def test_a_round_is_validated_if_it_has_a_step_and_an_update_to_judge(f, present, trusted, is_validated, has_step):
    extras = {"trusted": np.arange(7) < trusted} if trusted else {}
    result, steps = run_round(VettedMean(f), ROWS * (np.arange(7) < present)[:, None], **extras)
    assert (bool(steps), result.value.any()) == (is_validated, has_step)
    assert ("sample_seed" in result.state) == has_step


@pytest.mark.parametrize(("stretch", "limit", "measured"), [(False, 99, 22), (True, 99, 21), (True, 4, 4)])
def test_at_most_22_updates_are_measured_and_no_step_twice(stretch, limit, measured):
    result, steps = run_round(VettedMean(2, stretch=stretch), USUAL, max_validated=limit)
    assert read_numbers(result, "skipped_rounds").count(0) == measured
    assert len(steps) == len(set(steps)) == measured + 3


@pytest.mark.parametrize("loss", [lambda step: 1.0, lambda step: 1e100 * (1 + step[0] ** 2)], ids=["flat", "diverged"])
def test_a_loss_that_tells_nothing_leaves_the_round_to_the_screening(loss):
    cleared = [torch.tensor([-0.3])] * 7
    result, _ = run_round(VettedMean(2, judge_samples=True), REVERSED, loss, harm_score=cleared, max_faulty=3)
    assert read_numbers(result, "harm_score") == read_numbers(result, "own_effect") == [0] * 7
    assert np.allclose(result.weights, ScreenedMean(2).explain(REVERSED).weights)


def test_trust_clears_the_harm_of_a_sender():
    first, _ = run_round(VettedMean(2), REVERSED)
    assert first.weights[0] == 0
    result, _ = run_round(VettedMean(2), REVERSED, trusted=np.arange(7) == 0, **first.state)
    assert read_numbers(result, "harm_score")[0] == read_numbers(result, "recent_rise")[0] == 0


@pytest.mark.parametrize(("max_faulty", "is_outvoted"), [(1, False), (2, True)])
def test_a_sample_with_a_harmful_majority_takes_the_useful_update_and_is_forgotten(max_faulty, is_outvoted):
    rule = VettedMean(1, judge_samples=True, stretch=True, damp_drift=True)
    result, _ = run_round(rule, -REVERSED[:3], max_faulty=max_faulty)
    assert (result.value[0] > 0) == any(read_numbers(result, "own_effect")) == is_outvoted
    assert ("majority_limits" in result.state) == any(result.state.get("drift_values", ())) != is_outvoted
    assert any(read_numbers(result, "harm_score")) != is_outvoted


def test_a_minority_is_clipped_by_the_limits_of_the_last_majority_per_unit_of_work():
    sizes = np.array([4, 4, 4, 1, 1, 1, 1])
    first, _ = run_round(VettedMean(2, stretch=True), sizes[:, None] * ROWS, declared_sizes=sizes)
    limits = {"majority_limits": first.state["majority_limits"]}
    assert limits["majority_limits"][0, 2:] == pytest.approx([1.5 * 7, 1.5 * 5, 1.5 * 4])
    minority = ROWS * (np.arange(7) < 2)[:, None]
    assert run_round(VettedMean(2, stretch=True), minority, **limits)[0].value.any()
    assert not run_round(VettedMean(2), minority, **limits)[0].value.any()
    assert not run_round(VettedMean(2, stretch=True), minority, lambda step: 1.0, **limits)[0].value.any()


@pytest.mark.parametrize(("size", "is_stretched"), [(1, False), (9, True)])
def test_a_step_is_stretched_to_fedavgs_by_the_sizes_that_are_declared(size, is_stretched):
    rows = np.vstack([2 * ROWS[:1], ROWS[1:]]) * np.where(np.arange(40), 0.01, 1)
    rows[0] *= size
    sizes = [size] + [1] * 6
    result, _ = run_round(VettedMean(2, stretch=True), rows, lambda step: (99 - step[0]) ** 2, declared_sizes=sizes)
    assert ("latest_stretch" in result.state) == is_stretched


@pytest.mark.parametrize(("f", "gain", "members"), [(2, 0.04, 2), (2, 0.041, 0), (1, 0.04, 0)])
def test_a_group_is_dropped_if_its_share_of_the_gain_is_within_chance(f, gain, members):
    sample = np.random.default_rng(0).normal(size=(8, 200))
    sample[1] = sample[0]
    state = SimpleNamespace(recent_gain=np.full(8, gain), recent_spread=1, sample_seed=0)
    state.initial_validation_loss = state.latest_validation_loss = 1
    updates = SimpleNamespace(n=8, f=f, judged=np.arange(8))
    is_member = find_useless_group(updates, SimpleNamespace(sample=sample), SimpleNamespace(is_validated=True), state)
    assert is_member.tolist() == [row < members for row in range(8)]


@pytest.mark.parametrize(
    ("score", "rise", "spread", "is_material"),
    [
        (1.31, 0.021, None, True),
        (1.3, 0.021, None, False),
        (1.31, 0.02, None, False),
        (1.31, 0.076, 1 / 16, True),
        (1.31, 0.074, 1 / 16, False),
        (1.31, 0.44, 0.81, True),
        (1.31, 0.43, 0.81, False),
    ],
)
def test_harm_is_material_above_a_strong_score_and_a_rise_beyond_chance(score, rise, spread, is_material):
    """The loss has halved."""
    state = SimpleNamespace(harm_score=np.full(2, score), recent_rise=np.full(2, rise), recent_spread=spread)
    state.has_material_harm = np.zeros(2)
    sizes = LossSizes(2, 4, 2, (spread or 0) ** 0.5)
    evidence._find_material_harm(sizes, state)
    assert state.has_material_harm[1] == is_material


@pytest.mark.parametrize(("rise", "loss", "unit"), [(0.5, 2, 0.5), (0, 2, 2e-6), (0, 0, 1e-100), (0, 1e200, 1e94)])
def test_harm_is_measured_in_median_rises_but_not_in_rounding_errors(rise, loss, unit):
    assert Effects(np.arange(3), loss, np.array([0, -rise, 1e99]), 0).unit == pytest.approx(unit, abs=0)


@pytest.mark.parametrize(("gain", "is_spared"), [(0.04, False), (0.041, True)])
def test_a_sender_whose_gain_exceeds_chance_is_not_damped(gain, is_spared, monkeypatch):
    """The first sender is not measured, and the spread becomes 1: a linear loss adds nothing to it."""
    spared = []
    monkeypatch.setattr(vetted_mean, "damp_drift", lambda *arguments: spared.append(arguments[-1]) or np.ones(4))
    state = {"recent_gain": [torch.tensor([gain])] * 4, "skipped_rounds": [None] + [torch.ones(1)] * 3}
    run_round(
        VettedMean(1), ROWS[:4], lambda step: 9 - step[1:].sum() - step[2], max_validated=3, recent_spread=1.25, **state
    )
    assert spared[0][0] == is_spared


def test_a_stored_limit_never_lengthens_an_update_beyond_its_work():
    arrays = ArrayPasses(Rows.of(ROWS[:2]))
    updates = Updates(VettedMean(0), arrays)
    updates.work = np.array([1.0, 4])
    limits = np.array([[*list_array_keys(arrays)[0], 99, 99, 99]])
    assert clip_by_stored_limits(updates, limits)[0].tolist() == [[1, 0.25]]
