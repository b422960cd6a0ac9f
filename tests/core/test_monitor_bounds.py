"""Each threshold by which the monitor warns of a round or notes a change of a sender, from both sides."""

from math import inf
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from byzflow.aggregation.memory import absent_senders
from byzflow.aggregation.memory.exclusion import list_damped, list_exclusions, list_harmful, may_change_in_absence
from byzflow.aggregation.monitor import changes, opposition, suspects, update_warnings
from byzflow.aggregation.monitor.claims import find_median_claim, shift_losses
from byzflow.aggregation.monitor.comparison import compare_updates
from byzflow.aggregation.monitor.concentration import describe_concentration
from byzflow.aggregation.monitor.sample import sample_updates
from byzflow.aggregation.monitor.senders import Standings
from byzflow.aggregation.monitor.update_warnings import Observation, UpdateWarnings
from byzflow.aggregation.state import ByNode
from byzflow.registry.spec import parse
from byzflow.rows import Rows
from byzflow.verdicts.evidence import STRONG, WEAK, Evidence, Source

HOST = SimpleNamespace(validation_advice="")


def list_warnings(sample, rounds, f=2, spec="screened_mean", monitor=None):
    updates = Observation(range(len(sample)), sample, lambda: Rows.of(sample))
    monitor = monitor or UpdateWarnings()
    return [monitor.list_warnings(parse(spec, f=f), f, updates, {}, None, HOST) for _ in range(rounds)]


@pytest.mark.parametrize(("senders", "earlier_rounds", "is_warned"), [(4, 0, False), (5, 2, True), (5, 3, False)])
def test_zero_updates_of_more_than_2f_senders_are_warned_of_in_the_first_rounds(senders, earlier_rounds, is_warned):
    watcher = UpdateWarnings()
    list_warnings(np.ones((5, 2)), earlier_rounds, monitor=watcher)
    assert list_warnings(np.zeros((senders, 2)), 1, monitor=watcher) == [[update_warnings.UNCHANGED] * is_warned]


@pytest.mark.parametrize(
    ("size", "changed", "offset", "is_sparse"),
    [
        (200, 49, 30, True),
        (200, 50, 30, False),
        (199, 49, 30, False),
        (200, 28, 3, False),
        (200, 27, 3, True),
    ],
)
def test_updates_are_sparse_if_they_change_under_a_quarter_and_differ_in_where(size, changed, offset, is_sparse):
    sample = np.array([np.roll(np.arange(size) < changed, row * offset) for row in range(5)], float)
    assert list_warnings(sample, 4) == [[], [], [update_warnings.SPARSE] * is_sparse, []]


@pytest.mark.parametrize(("rounds", "is_compared"), [(2, False), (3, True)])
def test_senders_count_as_compared_after_three_rounds(rounds, is_compared):
    evidence = {0: {"rounds": rounds}}
    standings = Standings()
    standings.update([0], {}, evidence)
    assert standings.is_compared == (suspects.list_suspects(evidence) is not None) == is_compared


@pytest.mark.parametrize(("copies", "senders", "count"), [(2, 4, 2), (2, 5, 0), (1, 2, 0)])
def test_half_of_the_updates_count_as_identical(copies, senders, count):
    sample = np.array([[1.0, 2 + max(row - copies + 1, 0)] for row in range(senders)])
    assert update_warnings.count_identical(sample) == count


@pytest.mark.parametrize(("copies", "senders", "are_copies"), [(2, 5, True), (2, 4, False), (1, 5, False)])
def test_only_a_minority_can_be_copies(copies, senders, are_copies):
    sample = np.eye(senders)[np.maximum(np.arange(senders) - copies + 1, 0)]
    assert compare_updates(sample, None, [True] * senders).copies[0] == are_copies


@pytest.mark.parametrize(("third", "is_balanced"), [(3.0, False), (2.9, True)])
def test_updates_are_balanced_if_their_sum_is_under_three_quarters_of_one(third, is_balanced):
    assert compare_updates(np.array([[4.0], [-4], [third]]), None, [True] * 3).is_balanced == is_balanced


