"""Each decision of the server's rules at its bound, which a training never meets exactly, and just beyond it."""

from math import inf, nan, nextafter
from types import SimpleNamespace

import numpy as np
import pytest

from byzflow.errors import RowsError
from byzflow_aggregators.auto.steps import directions, effects, evidence, exclude, gross_faults, stretch
from byzflow_aggregators.auto.steps.directions import Shape, choose_partners, find_abnormal_shapes
from byzflow_aggregators.auto.steps.effects import LossSizes
from byzflow_aggregators.auto.steps.exclude import Decision
from byzflow_aggregators.auto.steps.validation import Effects, Validation
from byzflow_aggregators.auto.vetted_mean import VettedMean


def step_up(bound):
    return nextafter(bound, inf)


def make_state(**values):
    """Return a rule's state. A list has one number for each sender."""
    return SimpleNamespace(**{name: np.array(x, float) if isinstance(x, list) else x for name, x in values.items()})


@pytest.mark.parametrize(
    ("usual_length", "length", "peak", "shape"),
    [
        (8, 4, 2.5, Shape.NORMAL),
        (8, 4, 2.51, Shape.CONCENTRATED),
        (8, 16, 5, Shape.NORMAL),
        (8, 16, 5.01, Shape.CONCENTRATED),
        (8, 160, 1, Shape.NORMAL),
        (8, 160.1, 1, Shape.OVERSIZED),
        (0, 1, 1, Shape.NORMAL),
    ],
)
def test_a_shape_is_abnormal_beyond_its_ratio_to_the_others(usual_length, length, peak, shape):
    lengths = np.array([usual_length, usual_length, length], float)
    norms = SimpleNamespace(row_squares=lengths**2, peaks=np.array([[usual_length / 8, usual_length / 8, peak]]))
    assert find_abnormal_shapes(norms, 1).tolist() == [Shape.NORMAL, Shape.NORMAL, shape]


def add_neutral_round(score, rounds=0):
    """Return a sender's entry after a round without evidence, in which its score decays to `score`."""
    table = np.zeros((3, directions.COLUMNS))
    table[0, directions.SCORE] = score / 0.6
    table[0, directions.EXCLUDED_ROUNDS] = rounds
    directions.add_round(table, np.zeros(3), np.zeros(3), 1024, f=1)
    return table[0]


@pytest.mark.parametrize(
    ("score", "rounds", "expected"),
    [
        (0.11, 0, (0.11, 0, False)),
        (0.111, 0, (0.111, 1, False)),
        (0.05, 1, (0.05, 0, False)),
        (0.051, 1, (0.051, 2, False)),
        (0.21, 0, (0.21, 1, False)),
        (0.211, 0, (0.211, 1, True)),
        (0.1, 6, (0.1, 7, False)),
        (0.1, 7, (0.1, 8, True)),
        (0.001, 0, (0.001, 0, False)),
        (0.0009, 0, (0, 0, False)),
    ],
)
def test_the_direction_score_decides_exclusion_return_and_strength(score, rounds, expected):
    entry = add_neutral_round(score, rounds)
    assert entry[directions.SCORE] == pytest.approx(expected[0])
    assert (entry[directions.EXCLUDED_ROUNDS], entry[directions.IS_STRONG]) == expected[1:]


@pytest.mark.parametrize(("score", "cause"), [(0.54, Shape.NORMAL), (0.53, Shape.OVERSIZED)])
def test_evidence_of_over_half_the_score_becomes_the_cause(score, cause):
    table = np.zeros((3, directions.COLUMNS))
    table[0, directions.SCORE] = score
    directions.add_round(table, np.zeros(3), np.array([Shape.OVERSIZED, 0, 0]), 1024, f=1)
    assert table[0, directions.CAUSE] == cause


def test_each_cause_of_an_exclusion_has_its_own_reason():
    entries = np.zeros((3, directions.COLUMNS))
    entries[:, directions.EXCLUDED_ROUNDS] = 1
    entries[:, directions.CAUSE] = list(Shape)
    explanations = list(map(directions.explain_entry, entries))
    assert [entry.agreement for entry in explanations] == [0, None, None]
    assert len({entry.reason for entry in explanations}) == 3
    assert directions.explain_entry(entries[0, :-1]) is None


