"""The verdict of rounds: its findings, its ten lines, and what it says of the training."""

import json
import math
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import byzflow
from byzflow.errors import ArgumentError
from byzflow.pages.verdict_page import render_verdict
from byzflow.records.record import RoundRecord
from byzflow.verdicts.conversion import convert_record
from byzflow.verdicts.round_log import RoundLog
from byzflow.verdicts.rounds import Round, find_low_shares
from byzflow.verdicts.verdict import judge_rounds, needs_attention

NAMES = ("north", "south", "east")
LOW_EAST_WEIGHTS = {"north": 0.5, "south": 0.495, "east": 0.005}


def make_rounds(count, **fields):
    return [Round(number, NAMES, **{"suspects": {}, **fields}) for number in range(1, count + 1)]


def test_a_peaceful_run_says_that_nobody_stood_out_only_if_updates_were_compared():
    assert "none of 3 participants stood out" in str(judge_rounds(make_rounds(5)))
    assert "no evidence" in str(judge_rounds(make_rounds(5, suspects=None)))
    assert "needs 3 rounds" in str(judge_rounds(make_rounds(2, suspects=None)))


def test_a_suspect_decides_the_one_next_step():
    advice = judge_rounds(make_rounds(5, suspects={"east": "far"})).advice
    assert "suspect" in advice
    assert judge_rounds(make_rounds(5, suspects={"east": "far"}, weights=LOW_EAST_WEIGHTS)).advice == advice
    weights = LOW_EAST_WEIGHTS | {"west": 0.5}
    both = judge_rounds([Round(k, list(weights), weights, suspects={"north": "far"}) for k in range(1, 6)]).advice
    assert both == advice


def test_a_low_share_gets_its_limits_and_is_no_suspicion():
    verdict = judge_rounds(make_rounds(5, weights=LOW_EAST_WEIGHTS))
    assert [(finding.participant, finding.kind) for finding in verdict.findings] == [("east", "low share")]
    assert verdict.suspects == []
    assert "test the model" in verdict.advice
    assert "attacker" not in str(verdict)


def test_a_small_declared_size_a_solver_and_selection_by_turns_give_no_low_share():
    assert not find_low_shares(
        make_rounds(40, weights=LOW_EAST_WEIGHTS, sizes={"north": 1000, "south": 1000, "east": 10})
    )
    assert not find_low_shares(make_rounds(40, weights=LOW_EAST_WEIGHTS, solver="running"))
    turns = [Round(k, weights={f"{node}": float(node == k % 11) for node in range(12)}) for k in range(70)]
    assert not find_low_shares(turns[:59])
    assert list(find_low_shares(turns)) == ["11"]


def test_the_log_has_one_line_for_each_change():
    log, suspects = RoundLog(), [None, {}, {"north": "far"}, {"north": "very far"}, *[{}] * 40]
    lines = [
        line
        for k, participants in enumerate(suspects, 1)
        for line in log.add_round(Round(k, NAMES, LOW_EAST_WEIGHTS, {}, participants))
    ]
    suspected, cleared, ignored = lines
    assert re.search(r"round 3\D*north\D*suspect\D*far", suspected)
    assert re.search(r"round 5\D*north\D*no longer", cleared)
    assert re.search(r"round 10\D*east\D*weight", ignored)
    entry = judge_rounds(log.rounds).entries[0]
    assert entry.updates.endswith("suspect from round 3 to 4")
    assert "Evidence: very far" in entry.format_line()


def test_a_node_of_a_graph_is_judged_by_its_neighbours_in_the_rounds_that_it_sent():
    equal, ignored = dict.fromkeys("012", 1 / 3), {"0": 0.5, "1": 0.5, "2": 0.0}

    def find_low_share_nodes(*graphs):
        reports = [RoundRecord(k, 0.0, (0, 1, 2), moved=moved) for k, moved in enumerate(graphs)]
        return list(find_low_shares([convert_record(report) for report in reports]))

    away = {"0": {"0": 0.9, "1": 0.1}, "1": {"0": 0.1, "1": 0.9}}
    assert find_low_share_nodes(dict.fromkeys("012", equal), *[away] * 9) == []
    assert find_low_share_nodes(*[dict.fromkeys("012", ignored)] * 9) == ["node 2"]


