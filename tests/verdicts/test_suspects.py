"""The updates that make their sender suspect, and those that must not."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from byzflow.aggregation.monitor.suspects import choose_coordinates, judge_updates, list_suspects

N, D = 7, 300
COMMON_UPDATE = np.random.default_rng(0).normal(size=D)


def list_suspects_per_round(make_rows, rounds=8, n=N):
    """Return the suspects after each round. `make_rows` gets honest rows, and the round."""
    state, suspects = {}, []
    for round in range(rounds):
        rows = make_rows(COMMON_UPDATE + np.random.default_rng(round + 1).normal(size=(n, D)), round)
        before = rows.copy()
        state |= judge_updates(rows, list(range(len(rows))), state)
        np.testing.assert_array_equal(rows, before)
        suspects.append(list_suspects(state))
    return suspects


def replace_first_updates(rows, *first):
    return np.vstack([*first, rows[len(first) :]])


ATTACKS = {
    "point against": lambda rows: replace_first_updates(rows, -0.1 * rows[2:].mean(0), -0.2 * rows[2:].mean(0)),
    "usual size": lambda rows: replace_first_updates(rows, 1e300 * rows[0], 5 * rows[1]),
    "zero": lambda rows: replace_first_updates(rows, 0 * rows[0], 0 * rows[1]),
    "equal": lambda rows: replace_first_updates(rows, rows[0], rows[0]),
}


@pytest.mark.parametrize("evidence", ATTACKS)
def test_attackers_are_named_in_their_third_round(evidence):
    suspects = list_suspects_per_round(lambda rows, _: ATTACKS[evidence](rows))
    assert suspects[:2] == [None, None]
    assert all(senders.keys() == {0, 1} for senders in suspects[2:])
    assert all(evidence in text for text in suspects[-1].values())


def test_an_attack_that_cancels_the_mean_names_no_honest_sender():
    assert list_suspects_per_round(lambda rows, _: replace_first_updates(rows, *[-2.5 * rows[2:].mean(0)] * 2))[
        -1
    ].keys() == {0, 1}


def test_suspects_do_not_decide_the_direction_of_the_others():
    """Late in a training, three cut attackers outweigh the honest updates, which have little in common."""

    def add_three_opposing_updates(rows, round):
        honest = rows[3:] - COMMON_UPDATE * min(1, round / 10)
        honest[0] = COMMON_UPDATE * 0.7 + 0.3 * honest[0]
        return np.vstack([-5 * COMMON_UPDATE * [[1.0], [1.1], [1.2]], honest])

    assert list_suspects_per_round(add_three_opposing_updates, 40, n=10)[-1].keys() == {0, 1, 2}


def test_suspicion_begins_late_and_ends():
    suspects = list_suspects_per_round(
        lambda rows, round: replace_first_updates(rows, 5 * rows[0]) if 20 <= round < 30 else rows, 45
    )
    assert [round for round, senders in enumerate(suspects) if senders] == list(range(22, 35))


@pytest.mark.parametrize("period", [3, 5])
def test_extreme_updates_are_named_if_they_come_now_and_then(period):
    suspects = list_suspects_per_round(
        lambda rows, round: replace_first_updates(rows, rows[0] * (1 if (round + 1) % period else -20)), 30
    )
    assert all(senders.keys() == {0} for senders in suspects[-10:])


HEALTHY_UPDATES = {
    "alike": lambda rows, round: rows,
    "all equal": lambda rows, round: np.tile(rows[0], (N, 1)),
    "all zero": lambda rows, round: 0 * rows,
    "signs": lambda rows, round: np.sign(rows),
    "one long round": lambda rows, round: replace_first_updates(rows, rows[0] * (100 if round == 9 else 1)),
    "at the optimum": lambda rows, round: rows - rows.mean(0),
    "slowly longer": lambda rows, round: replace_first_updates(rows, rows[0] * (1 + round / 20)),
}


@pytest.mark.parametrize("name", HEALTHY_UPDATES)
def test_nobody_is_suspect(name):
    assert not any(list_suspects_per_round(HEALTHY_UPDATES[name], 60))


@pytest.mark.parametrize(("length", "size", "is_named"), [(5, 1, True), (5, 5, False), (50, 1e9, True)])
def test_examples_explain_a_length_but_hide_no_extreme_one(length, size, is_named):
    state = {}
    for round in range(4):
        rows = COMMON_UPDATE + np.random.default_rng(round + 1).normal(size=(N, D))
        rows[0] *= length
        state |= judge_updates(rows, range(N), state, [size] + [1] * (N - 1))
    assert list(list_suspects(state)) == [0] * is_named
    assert list_suspects(state, members=range(1, N)) == {}, "it has left"


def test_an_update_is_not_long_because_the_others_have_converged():
    assert not any(
        list_suspects_per_round(
            lambda rows, round: replace_first_updates(rows / (1 if round < 3 else 50), rows[0] / 2), 20
        )
    )


def find_suspect_and_unusual_senders(make_rows, rounds=12, sizes=(), losses=()):
    """Return the suspects and the unusual senders after the last round."""
    state = {}
    for round in range(rounds):
        rows = make_rows(COMMON_UPDATE + np.random.default_rng(round + 1).normal(size=(N, D)), round)
        state |= judge_updates(rows, range(N), state, sizes, losses)
    return list_suspects(state), {node: entry["note"] for node, entry in state.items() if entry.get("note")}


def test_a_length_that_the_examples_explain_is_only_a_fact():
    suspects, unusual = find_suspect_and_unusual_senders(
        lambda rows, _: replace_first_updates(rows, 5 * rows[0]), sizes=[5] + [1] * (N - 1)
    )
    assert (suspects, list(unusual)) == ({}, [0])
    assert unusual[0].endswith("the usual size, and it has 5 times the examples")


def test_one_extreme_update_is_told_at_the_end():
    suspects, unusual = find_suspect_and_unusual_senders(
        lambda rows, round: replace_first_updates(rows, rows[0] * (95 if round == 4 else 1)), 30
    )
    assert (suspects, list(unusual)) == ({}, [0])
    assert 85 < float(unusual[0].split()[3]) < 105


@pytest.mark.parametrize(("loss", "senders"), [(4.0, [0]), (1.5, []), (np.nan, []), (-4.0, []), (np.inf, [0])])
def test_a_reported_loss_counts_against_its_sender_alone(loss, senders):
    suspects, unusual = find_suspect_and_unusual_senders(lambda rows, _: rows, losses=[loss] + [1.0] * (N - 1))
    assert (suspects, list(unusual)) == ({}, senders)


def test_no_claim_hides_a_reversed_update():
    claims = {"sizes": [1e300] + [1] * (N - 1), "losses": [1e-9] + [1.0] * (N - 1)}
    assert list(
        find_suspect_and_unusual_senders(lambda rows, _: replace_first_updates(rows, -rows[0]), **claims)[0]
    ) == [0]


def test_a_sender_that_undoes_the_progress_is_suspect_although_the_others_cancel():
    def undo_progress_from_round_5(rows, round):
        if round < 5:
            return rows
        rest = rows - rows.mean(0) + 0.2 * COMMON_UPDATE
        return replace_first_updates(rest, rest[0] - COMMON_UPDATE)

    assert list(find_suspect_and_unusual_senders(undo_progress_from_round_5, 20)[0]) == [0]


def test_a_few_large_coordinates_do_not_decide():
    """The biases of the classes point against each other at sites with other classes."""
    bias = np.zeros(D)
    bias[:2] = 100
    assert find_suspect_and_unusual_senders(lambda rows, _: replace_first_updates(rows + bias, rows[0] - bias)) == (
        {},
        {},
    )


def test_a_late_long_update_is_evidence_although_earlier_ones_were_longer():
    def enlarge_first_update_from_round_50(rows, round):
        return replace_first_updates(rows, rows[0] * (8 if round >= 50 else 1)) / (1 if round < 3 else 20)

    assert list(find_suspect_and_unusual_senders(enlarge_first_update_from_round_50, 55)[0]) == [0]


def test_the_state_of_version_0_3_goes_on():
    entry = {"rounds": 9, "score": 0.9, "cosine": 0.3, "length": 1.0, "evidence": "its updates are zero"}
    before = {node: entry | {"is_suspect": node == 0, "score": 0.9 * (node == 0)} for node in range(N)}
    state = judge_updates(COMMON_UPDATE + np.random.default_rng(1).normal(size=(N, D)), range(N), before)
    assert list_suspects(state) == {0: "its updates are zero"}


def test_two_senders_are_not_compared():
    assert list_suspects_per_round(lambda rows, _: replace_first_updates(rows, -100 * rows[1]), n=2)[-1] is None


@settings(max_examples=40, derandomize=True, deadline=None)
@given(arrays(np.float64, (5, 4), elements=st.floats(allow_nan=False)), st.lists(st.floats(), min_size=5, max_size=5))
def test_any_rows_without_nan_leave_a_finite_state(rows, claims):
    state = judge_updates(rows, range(5), {}, claims, claims)
    values = [value for entry in state.values() for value in entry.values() if not isinstance(value, str)]
    assert all(np.isfinite(value).all() for value in values)


@pytest.mark.parametrize("size", [1, 2048, 2049, 10_000])
def test_the_sample_is_small_and_spans_all_coordinates(size):
    sample = range(size)[choose_coordinates(size)]
    assert len(sample) <= 2048
    assert sample[0] == 0
    assert sample[-1] >= size - 5