def test_up_to_101_senders_are_all_compared():
    generator = np.random.default_rng(0)
    assert np.arange(101)[choose_partners(101, generator)].tolist() == list(range(101))
    assert len(set(choose_partners(102, generator))) == 101


USUAL, FIRST, SECOND = np.eye(3, 400)
LONG_UPDATES = {
    "usual": [USUAL, USUAL],
    "unrelated": [10 * FIRST, 10 * SECOND],
    "more steps": [10 * (FIRST + USUAL / 2), 10 * (SECOND + USUAL / 2)],
    "group": [10 * FIRST, 10 * FIRST],
    "opposed group": [10 * (FIRST - USUAL), 10 * (FIRST - USUAL)],
}


@pytest.mark.parametrize(
    ("kind", "gap", "history", "expected"),
    [
        ("unrelated", 1.5, {}, (True, 1.5, 1)),
        ("unrelated", 1.51, {}, (False, 0, 1)),
        ("usual", 50, {"has_raised": 1, "usual_norm": 60}, (True, 60, 1)),
        ("usual", 50.1, {"has_raised": 1}, (False, 0, 1)),
        ("usual", 50.1, {}, (False, 0, 1)),
        ("more steps", 50, {"peak_median": 3}, (True, 50, 3)),
        ("more steps", 50.1, {}, (True, 50.1, 50.1)),
        ("more steps", 10, {"has_raised": 1}, (False, 0, 1)),
        ("more steps", 10, {"peak_median": 0.5, "last_step": -USUAL}, (True, 10, 0.5)),
        ("more steps", 10, {"peak_median": 0.49, "last_step": -USUAL}, (False, 0, 0.49)),
        ("more steps", 10, {"peak_median": 0.49, "last_step": USUAL}, (True, 10, 1)),
        ("more steps", 10, {"peak_median": 0.49, "last_step": -USUAL[:-1]}, (True, 10, 1)),
        ("unrelated", 60, {"usual_norm": 10}, (True, 10, 1)),
        ("unrelated", 60.1, {"usual_norm": 10}, (False, 10, 1)),
        ("unrelated", 60, {"usual_norm": 10, "has_raised": 1}, (False, 10, 1)),
        ("group", 100, {}, (True, 100, 100)),
        ("group", 100.1, {}, (False, 0, 1)),
        ("opposed group", 100, {}, (False, 0, 1)),
    ],
)
def test_long_updates_are_accepted_only_with_an_excuse(kind, gap, history, expected):
    """The median norm is 1, and the model's norm is 200."""
    state = make_state(**{"has_raised": 0, "usual_norm": 0, "peak_median": 0, "last_step": None} | history)
    facts = SimpleNamespace(model_norm=200, last_step=state.last_step)
    sample = np.array([*LONG_UPDATES[kind], USUAL, USUAL, USUAL])
    is_accepted = gross_faults._accept_long_updates(sample, np.arange(5) < 2, 1.0, gap, facts, state)
    assert (is_accepted, state.usual_norm, state.peak_median) == expected


@pytest.mark.parametrize(
    ("score", "decision", "is_harmful"),
    [
        (0.3, Decision.INCLUDED, False),
        (step_up(0.3), Decision.INCLUDED, True),
        (0, Decision.HARMFUL, False),
        (0.01, Decision.HARMFUL, True),
    ],
)
def test_a_sender_is_harmful_above_a_decisive_score_until_it_is_zero(score, decision, is_harmful):
    state = make_state(harm_score=[score, -0.3, -0.3], decision=[decision, 0, 0])
    assert exclude.find_harmful(state, 1).tolist() == [is_harmful, False, False]


def test_only_the_lowest_score_and_a_normal_shape_clear_a_sender():
    state = make_state(harm_score=[-0.3, step_up(-0.3), -0.3], sender_evidence=np.zeros((3, directions.COLUMNS)))
    state.sender_evidence[2, directions.CAUSE] = Shape.CONCENTRATED
    assert exclude.find_cleared(state).tolist() == [True, False, False]


