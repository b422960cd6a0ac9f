"""The verdict on healthy sites that pause, have left, or share a mistake, also from the files of earlier releases."""

import io
import re
from pathlib import Path

import numpy as np
import pytest

import byzflow
from byzflow.verdicts.rounds import FLOWER, NODE, Round
from byzflow.verdicts.verdict import judge_rounds, needs_attention

SAVED = Path(__file__).parents[1] / "data" / "inputs" / "saved_servers"


def train(server, scale, rounds=20):
    """`scale(site, round)` is a factor on the update of each of eight healthy sites."""
    random = np.random.default_rng(0)
    for number in range(rounds):
        server.aggregate({site: scale(site, number) * random.normal(1, 1, 60) for site in range(8)}, start=0)
    return byzflow.make_verdict(server)


@pytest.mark.medium
@pytest.mark.parametrize("aggregator", ["auto", "trimmed_mean"])
@pytest.mark.parametrize(
    "is_training",
    [
        pytest.param(lambda site, number: site > 2 or number < 1, id="three stop"),
        pytest.param(lambda site, number: site > 6 or number < 6, id="seven stop"),
        pytest.param(lambda site, number: number < 6 or (site + number // 4) % 2, id="halves take turns"),
    ],
)
def test_zero_updates_after_training_are_only_unusual(aggregator, is_training):
    verdict = train(byzflow.RobustServer(aggregator, f=1), is_training)
    assert not verdict.suspects
    explained = {entry.participant for entry in verdict.entries if "early stopping" in entry.reason}
    assert explained == {f"node {site}" for site in range(8) if not all(is_training(site, k) for k in range(20))}
    assert "protection" not in verdict.training
    assert "received model" not in str(verdict)
    assert "labels" not in verdict.advice


@pytest.mark.medium
def test_a_pause_hides_neither_a_site_that_never_trains_nor_an_attacker():
    def scale(site, number):
        return {0: 0, 1: number < 2, 2: 100 * (number < 5)}.get(site, 1)

    server = byzflow.RobustServer("auto", f=2)
    findings = {item.participant: item for item in train(server, scale).findings if item.kind != "low share"}
    assert {name: item.kind for name, item in findings.items()} == {
        "node 0": "suspect",
        "node 1": "unusual",
        "node 2": "suspect",
    }
    assert "from round 3 to" not in findings["node 2"].evidence


@pytest.mark.medium
def test_the_entry_counts_the_zeros_and_keeps_an_extreme_update():
    def scale(site, number):
        return {0: -100 * (number == 0), 1: number < 19}.get(site, 1)

    lines = {entry.participant: entry.format_line() for entry in train(byzflow.RobustServer(f=2), scale).entries}
    assert re.search("in 19 rounds.*times the median norm", lines["node 0"])
    assert re.search("in 1 round,.*early stopping", lines["node 1"])


@pytest.mark.medium
def test_training_counts_also_in_a_round_in_which_most_sites_pause():
    assert not train(byzflow.RobustServer(f=1), lambda site, number: (site == 0) == (number == 0)).suspects


@pytest.mark.parametrize(
    ("last_round", "gain", "is_named"), [(1, 0, False), (14, 0.01, False), (15, 0.01, True), (8, 0, True)]
)
def test_a_score_of_an_early_and_worse_model_shows_no_site_served_badly(last_round, gain, is_named):
    rounds = []
    for number in range(1, 21):
        medians = {"examples": 200, "accuracy": 0.7 + gain * number, "dice": 0.9}
        scores = dict.fromkeys("bcd", medians)
        if number <= last_round:
            scores["a"] = {"examples": 200, "accuracy": 0.2, "dice": 0.2}
        rounds.append(Round(number, list(scores), suspects={}, evaluations=scores, evaluation_medians=medians))
    verdict = judge_rounds(rounds)
    assert ("served badly: a" in str(verdict)) == ("metric gaps" in verdict.training) == is_named


@pytest.mark.parametrize(
    ("unusual", "suspects", "server", "has_hint"),
    [("ab", "", FLOWER, True), ("a", "", FLOWER, False), ("ab", "c", FLOWER, False), ("ab", "", NODE, False)],
)
def test_several_weak_findings_point_to_clients_that_train_their_own_model(unusual, suspects, server, has_hint):
    reasons = {"unusual": dict.fromkeys(unusual, "odd"), "suspects": dict.fromkeys(suspects, "odd")}
    verdict = judge_rounds([Round(3, "abcdefgh", server=server, **reasons)])
    assert ("loads the received model" in verdict.advice) == has_hint
    assert needs_attention(verdict) == bool(suspects)


@pytest.mark.medium
@pytest.mark.parametrize("version", ["0.12.0", "0.13.0"])
def test_stored_servers_keep_their_advice_and_know_who_has_trained(version):
    stored = byzflow.upgrade.load(io.BytesIO((SAVED / f"{version}.pickle").read_bytes()))
    assert "backdoor's trigger" in byzflow.make_verdict(stored["filter"]).advice
    for number in range(4):
        updates = 1 + 0.3 * np.random.RandomState(number).randn(7, 6)
        updates[:2] = 0
        outcome = stored["idle site"].aggregate(dict(enumerate(updates)), start=0)
    assert list(outcome.suspects) == [0]
    assert "early stopping" in byzflow.make_verdict(stored["idle site"]).entries[1].reason
