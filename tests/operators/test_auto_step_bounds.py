"""Steps of the rules of "auto" that the references leave out: gross faults with sizes, frozen arrays, and options."""

from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from byzflow.aggregation.arrays.coordinate_sample import choose_sample
from byzflow.aggregation.bias_test import BIAS
from byzflow.aggregation.memory.exclusion import list_exclusions
from byzflow.aggregation.sender_history import COLUMNS, FAULTY_STEPS, HISTORY, update_exclusions
from byzflow.aggregation.state import index_state_by_node
from byzflow.errors import ExtraError
from byzflow.operators import Mixing
from byzflow.passes import ArrayPasses
from byzflow.rows import Rows
from byzflow_aggregators.auto import monitored_mean
from byzflow_aggregators.auto.adaptive_mean import AdaptiveMean
from byzflow_aggregators.auto.monitored_mean import MonitoredMean
from byzflow_aggregators.auto.screened_mean import ScreenedMean
from byzflow_aggregators.auto.steps import notation
from byzflow_aggregators.auto.steps.drift import compute_drift_factors, damp_drift
from byzflow_aggregators.auto.steps.effects import Harms
from byzflow_aggregators.auto.steps.group import iterate_groups
from byzflow_aggregators.auto.steps.outliers import damp_outliers
from byzflow_aggregators.auto.steps.sampled_rounds import Population, judge_sample
from byzflow_aggregators.auto.steps.updates import Updates
from byzflow_aggregators.auto.steps.validation import Effects

USUAL = 3 * np.eye(1, 400) + 4 * np.eye(7, 400, 1)  # each has the norm 5
UNRELATED = 5 * np.eye(3, 400, 10)
COPIES = USUAL[[0, 0, 0]]
MOST_DATA = [2, 2, 2, 1, 1, 1, 1]


def make_updates(n, trusted=None):
    return Updates(ScreenedMean(1), ArrayPasses(Rows.of(USUAL[:n])), trusted=trusted)


@pytest.mark.parametrize(
    ("first", "extras", "gross"),
    [
        (1.5 * COPIES, {}, 0),
        (1.6 * COPIES, {}, 3),
        (1.6 * COPIES, {"trusted": [1] + [0] * 6}, 0),
        (USUAL[:3], {"statistics_norms": [100] * 3 + [1] * 4}, 0),
        (USUAL[:3], {"statistics_norms": [101] * 3 + [1] * 4}, 3),
        (USUAL[:3], {"statistics_norms": [101] * 2 + [1] * 5}, 0),
        (100 * UNRELATED, {"declared_sizes": MOST_DATA}, 0),
        (101 * UNRELATED, {"declared_sizes": MOST_DATA}, 3),
        (100 * UNRELATED, {"reported_examples": MOST_DATA}, 3),
        (20 * UNRELATED, {"declared_sizes": [4, 4, 4, 3, 3, 3, 3]}, 3),
        (60 * UNRELATED, {"reported_examples": [6, 6, 6, 1, 1, 1, 1]}, 3),
        (9 * UNRELATED, {"reported_examples": [6, 6, 6, 1, 1, 1, 1]}, 0),
        (60 * UNRELATED, {"reported_examples": [20, 20, 20, 1, 1, 1, 1]}, 3),
    ],
)
def test_more_than_f_updates_are_gross_unless_their_data_explain_them(first, extras, gross):
    state = AdaptiveMean(f=2).explain(np.vstack([first, USUAL[3:]]), **extras).state
    assert [entry is not None for entry in state["is_gross"]] == [row < gross for row in range(7)]
    assert state.get("raised_f", 0) == gross


@pytest.mark.parametrize(("factor", "usual_norm"), [(3, 7.5), (4, 0)])
def test_long_updates_that_only_their_size_excuses_do_not_become_the_usual_norm(factor, usual_norm):
    state = AdaptiveMean(f=2).explain(np.vstack([factor * UNRELATED, USUAL[3:]]), declared_sizes=MOST_DATA).state
    assert state["usual_norm"] == usual_norm


@pytest.mark.parametrize(("f", "present"), [(0, 7), (2, 2), (2, 1)])
def test_no_fault_is_gross_without_f_or_with_at_most_f_updates(f, present):
    rows = np.vstack([99 * UNRELATED[:1], USUAL[1:]]) * (np.arange(7) < present)[:, None]
    state = AdaptiveMean(f=f).explain(rows).state
    assert (state.get("raised_f"), state["peak_median"]) == (None, 0)