@pytest.mark.parametrize(
    ("usual", "support", "magnitude", "is_named"),
    [
        (3000, 149, 4, True),
        (2999, 149, 4, False),
        (3000, 150, 4, False),
        (3000, 149, 3, False),
    ],
)
def test_an_update_is_concentrated_on_a_twentieth_with_three_times_the_magnitude(usual, support, magnitude, is_named):
    rows = torch.zeros(3, 3000, dtype=torch.float64)
    rows[:2, :usual] = 1
    rows[2, :support] = magnitude
    assert ("node c " in describe_concentration(parse("krum", f=0), "abc", lambda: Rows.of(rows))) == is_named


@pytest.mark.parametrize(("changed", "sampled"), [(2048, 2048), (2049, 1366)])
def test_the_sample_skips_frozen_arrays_if_they_are_half_of_the_model(changed, sampled):
    model = [np.zeros(4096 - changed), np.ones(changed)]
    assert sample_updates([model] * 3)[0].shape == (3, sampled)


@pytest.mark.parametrize(("moves", "expected"), [([0.19] * 3, 3), ([0.2] * 3, 0), ([0, 0, 9], 2), ([0, 0, 9, 9], 0)])
def test_models_repeat_if_most_of_them_move_by_under_a_tenth_of_their_update(moves, expected):
    states = [{"model": np.array([move])} for move in moves]
    assert sum(changes.find_repeats(states, np.zeros((len(moves), 1)), np.full((len(moves), 1), 2.0))) == expected


@pytest.mark.parametrize(("repeats", "senders", "is_stale"), [(2, 5, True), (2, 4, False)])
def test_only_a_minority_with_unchanged_models_is_stale(repeats, senders, is_stale):
    states = [{"checksum": int(row >= repeats), "last norm": 2} for row in range(senders)]
    changes.track_checksums(states, [0] * senders, [1] * senders)
    assert states[0]["is stale"] == is_stale


@pytest.mark.parametrize(("loss", "is_small"), [(3, True), (3.1, False), (0, None), (inf, None)])
def test_a_loss_is_small_up_to_three_fifths_of_the_first(loss, is_small):
    state = {}
    changes.track_loss(state, loss, 1, first_loss=5)
    assert state.get("has small loss") == is_small


@pytest.mark.parametrize(
    ("norms", "has_jump"),
    [
        ([1] * 5 + [2], False),
        ([1] * 5 + [2.1], True),
        ([1] * 4 + [2.1], False),
        ([4] * 5 + [8.1], True),
        ([1] * 5 + [2.1, 1.42], True),
        ([1] * 5 + [2.1, 1.41], False),
        ([1, 2, 1, 2, 1, 4], False),
    ],
)
def test_a_norm_jumps_if_it_doubles_after_five_steady_rounds(norms, has_jump):
    state = {}
    for norm in norms:
        changes.track_level(state, changes.NORM, norm, norm)
    assert state["has norm jump"] == has_jump


@pytest.mark.parametrize(
    ("rounds", "overlap", "cosine", "is_abrupt"),
    [
        (3, 0, 0.19, True),
        (2, 0, 0.19, False),
        (3, 0, 0.2, False),
        (3, 0.25, -0.25, False),
        (3, 0.25, -0.26, True),
        (3, 0.9, -1.01, True),
    ],
)
def test_a_direction_is_new_if_its_cosine_falls_further_than_senders_overlap(rounds, overlap, cosine, is_abrupt):
    state = {"cosines": rounds, "usual cosine": 0.75, "overlap": overlap}
    assert changes._is_abrupt(state, cosine, common_drop=0.25) == is_abrupt


@pytest.mark.parametrize(("usual", "limit"), [(0.5, 0.04 - 0.15), (0.0, -0.15)])
def test_an_opponent_agrees_clearly_less_than_the_median_and_than_non_iid_data(usual, limit):
    assert opposition.find_opponents([usual, usual, usual, limit, limit - 0.01]) == {4}


def test_a_sender_starts_reversed_if_it_opposes_three_quarters_of_the_overlap():
    states = [{"rounds": rounds, "overlap": 0.5} for rounds in (0, 0, 1)]
    opposition.mark_reversed_starts(states, [-0.375, -0.376, -0.376])
    assert ["has reversed" in state for state in states] == [False, True, False]


