"""With non-IID data, a fault that begins midway shows only against the sender's own history."""

import copy

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from byzflow.aggregation.monitor.suspects import judge_updates, list_suspects
from byzflow.operators import Exclusion
from byzflow.verdicts.evidence import SENTENCES, Source

N, D, ONSET = 7, 700, 10
SENDER_MEANS, CHANGED_MEANS = np.random.default_rng(0).normal(size=(2, N, D))
COLLINEAR_MEANS = np.outer([1, -1, 1, -1, 1, -1, 1], SENDER_MEANS[0])


def list_suspects_per_round(change=lambda rows: rows, end=30, own=SENDER_MEANS, noise=0.5, claim=lambda number: {}):
    """Return the suspects after each of 30 rounds. `change` applies from ONSET to `end`."""
    state, suspects = {}, []
    for number in range(30):
        rows = own + noise * np.random.default_rng(number + 1).normal(size=(N, D))
        if ONSET <= number < end:
            rows = change(rows)
        state |= judge_updates(rows, range(N), state, **{"exclusions": {}} | claim(number))
        suspects.append(list_suspects(state))
    return suspects


def make_first_update_scaler(factor):
    return lambda rows: np.vstack([factor * rows[0], rows[1:]])


FAULTS = {
    "flipped sign": (make_first_update_scaler(-1), SENTENCES[Source.NEW_DIRECTION]),
    "other labels": (
        lambda rows: np.vstack([rows[0] - SENDER_MEANS[0] + CHANGED_MEANS[0], rows[1:]]),
        SENTENCES[Source.NEW_DIRECTION],
    ),
    "learning rate": (make_first_update_scaler(3), SENTENCES[Source.NORM_JUMP]),
}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("change", "evidence"), FAULTS.values(), ids=FAULTS)
def test_a_sender_is_suspect_while_its_fault_lasts(change, evidence):
    suspects = list_suspects_per_round(change)
    assert not any(suspects[:ONSET])
    assert all(round_suspects == {0: evidence} for round_suspects in suspects[ONSET + 4 :])
    assert list_suspects_per_round(change, end=ONSET + 6)[-1] == {}
    assert not any(list_suspects_per_round(change, end=ONSET + 1))


HEALTHY = {
    "all get new data": {"change": lambda rows: rows - SENDER_MEANS + CHANGED_MEANS},
    "all raise their rate": {"change": lambda rows: 3 * rows},
    "the others converge": {"change": lambda rows: make_first_update_scaler(3)(rows) / 3},
    "another sample": {"change": lambda rows: rows[:, 1:]},
    "one line": {"change": FAULTS["other labels"][0], "own": COLLINEAR_MEANS},
    "more examples": {
        "change": make_first_update_scaler(3),
        "claim": lambda t: {"sizes": [3 if t >= ONSET else 1] + [3] * (N - 1)},
    },
    "exact solvers": {"claim": lambda t: {"checksums": range(N)}},
    "fixed point": {"noise": 1e-7, "claim": lambda t: {"checksums": [0] + [t] * (N - 1)}},
}


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize("options", HEALTHY.values(), ids=HEALTHY)
def test_a_change_with_an_innocent_cause_makes_no_suspect(options):
    assert not any(list_suspects_per_round(**options))


@pytest.mark.parametrize(("low", "is_suspect"), [(1.0, True), (0.05, False)])
def test_a_loss_jumps_only_beyond_its_usual_variation(low, is_suspect):
    def report_losses(number):
        loss = 4.0 if number >= ONSET else [1.0, low][number % 2]
        return {"losses": [loss] + [1.0] * (N - 1)}

    assert any(list_suspects_per_round(claim=report_losses)) == is_suspect


def test_a_complete_reversal_counts_even_on_one_line():
    assert list_suspects_per_round(make_first_update_scaler(-1), own=COLLINEAR_MEANS, noise=0.1)[-1] == {
        0: SENTENCES[Source.NEW_DIRECTION]
    }


@pytest.mark.parametrize(("rounds", "is_suspect"), [(3, False), (6, True)])
def test_a_small_loss_must_stay_high_for_longer(rounds, is_suspect):
    def report_losses(number):
        loss = 0.01 if number else 1.0
        factor = 10 if ONSET <= number < ONSET + rounds else 1
        return {"losses": [factor * loss] + [loss] * (N - 1)}

    assert any(list_suspects_per_round(claim=report_losses)) == is_suspect


@pytest.mark.parametrize(("own", "is_suspect"), [(COLLINEAR_MEANS, False), (SENDER_MEANS, True)])
def test_an_excluded_sender_is_not_suspect_on_the_line_along_which_all_differ(own, is_suspect):
    excluding = {"exclusions": {0: Exclusion("it disagrees", agreement=-0.2)}}
    assert (
        any(list_suspects_per_round(own=own, claim=lambda number: excluding if number >= ONSET else {})) == is_suspect
    )


@pytest.mark.medium
@settings(max_examples=25, derandomize=True, deadline=None)
@example(np.tile([[1e-131]] * 4 + [[1e139]], (7, 1, 4)), np.tile([1e50] * 4 + [1.0], (7, 1)))  # norm / size overflows
@given(arrays(np.float64, (7, 5, 4), elements=st.floats(allow_nan=False)), arrays(np.float64, (7, 5)))
def test_any_rounds_leave_a_finite_state_and_the_earlier_one_unchanged(rounds, claims):
    state = {}
    for rows, claim in zip(rounds, claims.tolist(), strict=True):
        before, saved = state, copy.deepcopy(state)
        state = before | judge_updates(rows, range(5), before, claim, claim, {}, list(map(hash, rows[:, 0])))
        np.testing.assert_equal(dict(before), dict(saved))
    values = [value for entry in state.values() for value in entry.values() if not isinstance(value, str)]
    assert all(np.isfinite(value).all() for value in values)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("offset", [0, -0.1, 0.1, 0.2, -1, 1])
def test_only_a_real_jump_counts_in_a_loss_near_zero(offset):
    noise = 0.08 * np.random.default_rng(1).normal(size=(30, N))

    def report_losses(jump, number):
        losses = offset + 0.1 - 0.01 * number + noise[number]
        losses[0] += jump * (number >= ONSET)
        return {"losses": losses.tolist()}

    assert not any(list_suspects_per_round(claim=lambda number: report_losses(0, number)))
    assert list_suspects_per_round(claim=lambda number: report_losses(4, number))[-1] == {
        0: SENTENCES[Source.LOSS_JUMP]
    }


def test_a_jump_ends_when_the_loss_turns_negative():
    def report_losses(number):
        return {"losses": [{ONSET: 9.0}.get(number, 1.0 if number < ONSET else -1.0)] + [1.0] * (N - 1)}

    assert not any(list_suspects_per_round(claim=report_losses))