def split_arrays(rows, **factors):
    return [{name: factor * row for name, factor in factors.items()} for row in rows]


def test_the_drift_outlasts_a_frozen_array_and_restarts_with_a_new_one():
    rule = AdaptiveMean(f=2)
    rows = USUAL[:, :8]
    states = [{}]
    for factors in ({"a": 1, "b": 1, "c": 0}, {"a": 1, "b": 0, "c": 0}, {"a": 1, "b": 1, "c": 1}):
        states.append(rule.explain(split_arrays(rows, **factors), **states[-1]).state)
    _, first, frozen, grown = states
    assert first["drift_values"] == pytest.approx(np.tile(rows.mean(0), 2))
    assert frozen["drift_values"] == pytest.approx(np.kron([1.99, 0.99], rows.mean(0)))
    assert grown["drift_values"] == pytest.approx(np.tile(rows.mean(0), 3))
    assert frozen["stretch_limit"] > 1 == grown["stretch_limit"]
    assert "latest_stretch" not in frozen  # nothing has shortened the step


@pytest.mark.parametrize(
    ("rule", "rows"),
    [
        (ScreenedMean(2), USUAL),
        (ScreenedMean(0, damp_drift=True), USUAL),
        (ScreenedMean(2, damp_drift=True), 0 * USUAL),
    ],
)
def test_the_drift_is_kept_only_where_it_can_damp(rule, rows):
    assert "drift_values" not in rule.explain(rows).state
    drifting = ScreenedMean(2, damp_drift=True).explain(USUAL).state
    assert np.allclose(rule.explain(rows, **drifting).value, rows.mean(0))


@pytest.mark.parametrize(("sizes", "factor"), [(None, 2**-4), ([2, 2, 2, 3], 0.75**4), ([2, 2, 2, 1], 2**-4)])
def test_a_site_may_follow_the_drift_in_proportion_to_its_size(sizes, factor):
    sample = np.array([[0, 1], [0, 1], [0, 1], [0.3, 0.91**0.5]])
    factors = compute_drift_factors(sample, np.array([5.0, 0]), np.ones(4, bool), sizes and np.array(sizes))
    assert factors == pytest.approx([1, 1, 1, factor])


@pytest.mark.parametrize("exempt", ["", "trusted", "useful"])
def test_damping_is_averaged_for_the_report_and_spares_trusted_and_useful_senders(exempt):
    sample = np.array([[0, 1], [0, 1], [0, 1], [0.3, 0.91**0.5]])
    updates = make_updates(4, torch.arange(4) == 3 if exempt == "trusted" else None)
    is_useful = np.arange(4) == 3 if exempt == "useful" else None
    state = SimpleNamespace(drift_values=np.array([1.0, 0]), recent_damping=np.array([0.00125, 0.0012, 0.5, 0.5]))
    factor = 1 if exempt else 1 / 16
    assert damp_drift(updates, sample, state, is_useful)[3] == pytest.approx(factor)
    assert state.recent_damping == pytest.approx([0.001, 0, 0.4, 0.4 + 0.2 * (1 - factor)])


@pytest.mark.parametrize("scale", [1e-100, 1e100])
def test_the_weights_do_not_depend_on_the_scale_of_the_updates(scale):
    rows = np.vstack([-USUAL[:1], USUAL[1:]])
    weights = ScreenedMean(2).explain(rows, sample_seed=0).weights
    assert weights[0] < weights[1]
    assert np.allclose(ScreenedMean(2).explain(scale * rows, sample_seed=0).weights, weights)


def test_a_trusted_update_counts_whole_however_far_it_is():
    rows = np.vstack([-99 * USUAL[:1], USUAL[1:]])
    assert np.allclose(ScreenedMean(2)(rows, trusted=np.arange(7) == 0), rows.mean(0))


@pytest.mark.parametrize("rule", [ScreenedMean(0), ScreenedMean(2), MonitoredMean(2)], ids=str)
def test_an_update_with_nan_that_is_kept_gets_no_weight(rule):
    result = rule.explain(np.vstack([np.nan * USUAL[:1], USUAL[1:]]), nonfinite="keep")
    assert result.weights[0] == 0
    assert np.allclose(result.value, USUAL[1:].mean(0))