def test_the_reported_rise_is_the_mean_of_the_harmful_rounds_relative_to_their_loss():
    state = make_state(harm_score=[1, 1, 0], harmful_rounds=[1, 1, 1], total_rise=[2, 2, 2], recent_spread=0)
    state.initial_validation_loss = 8
    state.latest_validation_loss = 2
    effects.add_harms(np.array([1.0, 0, 0]), Effects(np.arange(3), 2, np.ones(3), 0), state)
    assert state.harmful_rounds.tolist() == [2, 1, 0]
    assert state.total_rise.tolist() == [6, 2, 0]
    assert evidence._compute_mean_rise(make_state(total_rise=6, harmful_rounds=2, initial_validation_loss=8)) == 3 / 8


def test_the_senders_that_waited_longest_or_did_harm_are_measured_first():
    state = make_state(skipped_rounds=[0, 2, 0, 0, 1], harm_score=[0, 0, 0.45, -0.3, 0])
    assert effects.choose_measured(np.arange(5), 3, state).tolist() == [1, 2, 4]
    assert state.skipped_rounds.tolist() == [1, 0, 0, 1, 0]


@pytest.mark.parametrize(
    ("losses", "is_replaced"), [([497, 500], False), ([496.9, 500], True), ([1e9, inf], True), ([inf, 500], False)]
)
def test_other_weights_must_gain_more_than_a_margin_and_the_allowance(losses, is_replaced):
    """The margin is a quarter of the step's gain of 4, and 0.2 % of the loss."""
    validation = SimpleNamespace(compute_losses=lambda candidates: losses, loss_before=504)
    validation.compute_min_gain = lambda loss: Validation.compute_min_gain(validation, loss)
    assert Validation.choose_better(validation, "usual", "other", 1) == ("other" if is_replaced else "usual")


def test_no_weights_are_chosen_without_a_finite_loss():
    validation = SimpleNamespace(compute_losses=lambda candidates: [inf, inf])
    with pytest.raises(RowsError, match="NaN or Inf"):
        Validation.choose_better(validation, "usual", "other", 0)


@pytest.mark.parametrize(
    ("shortening", "gain", "expected"), [(1.25, 2, 1), (1.26, 2, 1.26), (7, 2, 6), (2, 1, 1), (2, 1.01, 2), (2, nan, 1)]
)
def test_a_step_is_stretched_only_if_it_is_clearly_short_and_the_loss_falls(shortening, gain, expected, monkeypatch):
    monkeypatch.setattr(stretch, "measure_shortening", lambda *arguments: shortening)
    validation = SimpleNamespace(
        updates=SimpleNamespace(arrays=None), make_sum=lambda factors: None, compute_min_gain=lambda loss: 1
    )
    validation.compute_loss = lambda factors, factor=1: 10 if factor == 1 else 10 - gain
    assert stretch.choose_stretch(validation, np.ones(3), np.ones(3), 0) == expected


HARMFUL = {"decision": Decision.HARMFUL, "harm_score": 1.0}
STEADY = HARMFUL | {"harmful_rounds": 5, "recent_rise": step_up(0.02), "score": step_up(0.05)}
LONG = STEADY | {"harmful_rounds": 6, "slowness_score": 1.0, "recent_rise": 0.0301, "recent_spread": 0.01}
OPPOSED = {"decision": Decision.OPPOSED, "harm_score": 0.1, "rounds": 7, "is_strong": 1, "recent_spread": 0.25}