@pytest.mark.parametrize(
    ("usual", "own", "facts", "resembles"),
    [
        ([[2, 0], [-2, 0]], [-1, 0], {}, True),
        ([[2, 0], [-2, 0]], [-1, 0], {"doubted": {0, 1}}, False),
        ([[2, 0], [-2, 0]], [1, 4], {}, True),
        ([[2, 0], [-2, 0]], [1, 5], {}, False),
        ([[2, 0], [-2, 0]], [1, 4], {"raises_loss": True}, False),
        ([[2, 0], [-2, 0]], [4, -1], {}, True),
        ([[2, 0], [-2, 0]], [3, -1], {}, False),
    ],
)
def test_another_prevalence_lies_on_the_line_of_the_others_and_does_not_undo_progress(usual, own, facts, resembles):
    facts = {"doubted": {0}, "raises_loss": False, "has_reversed": False} | facts
    directions = np.array([own, *usual], float)
    assert opposition.resembles_other_prevalence(directions, np.array([0, 1.0]), 0, **facts) == resembles


@pytest.mark.parametrize(("claims", "median"), [([1, 2, 0, inf], 0), ([1, 2, 3, inf], 2), ([1, 2, -1], 1)])
def test_claims_have_a_median_if_most_are_finite_and_positive(claims, median):
    assert find_median_claim(claims) == median


@pytest.mark.parametrize(
    ("senders", "zeros", "is_compared"), [(2, 0, False), (3, 0, True), (4, 2, True), (5, 3, False)]
)
def test_three_senders_are_compared_if_half_of_them_trained(senders, zeros, is_compared):
    sample = np.arange(1.0, senders + 1)[:, None] * (np.arange(senders) >= zeros)[:, None]
    assert (suspects.ALL_SENDERS in suspects.judge_updates(sample, range(senders), {})) == is_compared


def test_a_sender_is_damped_or_harmful_only_above_its_limit():
    operator = parse("vetted_mean", f=1)
    state = {"recent_damping": {0: np.array(0.7), 1: np.array(0.71)}, "harm_score": {0: np.array(0), 1: np.array(0.1)}}
    assert list_damped(operator, state, range(3)) == list_harmful(operator, state, range(3)) == [1]


def test_only_a_rule_with_state_of_a_sender_lists_exclusions():
    operator = parse("vetted_mean", f=1)
    assert list_exclusions(operator, {}) is None
    assert list_exclusions(operator, {"decision": ByNode({0: torch.tensor([3.0])})}, [0, 1]).keys() == {0}
    assert not any(may_change_in_absence(parse(spec, f=1)) for spec in ("vetted_mean", "median", "foolsgold"))


@pytest.mark.parametrize(("round_size", "kept"), [(1, 2000), (201, 2010)])
def test_the_evidence_of_2000_senders_or_of_ten_rounds_is_kept(round_size, kept):
    evidence = ByNode.fromkeys(range(2020), {"length": 1, "score": 0})
    absent_senders.shorten_evidence(evidence, round_size)
    assert list(evidence) == list(range(2020 - kept, 2020))


def make_update(**facts):
    usual = {"norm": 1, "length": 1, "size": 1, "loss": 1, "cosine": 1, "median_cosine": 1, "min_cosine": 0}
    return suspects._Update(**usual | facts, is_copy=False)


@pytest.mark.parametrize(
    ("source", "size", "length", "is_explained"),
    [
        (Source.EXTREME_NORM, 3.5, 1, False),
        (Source.EXTREME_NORM, 4, 14, True),
        (Source.EXTREME_NORM, 4, 14.1, False),
        (Source.EXTREME_NORM, 1000, 3500, True),
        (Source.EXTREME_NORM, 1001, 21, True),
        (Source.EXTREME_NORM, 1001, 21.1, False),
        (Source.NEW_DIRECTION, 8, 3.9, True),
        (Source.NEW_DIRECTION, 8, 4, False),
    ],
)
def test_a_claimed_size_explains_a_norm_only_while_it_is_credible(source, size, length, is_explained):
    assert make_update(size=size, length=length).is_explained_by_size(source) == is_explained


@pytest.mark.parametrize(("norm", "length", "is_long"), [(12, 7.1, False), (12.1, 7.1, True), (12.1, 7, False)])
def test_an_update_is_long_if_it_has_doubled_and_is_far_above_the_median(norm, length, is_long):
    state = dict(suspects.NEW_SENDER)
    suspects._track_sizes(state, make_update(norm=norm, length=length, size=2), peak_norm=3)
    assert state["is_long"] == is_long