@pytest.mark.parametrize(("distance", "factor"), [(2.4, 1), (4.8, 1 / 16)])
def test_an_update_within_three_fifths_of_the_usual_norm_is_no_outlier(distance, factor):
    directions = SimpleNamespace(sample=np.array([[4, distance], [4, 0], [4, 0]]), agreements=np.array([0, 1, 1]))
    assert damp_outliers(make_updates(3), directions) == pytest.approx([factor, 1, 1])


def test_without_f_the_screened_mean_is_the_mean():
    rows = np.vstack([99 * UNRELATED[:1], USUAL[1:]])
    assert np.allclose(ScreenedMean(0)(rows, declared_sizes=MOST_DATA), np.average(rows, 0, MOST_DATA))


@pytest.mark.parametrize(
    ("rule", "name", "values"),
    [(ScreenedMean(2), "sample_seed", [-1, 1.0]), (MonitoredMean(2), "neutral_votes", [-1, 1.0, 7])],
)
def test_a_count_among_the_extras_is_an_int_in_its_range(rule, name, values):
    for value in values:
        with pytest.raises(ExtraError, match=name):
            rule.explain(USUAL, **{name: value})


@pytest.mark.parametrize(("n", "members", "is_found"), [(3, 2, False), (6, 2, True), (6, 3, True), (9, 1, False)])
def test_a_group_has_two_members_and_at_most_half_of_the_senders(n, members, is_found):
    generator = np.random.default_rng(0)
    sample = generator.normal(size=(n, 200))
    sample[:members] = 3 * sample[0] + 0.01 * sample[:members]
    assert (list(range(members)) in map(sorted, iterate_groups(sample, generator))) == is_found


def test_senders_that_are_a_little_more_alike_than_the_others_are_no_group():
    generator = np.random.default_rng(0)
    assert [list(iterate_groups(generator.normal(size=(n, 6)), generator)) for n in (1, 40)] == [[], []]


@pytest.mark.parametrize(
    ("rise", "effects", "usual", "kept", "is_outvoted"),
    [
        (2, [1, -1, -1, -1], [1, 1, 1, 1], [1, 1, 1, 1], None),
        (2.1, [1, -1, -1, -1], [1, 1, 1, 1], [0, 1, 1, 1], 0),
        (2.1, [1, -1, -1, -1], [0, 0.5, 1, 1], [0, 0.5, 1, 1], None),
        (0, [1, 0, -1, -1], [1, 1, 1, 1], [1, 1, 1, 1], None),
        (0, [1, 1, -1, -1], [1, 1, 1, 1], [0, 0, 1, 1], 1),
        (0, [4, 3, 2, 1], [1, 1, 1, 1], [0, 0, 0, 1], 1),
    ],
)
def test_a_sample_drops_its_harmful_updates_if_the_loss_rises_or_they_are_half(rise, effects, usual, kept, is_outvoted):
    """The tolerated rise is 0.2 % of the loss and the allowance. An absent member takes one of four places."""
    effects = np.array(effects, float)
    validation = SimpleNamespace(updates=make_updates(4), loss_before=500)
    validation.compute_loss = lambda factors: 500 + rise
    validation.measure_own_effects = lambda rows: effects
    validation.choose_better = lambda usual, other, allowance: other
    state = SimpleNamespace(own_effect=np.zeros(4), is_outvoted=None, recent_spread=0, decision=np.zeros(4))
    state.initial_validation_loss = state.latest_validation_loss = 500
    measured = Harms(Effects(np.arange(4), 500, effects / 3, 0), effects / 3, allowance=1)
    factors = judge_sample(validation, np.array(usual), measured, Population(4, lambda: [9]), SimpleNamespace(), state)
    assert (factors.tolist(), state.is_outvoted) == (kept, is_outvoted)


def test_only_two_senders_without_exclusion_are_fewer_than_2f_plus_one():
    rules = [MonitoredMean(1, False), MonitoredMean(1), MonitoredMean(2, False)]
    assert [rule.min_senders for rule in rules] == [2, 3, 5]