@pytest.mark.parametrize(
    ("facts", "names_loss", "is_strong"),
    [
        (HARMFUL, True, False),
        (HARMFUL | {"has_material_harm": 1, "recent_spread": 1.49}, True, True),
        (HARMFUL | {"has_material_harm": 1, "recent_spread": 1.5}, True, False),
        (STEADY, True, True),
        (STEADY | {"harmful_rounds": 4}, True, False),
        (STEADY | {"recent_rise": 0.02}, True, False),
        (STEADY | {"score": 0.05}, True, False),
        (STEADY | {"harm_score": 0.3}, True, False),
        (STEADY | {"slowness_score": 0.69}, True, True),
        (STEADY | {"slowness_score": 0.71}, True, False),
        (LONG, True, True),
        (LONG | {"harmful_rounds": 5}, True, False),
        (LONG | {"harm_score": 0.75}, True, False),
        (LONG | {"recent_rise": 0.0299}, True, False),
        (LONG | {"recent_rise": 0.02, "recent_spread": 0, "harm_score": 1.3}, True, False),
        (LONG | {"recent_rise": 0.02, "recent_spread": 0, "harm_score": 1.31}, True, True),
        (LONG | {"score": 0.05}, True, False),
        (OPPOSED, False, False),
        (OPPOSED | {"harm_score": 0}, False, True),
        (OPPOSED | {"cause": Shape.OVERSIZED}, False, True),
        (OPPOSED | {"rounds": 8}, False, False),
        (OPPOSED | {"has_opposed_harm": 1, "rounds": 8}, False, True),
        (OPPOSED | {"has_opposed_harm": 1, "recent_rise": 0.05}, False, False),
        (OPPOSED | {"has_opposed_harm": 1, "recent_rise": 0.051}, False, True),
        (OPPOSED | HARMFUL, True, False),
        (OPPOSED | HARMFUL | {"has_opposed_harm": 1, "rounds": 8}, True, True),
        (OPPOSED | HARMFUL | {"harm_score": 0}, False, True),
    ],
)
def test_an_exclusion_with_validation_is_strong_only_with_confirmed_harm(facts, names_loss, is_strong):
    names = "recent_spread recent_rise has_opposed_harm has_material_harm harmful_rounds total_rise slowness_score"
    state = make_state(**dict.fromkeys(names.split(), 0) | facts, initial_validation_loss=1)
    state.sender_evidence = np.array([facts.get(name, 0) for name in ("score", "rounds", "is_strong", "cause")], float)
    explanation = VettedMean(f=1).explain_exclusion(state)
    assert ("loss" in explanation.reason, explanation.is_strong) == (names_loss, is_strong)


@pytest.mark.parametrize(
    ("agreement", "rise", "f", "places"), [(-0.01, 0.01, 3, 2), (0, 0.01, 3, 1), (-0.01, 0, 3, 1), (-0.01, 0.01, 1, 1)]
)
def test_more_than_a_fifth_is_dropped_only_for_opposed_senders_that_raise_the_loss(agreement, rise, f, places):
    compared = make_state(is_flagged=np.arange(7) == 0, agreements=[1, agreement, 1, 1, 1, 1, 1])
    assert exclude.count_places(f, compared, make_state(recent_rise=[rise] * 7)) == places


@pytest.mark.parametrize(
    ("score", "rise", "was_harmful", "is_harmful"),
    [(0.21, 0.1, 0, False), (0.22, 0.1, 0, True), (0.22, 0, 0, False), (0.1, 0.1, 1, True)],
)
def test_strong_opposition_counts_as_harm_while_the_loss_rises(score, rise, was_harmful, is_harmful):
    state = make_state(has_opposed_harm=[was_harmful, 0, 0], recent_rise=[rise] * 3, harm_score=[0] * 3, decision=0)
    state.sender_evidence = score * np.eye(3, directions.COLUMNS)
    compared = make_state(is_flagged=np.arange(3) == 0, agreements=[1, 1, 1])
    harmful, opposed, _ = exclude.exclude_clients(1, compared, np.zeros(3), state)
    assert (harmful.tolist(), opposed.tolist()) == ([is_harmful, False, False], [not is_harmful, False, False])


@pytest.mark.parametrize(
    ("rises", "progress", "is_mismatched"),
    [
        ([1] * 4, 0, False),
        ([1] * 5, 0, True),
        ([0] + [1] * 5, 0, False),
        ([0] + [1] * 6, 0, True),
        ([1] * 5, 0.97, True),
        ([1] * 5, 0.98, False),
        ([1] * 5 + [-2], 0, True),
        ([1] * 5 + [-3, -2], 0, False),
    ],
)
def test_the_validation_loss_is_doubted_if_most_senders_keep_raising_it(rises, progress, is_mismatched):
    state = make_state(validated_rounds=0, majority_rise=0.0, rising_rounds=0, is_mismatched=0)
    for rise in rises:
        evidence._track_mismatch(2 * rise, LossSizes(2, 2, 2 * progress, 0), state)
    assert state.is_mismatched == is_mismatched