@pytest.mark.parametrize(
    ("rounds", "facts", "note"),
    [
        (3, {"loss": 2.5, "score": 0.12, "length": 2.5}, ""),
        (3, {"loss": 2.6}, "median loss"),
        (2, {"loss": 2.6}, ""),
        (3, {"score": 0.13}, "earlier evidence"),
        (3, {"length": 2.6}, "usual size"),
        (2, {"longest": 10}, ""),
        (2, {"longest": 11}, "bad batch"),
    ],
)
def test_a_sender_is_unusual_beyond_each_ratio_from_its_third_round(rounds, facts, note):
    state = suspects.NEW_SENDER | {"rounds": rounds, "evidence": "earlier evidence", "source": "norm"} | facts
    _, text = suspects._describe_unusual(state, make_update(), None)
    assert note in text
    assert bool(text) == bool(note)


def test_a_sender_with_strong_evidence_is_suspect_only_from_its_third_round():
    state = dict(suspects.NEW_SENDER)
    standings = []
    for _ in range(3):
        suspects.judge_sender(state, make_update(has_extreme_loss=True), False, suspects.NO_VALIDATION)
        standings.append(state["is_suspect"])
    assert standings == [False, False, True]


def test_a_loss_below_three_fifths_of_the_first_is_not_compared():
    before = {suspects.ALL_SENDERS: {"first loss": 5}}
    states = suspects.judge_updates(np.eye(5), range(5), before, losses=[1, 1, 1, 3, 4])
    assert [states[node]["loss"] for node in range(5)] == [1, 1, 1, 1, changes.add_to_mean(1, 4)]


@pytest.mark.parametrize(("sizes", "is_excused"), [([2, 2, 7], [False] * 3), ([2, 3, 8], [True, False, True])])
def test_only_sizes_over_three_and_a_half_times_apart_excuse_a_direction(sizes, is_excused):
    updates = [make_update(size=size) for size in sizes]
    suspects._mark_size_effects([{}, {}, {}], updates, np.ones((3, 2)), peak_norm=1)
    assert [update.may_differ_in_size for update in updates] == is_excused


@pytest.mark.parametrize(("f", "are_charged"), [(0, False), (1, True), (2, False)])
def test_the_monitor_charges_opponents_only_if_they_outnumber_f(f, are_charged):
    updates = [make_update() for _ in range(5)]
    directions = np.eye(5, changes.MAX_COORDINATES)
    suspects._mark_opponents(updates, directions, -directions[0] - directions[1], [-1, -1, 1, 1, 1], f)
    assert [update.opposition is not None for update in updates] == [are_charged] * 2 + [False] * 3


def test_an_old_sender_keeps_only_its_score_unless_it_is_suspect(monkeypatch):
    monkeypatch.setattr(absent_senders, "MIN_RECENT_SENDERS", 1)
    scores = {"short": None, "clean": 0, "scored": 1, "suspect": 1, "recent": 0}
    table = ByNode({node: torch.tensor([score or 0.0] + [0] * 5 + [1]) for node, score in scores.items()})
    table["short"] = torch.zeros(6)  # it was shortened before, so the search ends here
    state = {"sender_evidence": table, "recent_damping": ByNode.fromkeys(scores)}
    absent_senders.shorten_state(parse("screened_mean", f=1), state, {"suspect": {"is_suspect": True}}, 0)
    assert {node: len(entry) for node, entry in table.items()} == {"short": 6, "scored": 6, "suspect": 7, "recent": 7}
    assert list(state["recent_damping"]) == ["short", "suspect", "recent"]


@pytest.mark.parametrize(("departed", "kept"), [(2, [0, 1, 8, 9]), (3, [1, 2, 8, 9])])
def test_a_rule_remembers_as_many_departed_senders_as_it_has_members(departed, kept):
    state = {"history": ByNode.fromkeys([*range(departed), 8, 9])}
    absent_senders.drop_departed(parse("foolsgold"), state, members={8, 9})
    assert list(state["history"]) == kept