CHANCE_METRICS = {"accuracy": 0.5, "balanced_accuracy": 0.5, "recall/a": 1.0, "recall/b": 0.0}
TRAININGS = {
    "finished": ([1.0] + [0.5] * 19, {}, []),
    "overfitted": ([1.0, 0.2] + [1.5] * 18, {}, []),
    "falling": ([1 - k / 40 for k in range(20)], {}, ["improving"]),
    "NaN": ([1.0, math.nan], CHANCE_METRICS, ["diverged"]),
    "exploded": ([1.0, 50.0], {}, ["diverged"]),
    "one class": ([0.7] * 20, CHANCE_METRICS, ["constant"]),
    "no ranking": ([0.7] * 20, CHANCE_METRICS | {"accuracy": 0.95, "auc": 0.5}, ["constant"]),
    "rare class": ([0.7] * 20, CHANCE_METRICS | {"accuracy": 0.95, "auc": 0.9}, ["missed class"]),
    "regression": ([0.7] * 20, {"r2": -0.2}, ["constant"]),
}


@pytest.mark.parametrize("name", TRAININGS)
def test_the_state_of_the_training(name):
    losses, metrics, states = TRAININGS[name]
    verdict = judge_rounds([Round(k, NAMES, metrics={"loss": loss, **metrics}) for k, loss in enumerate(losses, 1)])
    assert list(verdict.training) == states
    assert ("class_weights" in str(verdict)) == (name == "rare class")


def test_the_advice_fits_the_solver_and_the_attackers():
    assert "training.lr" in str(judge_rounds(make_rounds(12, metrics={"r2": -1.0, "loss": 1.0})))
    solved = judge_rounds(make_rounds(12, metrics={"r2": -1.0, "loss": 1.0}, solver="converged"))
    assert "training.lr" not in str(solved)
    attacked = judge_rounds(make_rounds(12, metrics={"r2": -1.0, "loss": 1.0}, suspects={"east": "far"}))
    assert re.search("Next: check that f covers .* else try a tenth of training.lr", attacked.training["constant"])


def test_a_loss_that_falls_very_slowly_asks_for_a_larger_step():
    rounds = [Round(k, NAMES, metrics={"loss": 2.3 - k / 10_000, **CHANCE_METRICS}) for k in range(1, 21)]
    assert judge_rounds(rounds).training["constant"].endswith("Next: raise training.lr tenfold.")


@pytest.mark.parametrize("every", [1, 10])
def test_a_falling_loss_is_told_with_few_evaluations_too(every):
    rounds = [Round(k, NAMES, metrics={} if k % every else {"loss": 1 - k / 100}) for k in range(1, 51)]
    assert "fell by 16.7% since round 40" in judge_rounds(rounds).training["improving"]


def test_sampled_participants_with_too_few_rounds_get_no_clearance():
    rounds = [Round(k, ["north", "south", f"phone {k // 2}"], suspects={}) for k in range(2, 8)]
    assert judge_rounds(rounds).rarely_compared == 3
    assert "3 took part in fewer than 3 rounds" in str(judge_rounds(rounds))
    assert "fewer than" not in str(judge_rounds(make_rounds(2)))  # as after a resume


def test_a_suspicion_with_a_pause_tells_its_number_of_rounds():
    rounds = [Round(k, NAMES, suspects={"east": "far"} if k in (3, 4, 9) else {}) for k in range(1, 10)]
    assert "suspect in 3 rounds from round 3" in judge_rounds(rounds).entries[0].updates


def test_a_participant_that_was_silent_and_then_left_has_one_finding():
    rounds = [Round(1, NAMES, missing={"east": "no reply"}), Round(2, NAMES[:2], departed=["east"])]
    assert judge_rounds(rounds).lines()[1:] == ["missing: east: no reply (1 round); it left before round 2"]


