"""A verdict states its limits, and reports lost steps and clipped sites."""

import json
import re
from dataclasses import dataclass, fields
from typing import ClassVar

import numpy as np
import pytest

import byzflow
from byzflow.aggregation.monitor.suspects import judge_updates, list_suspects
from byzflow.operators import Exclusion, Source, make_exclusion
from byzflow.verdicts.rounds import Round
from byzflow.verdicts.verdict import judge_rounds


def run_rounds_and_make_verdict(server, factors, rounds=12, noise=1.0):
    """Each sender sends its factor times a noisy common update, or nothing for None."""
    for rows in 1 + noise * np.random.default_rng(0).normal(size=(rounds, len(factors), 400)):
        server.aggregate({k: None if factor is None else factor * rows[k] for k, factor in enumerate(factors)}, start=0)
    return byzflow.make_verdict(server)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("n", "f", "faulty"), [(5, 1, 2), (9, 1, 4), (40, 3, 12)])
def test_more_opponents_than_f_are_all_suspect(n, f, faulty):
    verdict = run_rounds_and_make_verdict(byzflow.RobustServer(f=f), [-1] * faulty + [1] * (n - faulty))
    assert set(verdict.suspects) == {f"node {k}" for k in range(faulty)}
    assert f'RobustServer("auto", f={faulty})' in verdict.lines()[0]


@pytest.mark.parametrize("rule", ["auto", "trimmed_mean"])
def test_a_quiet_verdict_says_what_it_cannot_show(rule):
    assert "backdoor" in str(run_rounds_and_make_verdict(byzflow.RobustServer(rule, 1), [1] * 5))
    verdict = run_rounds_and_make_verdict(byzflow.RobustServer(rule, 1), [1] * 5, noise=8)
    assert "validation data" in verdict.checks


def test_weak_evidence_that_has_faded_is_listed_with_one_caveat():
    facts = [dict.fromkeys("ab", "odd")] * 6 + [{}] * 6
    rounds = [Round(k, "abcde", suspects={}, unusual=fact, basis={"f": 1}) for k, fact in enumerate(facts, 1)]
    verdict = judge_rounds(rounds)
    assert [entry.participant for entry in verdict.entries] == ["a", "b"]
    assert str(verdict).count("weak evidence") == str(verdict).count("Next") == 1


def test_a_site_that_the_loss_often_dropped_stands_out():
    rounds = []
    for number, loss in enumerate([2, 1, 0.5, 0.6, 0.7, 0.8, 0.8, 0.8, 0.9], 1):
        weights = {"a": number % 3, "b": 1, "c": 1}
        rounds.append(Round(number, "abc", weights, suspects={}, basis={"first_loss": 2, "loss": loss}))
    assert "best" not in judge_rounds(rounds).checks
    rounds[-1].basis["next_loss"] = 1.1
    verdict = judge_rounds(rounds)
    assert "unusual: a: not used in 3 of 9 rounds" in str(verdict)
    assert re.findall(r"\d\S* (?=at)", verdict.checks) == ["2 ", "0.5 ", "1.1 "]


@pytest.mark.parametrize(("together", "is_exceeded"), [(2, False), (11, True)])
def test_final_suspects_count_since_their_fault_began(together, is_exceeded):
    rounds = []
    for number in range(1, 16):
        sample = "abc" if number == together else "ab"[number % 2] + "cd"
        rounds.append(Round(number, sample, suspects=dict.fromkeys("ab" * (number > 12), "far"), basis={"f": 1}))
    assert ("protection" in judge_rounds(rounds).training) == is_exceeded


@pytest.mark.parametrize(
    ("count", "suspects", "is_advised"), [(900, {}, True), (150, {}, False), (900, {"a": ""}, False)]
)
def test_reported_counts_decide_the_advice_on_sizes(count, suspects, is_advised):
    examples = {"a": count, "b": 90, "c": 90}
    verdict = judge_rounds([Round(3, "abc", suspects=suspects, examples=examples, server="flower", validation="")])
    assert ('sizes="latest"' in str(verdict)) == is_advised


@pytest.mark.parametrize(("loss", "decay", "is_suspect"), [(3e5, 1, True), (900, 1, False), (1, 0.01, False)])
def test_only_an_extreme_loss_makes_a_suspect(loss, decay, is_suspect):
    evidence = {}
    for number, rows in enumerate(1 + np.random.default_rng(0).normal(size=(8, 3, 400))):
        evidence = judge_updates(rows, "abc", evidence, losses=[loss, decay**number, decay**number])
    assert ["units" in text for text in list_suspects(evidence).values()] == [True] * is_suspect


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("rule", "f", "is_idle"), [("auto", 3, True), ("median", 3, True), ("auto", 2, False)])
def test_lost_steps_are_reported_with_an_f_that_helps(rule, f, is_idle, caplog, tmp_path):
    server = byzflow.RobustServer(rule, f, audit_file=tmp_path / "audit.jsonl")
    run_rounds_and_make_verdict(server, [1] * 7, rounds=3)
    factors = [1] * 3 + [None] * 4
    verdict = run_rounds_and_make_verdict(server, factors)
    assert ("idle" in verdict.training) == is_idle
    assert "12 rounds" in verdict.lines()[0]
    assert "set f=1" in verdict.training["few replies"]
    assert "set f=1" in caplog.text
    assert byzflow.make_verdict(tmp_path / "audit.jsonl").lines() == verdict.lines()
    assert not run_rounds_and_make_verdict(byzflow.RobustServer(rule, 1), factors).training