def test_a_sender_that_repeats_its_model_while_the_others_move_is_stale():
    evidence = {}
    for number in range(2):
        sample = (1 + number) * (1 + np.eye(3))
        evidence = suspects.judge_updates(sample, range(3), evidence, exclusions={}, checksums=[9, number, number])
    assert [evidence[node]["is stale"] for node in range(3)] == [True, False, False]


@pytest.mark.parametrize(("agreement", "is_lacking"), [(0.15, False), (0.14, True)])
def test_a_run_lacks_agreement_until_one_round_has_shown_some(agreement, is_lacking):
    evidence = {suspects.ALL_SENDERS: {"agreement": agreement}}
    assert suspects.lacks_agreement(evidence) == is_lacking
    assert suspects.lacks_agreement(suspects.judge_updates(np.eye(3), range(3), evidence)) == is_lacking
    assert not suspects.lacks_agreement(suspects.judge_updates(np.ones((3, 3)), range(3), evidence))


@pytest.mark.parametrize(
    ("usual", "has_reversed", "resembles"),
    [
        ([[9, 2], [5, 0], [9, 0], [5, 2]], True, True),
        ([[9, 1.5], [5, -1.5], [9, -1.5], [5, 1.5]], True, False),
        ([[9, 1.5], [5, -1.5], [9, -1.5], [5, 1.5]], False, True),
    ],
)
def test_the_others_must_differ_along_their_line(usual, has_reversed, resembles):
    directions = np.array([[-1, 0], *usual], float)
    assert opposition.resembles_other_prevalence(directions, np.zeros(2), 0, {0}, False, has_reversed) == resembles


OPPOSED = {"cosine": -0.25, "median_cosine": 0.5, "min_cosine": 0.25}
DISAGREES = Evidence(Source.AGREEMENT, STRONG, agreement=-0.5)


@pytest.mark.parametrize(
    ("facts", "state", "strength", "source"),
    [
        (OPPOSED, {}, 0.5, Source.PROGRESS),
        (OPPOSED | {"length": 1.5}, {}, 0.75, Source.PROGRESS),
        (OPPOSED | {"length": 0.5}, {}, 0.5, Source.PROGRESS),
        (OPPOSED | {"length": 3}, {}, STRONG, Source.PROGRESS),
        (OPPOSED | {"length": 3, "size": 2}, {}, 0.75, Source.PROGRESS),
        (OPPOSED | {"has_progress": False}, {}, 0, None),
        (OPPOSED | {"size": 4, "may_differ_in_size": True}, {}, 0, None),
        (OPPOSED | {"is_repeat": True}, {}, 0, None),
        (OPPOSED | {"is_screened": True}, {}, WEAK, Source.PROGRESS),
        (OPPOSED | {"is_screened": True}, {"is_suspect": True}, 0, None),
        (OPPOSED | {"is_screened": True, "may_differ_in_prevalence": True}, {}, 0, None),
        (OPPOSED | {"is_screened": True, "length": 3, "exclusion": DISAGREES}, {}, STRONG, Source.PROGRESS),
        (
            OPPOSED | {"length": 3, "exclusion": Evidence(Source.CONCENTRATION, STRONG)},
            {},
            STRONG,
            Source.CONCENTRATION,
        ),
        ({"exclusion": DISAGREES}, {}, STRONG, Source.AGREEMENT),
        ({"exclusion": DISAGREES, "may_differ_in_size": True}, {}, 0, None),
        ({"exclusion": DISAGREES, "may_differ_in_prevalence": True}, {}, 0, None),
        ({"exclusion": DISAGREES, "may_differ_in_prevalence": True}, {"is_suspect": True}, STRONG, Source.AGREEMENT),
        ({"exclusion": Evidence(Source.GROUP, STRONG)}, {}, 0, None),
        ({"opposition": DISAGREES}, {}, STRONG, Source.AGREEMENT),
        ({"length": 0}, {}, STRONG, Source.ZERO),
        ({"length": 10}, {"is_long": True}, STRONG, Source.NORM),
        ({"length": 11}, {"is_long": True}, changes.EXTREME_STRENGTH, Source.NORM),
        ({}, {"is stale": True}, changes.EXTREME_STRENGTH, Source.STALE),
        ({}, {"has loss jump": True}, STRONG, Source.LOSS_JUMP),
        ({}, {"has loss jump": True, "has small loss": True}, 0.6, Source.LOSS_JUMP),
        ({}, {"changed rounds": 1, "cosine drop": 0.4}, 0.5, Source.NEW_DIRECTION),
        ({}, {"changed rounds": 1, "cosine drop": 1.6}, STRONG, Source.NEW_DIRECTION),
        ({}, {"has norm jump": True}, 0.6, Source.NORM_JUMP),
        ({}, {"has concentration jump": True}, 0.6, Source.CONCENTRATION_JUMP),
    ],
)
def test_a_score_moves_a_fifth_towards_the_strongest_evidence_that_nothing_explains(facts, state, strength, source):
    state = suspects.NEW_SENDER | state
    suspects.judge_sender(state, make_update(**facts), False, suspects.NO_VALIDATION)
    assert (state["score"], state.get("source")) == (pytest.approx(strength / 5), source)


