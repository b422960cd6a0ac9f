"""`RobustServer` reports a failed protection, and absent senders add no overhead."""

import re
from collections import Counter
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pytest
import torch

import byzflow
from byzflow.aggregation.memory import absent_senders
from byzflow.operators import LossReport, Source, make_exclusion, param
from byzflow.verdicts.rounds import Round
from byzflow.verdicts.verdict import judge_rounds
from byzflow_aggregators.auto.adaptive_mean import AdaptiveMean


def aggregate_random_updates(server, senders, factors=None, seed=0):
    rows = 1 + 0.5 * np.random.default_rng(seed).normal(size=(len(senders), 60))
    return server.aggregate(
        {node: (factors or {}).get(node, 1) * row for node, row in zip(senders, rows, strict=True)}, start=0
    )


def run_rounds_and_make_verdict(server, factors=None, rounds=6):
    for seed in range(rounds):
        aggregate_random_updates(server, range(7), factors, seed)
    return byzflow.make_verdict(server)


@pytest.mark.parametrize(
    ("rule", "f", "remedy"),
    [
        ("screened_mean", 1, "f=2 or more"),
        ("auto", 1, ""),
        ("mean", 0, '"auto"'),
        ("auto", 2, ""),
        ("median", None, ""),
    ],
)
def test_more_suspects_than_f_begin_the_verdict(rule, f, remedy, caplog, tmp_path):
    verdict = run_rounds_and_make_verdict(
        byzflow.RobustServer(rule, f, audit_file=tmp_path / "audit.jsonl"), {0: -9, 1: -8}
    )
    assert len(verdict.suspects) == 2
    assert caplog.text.count("protection") == ("protection" in verdict.training) == bool(remedy)
    assert remedy in verdict.lines()[0]
    assert byzflow.make_verdict(tmp_path / "audit.jsonl").lines() == verdict.lines()


def test_only_the_suspects_of_one_round_count_against_its_f():
    suspects = dict.fromkeys("ab", "far")
    rounds = [Round(1, "abcde", suspects=suspects, basis={"f": 2}), Round(2, "acd", suspects=suspects, basis={"f": 1})]
    assert not judge_rounds(rounds).training
    text = judge_rounds([*rounds, Round(3, "abcd", suspects=suspects, basis={"f": 1})]).training["protection"]
    assert "No f covers half" in text
    assert "or more" not in text


@pytest.mark.parametrize(("losses", "is_failure"), [([1, 2, 5], True), ([1, 5, 1.2], False), ([-3, -2, -1], False)])
def test_a_validation_loss_that_ends_far_higher_begins_the_verdict(losses, is_failure):
    level = []
    server = byzflow.RobustServer(f=1, server_loss=lambda step: level[-1] + 0.01 * np.square(step - 1).mean())
    for loss in losses:
        level.append(loss)
        aggregate_random_updates(server, range(7))
    verdict = byzflow.make_verdict(server)
    assert ("has risen" in verdict.lines()[0]) == ("protection" in verdict.training) == is_failure
    assert not re.search("failed|faulty|No f", str(verdict))


def test_the_victim_of_a_copy_may_be_the_original():
    server = byzflow.RobustServer(f=2)
    for rows in 1 + np.random.default_rng(0).normal(size=(4, 7, 60)):
        server.aggregate(dict(enumerate(rows)) | {0: rows[1]}, start=0)
    assert str(byzflow.make_verdict(server)).count("either may be the original") == 2


@dataclass(frozen=True)
class MeanWithoutFirstSender(byzflow.Mixing):
    """Excludes the first sender for 12 calls, and doubts the loss from call `doubt` on."""

    name: ClassVar[str] = "without_first"
    needs_server_loss: ClassVar[bool] = True
    is_first = byzflow.sender_state()
    calls = byzflow.shared_state(0)
    source: str = param("of the evidence", "validation")
    doubt: int = param("a call", 99)

    def weights(self, gram, state, *, server_loss=None):
        state.is_first[0] = 1
        state.calls += 1
        return gram.mean_of(range(1, gram.n))

    def explain_exclusion(self, state):
        return make_exclusion(Source(self.source), True, size=0.1) if state.is_first and state.calls <= 12 else None

    def _report_server_loss(self, state):
        return LossReport(warning="the loss may be unsuitable." if state.calls >= self.doubt else "")


@pytest.mark.parametrize(
    ("rule", "suspects"),
    [
        (MeanWithoutFirstSender(), ["node 0"]),
        (MeanWithoutFirstSender("group"), []),
        (MeanWithoutFirstSender(doubt=8), []),
    ],
)
def test_a_group_and_a_doubted_loss_cost_weight_but_accuse_nobody(rule, suspects, caplog, tmp_path):
    verdict = run_rounds_and_make_verdict(
        byzflow.RobustServer(rule, server_loss=sum, audit_file=tmp_path / "audit.jsonl"), rounds=12
    )
    assert verdict.suspects == suspects
    assert "node 0: not used in 12 of 12 rounds" in str(verdict)
    assert caplog.text.count("unsuitable") == ("validation" in verdict.training) == (rule.doubt == 8)
    assert byzflow.make_verdict(tmp_path / "audit.jsonl").lines() == verdict.lines()


def test_the_shared_state_of_a_plugin_ends_the_exclusion_of_an_absent_sender():
    server = byzflow.RobustServer(MeanWithoutFirstSender(), server_loss=sum)
    run_rounds_and_make_verdict(server, rounds=11)
    assert [0 in aggregate_random_updates(server, range(1, 7)).excluded for _ in range(2)] == [True, False]


def test_an_absent_sender_keeps_its_name():
    server = byzflow.RobustServer(f=1)
    aggregate_random_updates(server, "abcde", {"a": 50})
    aggregate_random_updates(server, "bcdef")
    assert [entry.participant for entry in byzflow.make_verdict(server).entries] == ["a"]


@pytest.mark.medium
def test_new_ids_displace_no_evidence_and_absent_senders_are_not_explained(monkeypatch):
    monkeypatch.setattr(absent_senders, "MIN_RECENT_SENDERS", 0)  # so ten rounds are kept
    server, resumed = byzflow.RobustServer(f=2), byzflow.RobustServer(f=2)
    run_rounds_and_make_verdict(server, {0: -9})
    run_rounds_and_make_verdict(server, {0: -9, 1: 9}, rounds=2)
    calls = Counter()
    explain = AdaptiveMean.explain_exclusion
    monkeypatch.setattr(AdaptiveMean, "explain_exclusion", lambda *args: calls.update([number]) or explain(*args))
    for number in range(1, 41):
        outcome = aggregate_random_updates(server, range(7 * number, 7 * number + 7), seed=number)
    assert list(outcome.suspects) == list(outcome.excluded) == [0]
    assert calls[40] == calls[1] > 0
    assert len(server.state_dict()["tensors"]) < 80
    assert len(server._receiver.state["sender_evidence"]) < 80
    resumed.load_state_dict(server.state_dict())
    for returned in server, resumed:
        assert list(aggregate_random_updates(returned, range(7), {0: -9, 1: 9}).suspects) == [0, 1]
    torch.testing.assert_close(resumed.state_dict()["tensors"], server.state_dict()["tensors"])