def test_a_rejected_participant_has_no_low_share():
    verdict = judge_rounds(make_rounds(5, weights=LOW_EAST_WEIGHTS | {"east": 0.0}, rejected={"east": "NaN"}))
    assert [finding.kind for finding in verdict.findings] == ["rejected"]
    assert "rejection" in verdict.advice


def test_a_simulation_tells_the_attackers_that_were_not_named():
    verdict = judge_rounds(make_rounds(4, attackers=NAMES[1:], suspects={"east": "far"}))
    assert verdict.training["simulated"].endswith("Not reported: south.")


TEXTS = st.dictionaries(st.text(max_size=4), st.text(max_size=8), max_size=12)


@pytest.mark.medium
@settings(max_examples=30, derandomize=True, deadline=None)
@given(TEXTS, TEXTS, TEXTS, TEXTS)
def test_any_run_has_ten_printable_lines_at_most_with_each_kind(suspects, rejected, failed, missing):
    fields = {"suspects": suspects, "rejected": rejected, "failed": failed, "missing": missing}
    rounds = make_rounds(
        12, weights=LOW_EAST_WEIGHTS, problem="none", metrics=CHANCE_METRICS | {"loss": 1.0}, attackers=NAMES, **fields
    )
    verdict = judge_rounds(rounds)
    lines = str(verdict).splitlines()
    assert len(lines) <= 10
    assert all(line.isprintable() for line in lines)
    assert {entry.kind for entry in verdict.entries} <= {line.partition(":")[0] for line in lines}
    assert lines[-1].startswith("Simulated")
    assert json.loads(json.dumps(verdict.as_dict()))["lines"] == lines


def test_another_object_has_no_verdict():
    with pytest.raises(ArgumentError, match="got dict"):
        byzflow.make_verdict({})


def make_site_metrics(accuracy, samples=100):
    recalls = {"recall/no": accuracy, "recall/yes": accuracy}
    return {"samples": samples, "accuracy": accuracy, "balanced_accuracy": accuracy, **recalls}


@pytest.mark.parametrize(
    ("south", "east", "participants"),
    [
        (make_site_metrics(0.9), make_site_metrics(0.13), ["east"]),
        (make_site_metrics(0.9), {"samples": 100, "r2": -3.0}, ["east"]),
        (make_site_metrics(0.9), make_site_metrics(0.5), []),  # as with a rare class
        (make_site_metrics(0.9), make_site_metrics(0.13, samples=8), []),
        (make_site_metrics(0.9), make_site_metrics(math.nan), []),
        (make_site_metrics(0.13), make_site_metrics(0.13), []),
    ],
)
def test_a_site_is_named_where_the_model_is_worse_than_a_constant(south, east, participants):
    sites = {"0": make_site_metrics(0.9), "1": south, "2": east}
    report = RoundRecord(0, 0.0, (0, 1, 2), names=dict(enumerate(NAMES)), sites=sites, solver="running")
    verdict = judge_rounds([convert_record(report)])
    assert [finding.participant for finding in verdict.findings if finding.kind == "served badly"] == participants
    assert ("check the labels" in verdict.advice) == bool(participants)


def make_metrics_of_a_rare_outcome(share, auc):
    """The model always predicts "no", and this share of the site's labels is "yes"."""
    metrics = {"samples": 250, "accuracy": 1 - share, "recall/yes": 0.0}
    if share == 1:
        return metrics | {"balanced_accuracy": 0.0}
    return metrics | {"balanced_accuracy": 0.5, "auc": auc, "recall/no": 1.0}


@pytest.mark.parametrize(
    ("share", "auc", "is_named"),
    [
        (0.984, 0.35, True),
        (0.984, 0.6, True),
        (1, None, True),
        (0.7, 0.3, True),
        (0.02, 0.2, False),
        (0.7, 0.65, False),
        (0.9, 0.65, False),
        (0.9, 0.45, False),
    ],
)
def test_a_swapped_rare_outcome_is_named_and_other_class_shares_are_not(share, auc, is_named):
    healthy = make_metrics_of_a_rare_outcome(0.016, 0.65)
    sites = {"north": healthy, "south": healthy, "east": make_metrics_of_a_rare_outcome(share, auc)}
    verdict = judge_rounds([Round(1, list(sites), sites=sites)])
    assert [finding.participant for finding in verdict.findings] == (["east"] if is_named else [])