@pytest.mark.parametrize(
    ("state", "is_trusted", "note"),
    [
        ({}, False, "in 1 round,"),
        ({"zero rounds": 1, "longest": 11}, False, "in 2 rounds, and one with 11"),
        ({"is_suspect": True}, False, ""),
        ({}, True, ""),
    ],
)
def test_a_sender_that_has_trained_and_now_sends_zeros_is_noted_and_not_compared(state, is_trusted, note):
    before = {0: suspects.NEW_SENDER | {"has trained": True, "rounds": 4, "score": 0.5} | state}
    after = suspects.judge_updates(np.tri(4, k=-1), range(4), before, trusted=[0] * is_trusted)
    assert note in after[0]["note"]
    assert (bool(after[0]["note"]), after[0]["rounds"], after[0]["score"]) == (bool(note), 5, 0 if is_trusted else 0.5)


def test_a_changed_direction_is_followed_until_the_old_one_returns():
    states = [{} for _ in range(3)]
    usual = np.eye(3, 8)
    counts = []
    for sign in (1, 1, 1, 1, -1, -1, 1):
        changes.track_directions(states, usual * [[sign], [1], [1]])
        counts.append(states[0].get("changed rounds", 0))
    assert counts == [0, 0, 0, 0, 1, 2, 0]
    assert [states[0][key] for key in ("cosine drop", "usual cosine", "cosines")] == pytest.approx([2, 1, 4])
    assert ["has reversed" in state for state in states] == [True, False, False]
    assert states[1]["direction"][1] == pytest.approx((1 - 0.7**7) / 0.3)


@pytest.mark.parametrize("key", ["score", "note", "longest"])
def test_an_old_sender_with_any_evidence_keeps_it_in_short(key, monkeypatch):
    monkeypatch.setattr(absent_senders, "MIN_RECENT_SENDERS", 0)
    state = suspects.NEW_SENDER | {key: 1}
    evidence = ByNode(usual=state, suspect=state | {"is_suspect": True})
    absent_senders.shorten_evidence(evidence, 0)
    assert evidence == {"usual": {key: 1}, "suspect": state | {"is_suspect": True}}


@pytest.mark.parametrize(
    ("losses", "spread", "shifted", "new_spread"),
    [
        ([0, 1, 2], None, [0, 1, 2], None),
        ([-1, 0, 1], None, [5, 6, 7], 1),
        ([-1, 4, 5, 5, 6], None, [0, 5, 6, 6, 7], 1),
        ([-1.1, 4, 5, 5, 6], None, [-1.1, 4, 5, 5, 6], None),
        ([1], None, [1], None),
        ([-9, -8, -7], None, [7, 8, 9], 1),
        ([0, 1, 2], 6, [29, 30, 31], 5),
        ([-1, 0, inf, inf], None, [-1, 0, inf, inf], None),
    ],
)
def test_losses_are_shifted_once_a_usual_one_of_a_finite_majority_is_negative(losses, spread, shifted, new_spread):
    assert shift_losses(losses, spread) == (pytest.approx(shifted), pytest.approx(new_spread))


def test_updates_too_small_to_measure_make_no_other_one_concentrated():
    rows = torch.full((3, 3000), 1e-90, dtype=torch.float64)
    rows[2] = 1
    assert describe_concentration(parse("krum", f=0), "abc", lambda: Rows.of(rows)) == ""