@pytest.mark.parametrize(("exchangeable", "detect_bias"), [(True, True), (True, False), (False, True)])
def test_only_exchangeable_senders_are_tested_for_a_bias_and_stay_excluded(exchangeable, detect_bias):
    rule = MonitoredMean(2, exchangeable, detect_bias=detect_bias)
    history = rule.explain(USUAL).state[HISTORY]
    tests_bias = exchangeable and detect_bias
    assert (len(history[0]) > COLUMNS) == tests_bias
    history[0][FAULTY_STEPS] = 9
    if tests_bias:
        history[1][COLUMNS + 1] = 9
    result = rule.explain(USUAL, sender_history=history)
    exclusions = list_exclusions(rule, index_state_by_node(result.state, range(7), {}))
    expected = list(range(exchangeable + tests_bias))
    assert list(exclusions) == np.flatnonzero(result.weights == 0).tolist() == expected
    assert [exclusion.reason == BIAS for exclusion in exclusions.values()] == [row == 1 for row in expected]


@dataclass(frozen=True)
class CallingPlugin(Mixing):
    name = "calling_plugin"

    def weights(self, gram, *, sender_history=None):
        return MonitoredMean(2).weights(gram, sender_history=sender_history)

    def remember(self, step):
        return MonitoredMean(2).remember(step)


def test_a_plugin_that_passes_the_history_itself_gets_the_same_steps():
    state, own_state = {}, {}
    for factor in (1, 9):
        rows = np.vstack([factor * USUAL[:1], USUAL[1:]])
        result = MonitoredMean(2).explain(rows, **state)
        own = CallingPlugin().explain(rows, **own_state)
        state, own_state = result.state, own.state
        assert own.weights.tolist() == result.weights.tolist()
    assert own_state[HISTORY][0].tolist() == state[HISTORY][0].tolist()


@pytest.mark.parametrize(("earlier", "steps"), [(0, 100), (1, 200), (4, 1600), (5, 1600)])
def test_each_further_exclusion_lasts_twice_as_long_up_to_1600_steps(earlier, steps):
    remaining = np.array([0, 1, 0.0])
    exclusions = np.array([earlier, 0, 0.0])
    update_exclusions(remaining, exclusions, np.arange(3) == 0, np.ones(3), f=1)
    assert (remaining.tolist(), exclusions.tolist()) == ([steps, 0, 0], [earlier, 1, 0])


@pytest.mark.parametrize(("evidence", "excluded"), [(11.9, [0]), (12.1, [1])])
def test_an_excluded_sender_gives_its_place_only_to_clearly_more_evidence(evidence, excluded):
    remaining = np.array([9, 0, 0.0])
    update_exclusions(remaining, np.zeros(3), np.arange(3) == 1, np.array([10, evidence, 0]), f=1)
    assert np.flatnonzero(remaining).tolist() == excluded


@pytest.mark.parametrize(("extras", "seed"), [({}, 0), ({"sample_seed": 7}, 7)])
def test_gross_faults_are_sought_in_a_seeded_sample(extras, seed, monkeypatch):
    seeds = []

    def record_seed(sizes, generator):
        seeds.append(generator.bit_generator.seed_seq.entropy)
        return choose_sample(sizes, generator)

    monkeypatch.setattr(notation, "choose_sample", record_seed)
    AdaptiveMean(f=2)(USUAL, **extras)
    assert seeds[0] == seed


def test_a_state_with_the_arrays_of_a_drift_but_not_its_values_damps_nothing():
    rule = ScreenedMean(2, damp_drift=True)
    assert np.allclose(rule(USUAL, drift_arrays=rule.explain(USUAL).state["drift_arrays"]), USUAL.mean(0))


@pytest.mark.parametrize(("norm", "is_opposed"), [(1, False), (1.01, True)])
def test_an_update_with_a_thousandth_of_the_median_norm_has_no_direction(norm, is_opposed):
    norms = np.array([norm, 1000, 1000])
    values = norms * [-1, 1, 1]
    scores = monitored_mean._score_updates(np.outer(values, values), norms, np.ones(3, bool), f=1)
    assert (scores[1, 0] > 0) == is_opposed


def test_a_step_that_changes_its_sample_leaves_that_of_the_next_step():
    arrays = ArrayPasses(Rows.of(USUAL))
    arrays.pick_values(0, np.array([0, 1]))[:] = -1
    assert np.array_equal(arrays.pick_values(0, np.array([0, 1])), USUAL[:, [0, 1]])
    assert np.array_equal(arrays.pick_values(0, np.array([0, 2])), USUAL[:, [0, 2]])
