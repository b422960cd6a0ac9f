"""The verdict on healthy sites that pause, have left, or share a mistake, also from the files of earlier releases."""

import pickle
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
        server.aggregate({site: scale(site, number) * random.normal(1, 1, 60) for site in range(8)})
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
    assert ("labels" in verdict.advice) == (len(verdict.entries) > len(explained))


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


@pytest.mark.parametrize(("last_round", "is_named"), [(1, False), (14, False), (15, True), (20, True)])
def test_only_a_recent_score_shows_that_a_site_is_served_badly(last_round, is_named):
    medians = {"examples": 200, "accuracy": 0.9, "dice": 0.9}
    rounds = []
    for number in range(1, 21):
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
    stored = pickle.loads((SAVED / f"{version}.pickle").read_bytes())
    assert "backdoor's trigger" in byzflow.make_verdict(stored["filter"]).advice
    for number in range(4):
        updates = 1 + 0.3 * np.random.RandomState(number).randn(7, 6)
        updates[:2] = 0
        outcome = stored["idle site"].aggregate(dict(enumerate(updates)))
    assert list(outcome.suspects) == [0]
    assert "early stopping" in byzflow.make_verdict(stored["idle site"]).entries[1].reason