def test_a_loss_that_rests_on_a_few_rare_samples_names_no_site():
    losses = {"north": 0.045, "south": 0.048, "west": 0.047, "east": 0.12}
    sites = {name: make_metrics_of_a_rare_outcome(loss / 5, 0.65) | {"loss": loss} for name, loss in losses.items()}
    assert "east" not in str(judge_rounds([Round(1, list(sites), sites=sites)]))


def test_a_class_that_only_one_site_reports_is_shown_if_the_model_misses_it():
    healthy = make_site_metrics(0.9)
    sites = {"north": healthy, "south": healthy, "east": healthy | {"recall/burn": 0.0}}
    verdict = judge_rounds([Round(1, list(sites), sites=sites, metrics=healthy | {"loss": 0.3})])
    assert '"burn" (at east)' in verdict.training["missed class"]
    sites["west"] = sites["east"]
    assert "east" not in str(judge_rounds([Round(1, list(sites), sites=sites, metrics=healthy | {"loss": 0.3})]))


def test_the_model_is_judged_in_the_round_that_its_file_holds():
    rounds = [Round(k, NAMES, metrics={"r2": r2, "loss": 1 - r2}) for k, r2 in enumerate([0.1, 0.3, -0.2], 1)]
    assert "constant" in judge_rounds(rounds).training
    assert "constant" not in judge_rounds(rounds, kept_round=2).training


@pytest.mark.parametrize(("samples", "accuracy", "participants"), [(300, 0.14, ["east"]), (30, 0.86, [])])
def test_a_reversed_ranking_is_named_if_chance_cannot_explain_it(samples, accuracy, participants):
    usual = CHANCE_METRICS | {"samples": samples, "accuracy": 0.86, "auc": 0.73}
    sites = {"north": usual, "south": usual, "east": usual | {"accuracy": accuracy, "auc": 0.27}}
    verdict = judge_rounds([Round(1, NAMES, metrics=CHANCE_METRICS | {"loss": 1.0}, sites=sites)])
    assert [finding.participant for finding in verdict.findings] == participants
    assert ("constant" in verdict.training) == (not participants)


def test_the_number_of_participants_is_unknown_if_only_rejected_ones_are_listed():
    verdict = judge_rounds([Round(1, ["east"], rejected={"east": "NaN"}), Round(2)])
    assert verdict.participants is None
    assert "1 of the participants stood out" in str(verdict)


def test_all_findings_on_a_participant_share_one_entry():
    reason = "it raised the validation loss by 0.4%"
    fields = {"exclusions": {"east": reason}, "unusual": {"east": f"it is excluded, because {reason}"}}
    verdict = judge_rounds(make_rounds(20, weights=LOW_EAST_WEIGHTS | {"east": 0.0}, **fields))
    assert [finding.kind for finding in verdict.findings] == ["low share", "unusual"]
    assert not needs_attention(verdict)
    for text in str(verdict), render_verdict(verdict):
        for expected_text in "east", "not used in 20 of 20 rounds", "0.4%", "weak evidence":
            assert text.count(expected_text) == 1


def test_a_long_exclusion_is_reported_after_it_has_ended():
    early = make_rounds(10, weights=LOW_EAST_WEIGHTS | {"east": 0.0}, exclusions={"east": "far"})
    late = make_rounds(30, weights=dict.fromkeys(NAMES, 1 / 3))[10:]
    assert "unusual: east: not used in 10 of 30 rounds. Evidence: far" in str(judge_rounds(early + late))


def test_a_shortened_list_keeps_its_count_and_the_page_has_all():
    names = [f"<phone {k}>" for k in range(60)]
    verdict = judge_rounds([Round(1, names, suspects={}, unusual=dict.fromkeys(names, "long " * 200))])
    assert "60 of 60" in verdict.lines()[1]
    assert verdict.lines()[-2].endswith(f"and {60 - str(verdict).count('<phone')} more")
    assert render_verdict(verdict).count("&lt;phone") == 60