def test_a_majority_that_stops_training_freezes_the_model():
    server = byzflow.RobustServer(f=2)
    run_rounds_and_make_verdict(server, [1] * 5)
    assert "idle" in run_rounds_and_make_verdict(server, [1, 1, 0, 0, 0]).training


@pytest.mark.medium
def test_a_clipped_large_site_is_reported_until_sizes_are_declared(caplog):
    factors = [3.3, 1, 1, 1, 1]
    assert "node 0" in run_rounds_and_make_verdict(byzflow.RobustServer(f=1), factors, 30).training["large sites"]
    assert caplog.text.count("with sizes") == 1
    assert not run_rounds_and_make_verdict(
        byzflow.RobustServer(f=1, sizes=dict(enumerate(factors))), factors, 30
    ).training


def test_a_lasting_damping_is_unusual_and_makes_no_suspect(caplog):
    server = byzflow.RobustServer(f=1)
    for rows in np.random.default_rng(0).normal(size=(40, 7, 400)):
        server.aggregate(dict(enumerate(rows)) | {0: np.ones(400)}, start=0)
    verdict = byzflow.make_verdict(server)
    assert not verdict.suspects
    assert "sum of the earlier steps" in {entry.participant: entry.reason for entry in verdict.entries}["node 0"]
    assert caplog.text.count("node 0 is unusual") == 1


@pytest.mark.medium
@pytest.mark.parametrize("fault", [-1, np.nan])
def test_a_repaired_site_has_recovered_until_it_fails_again(fault):
    server = byzflow.RobustServer(f=1)
    verdicts = [run_rounds_and_make_verdict(server, [factor, 1, 1, 1, 1], 18) for factor in (fault, 1, fault, 1)]
    assert ["recovered" in str(verdict) for verdict in verdicts] == [False, True, False, False]


@pytest.mark.medium
def test_a_rise_of_the_loss_is_relative_to_its_own_round():
    error = np.ones(50)
    sizes = []
    server = byzflow.RobustServer(server_loss=lambda step: np.square(error + step).mean())
    for rows in 1 + 0.2 * np.random.default_rng(0).normal(size=(40, 5, 50)):
        rows[0] *= -1
        outcome = server.aggregate(dict(enumerate(-0.05 * error * rows)), start=0)
        error += outcome.value
        sizes += map(float, re.findall(r"by (\S+)%", outcome.excluded.get(0, "")))
    assert len(sizes) > 15
    assert max(sizes) == pytest.approx(4, abs=1)


@pytest.mark.parametrize(("metric", "bad", "usual"), [("dice", 8, 85), ("dice_loss", 0.9, 0.1), ("recall", 0.1, 0.8)])
def test_a_gap_in_a_metric_that_is_not_comparable_is_only_mentioned(metric, bad, usual):
    reports = {name: {"examples": 120, metric: bad if name == "a" else usual} for name in "abc"}
    verdict = judge_rounds([Round(3, "abc", suspects={}, evaluations=reports, evaluation_medians=reports["b"])])
    assert not verdict.findings
    assert re.findall(r"(\w) reports", str(verdict)) == ["a"]


def test_a_verdict_is_rebuilt_from_its_json():
    verdict = run_rounds_and_make_verdict(byzflow.RobustServer(f=1), [-1, 1, 1, 1, 1])
    data = json.loads(json.dumps(verdict.as_dict()))
    assert str(byzflow.Verdict(**{field.name: data[field.name] for field in fields(verdict)})) == str(verdict)


class ExclusionWithEvidence(Exclusion):
    evidence = "a user's attribute"


@pytest.mark.parametrize(
    "reason", [ExclusionWithEvidence("\x1b[2Jodd"), make_exclusion(Source.OTHER, True, reason="\x1b[2Jodd")]
)
def test_names_and_reasons_reach_the_log_without_escape_codes(reason, caplog):
    @dataclass(frozen=True)
    class MeanWithoutFirstSender(byzflow.Mixing):
        name: ClassVar[str] = "skip_first"
        is_first = byzflow.sender_state()

        def weights(self, gram, state):
            state.is_first[0] = 1
            return gram.mean_of(range(1, gram.n))

        def explain_exclusion(self, state):
            return reason if state.is_first else None

    server = byzflow.RobustServer(MeanWithoutFirstSender())
    for rows in 1 + np.random.default_rng(0).normal(size=(4, 3, 50)):
        outcome = server.aggregate(dict(zip(["\x1b[2Ja", "b", "c"], rows, strict=True)), start=0)
    assert "odd" in outcome.suspects["\x1b[2Ja"]
    assert "is excluded" in caplog.text
    assert all(message.isprintable() for message in caplog.messages)
