"""Attackers that steer their own training, in the federation of a configuration."""

import pytest
import torch

import byzflow
from byzflow.errors import SpecError
from byzflow.federation import AttackNode
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.peers.network.messages import Heard
from tests.federation.attacked_runs import train_under_attack

FILTER_AGGREGATOR = "arc | direction_filter | caf"


@pytest.fixture
def server_inputs(monkeypatch):
    """The vectors that the server gets in each round, by node. Previews of attackers do not count."""
    rounds, aggregate = {}, NodeAggregator.aggregate

    def record_and_aggregate(self, heard, *arguments, **keywords):
        if arguments:
            rounds[len(rounds)] = dict(heard.values)
        return aggregate(self, heard, *arguments, **keywords)

    monkeypatch.setattr(NodeAggregator, "aggregate", record_and_aggregate)
    return rounds


@pytest.mark.medium
def test_neurotoxin_masks_each_step_and_has_the_median_length(server_inputs):
    train_under_attack("neurotoxin(length=median, masked=0.2)", rounds=1)
    honest, sent = torch.stack([server_inputs[0][node] for node in range(4)]), server_inputs[0][4]
    assert float(sent.norm()) == pytest.approx(float(honest.norm(dim=1).median()))
    assert not sent[honest.mean(0).abs().topk(130).indices].any()
    train_under_attack("backdoor(length=median)", rounds=1)
    masked_once = server_inputs[1][4] * (sent != 0)
    assert 0.5 < torch.cosine_similarity(sent, masked_once, dim=0) < 0.9999


@pytest.mark.medium
def test_a_backdoor_fades_after_its_attackers_have_left():
    staying, leaving = (
        [
            report.metrics["attack_success"]
            for report in train_under_attack(f"backdoor(length=median, until={until})", rounds=12)
        ]
        for until in (12, 4)
    )
    assert staying[:4] == leaving[:4]
    assert leaving[-1] < leaving[3] / 2
    assert staying[-1] > leaving[-1] + 0.3


@pytest.mark.medium
def test_adaptive_attackers_send_one_update_that_the_filter_keeps(server_inputs):
    reports = train_under_attack("adaptive_backdoor", FILTER_AGGREGATOR, rounds=3)
    assert all(torch.equal(vectors[4], vectors[5]) for vectors in server_inputs.values())
    assert all(report.weights[4] > 0 for report in reports)


def test_a_preview_leaves_the_memory_of_the_server_as_it_is():
    server = NodeAggregator(byzflow.parse("momentum | mean"), audit=False)
    heard = Heard({0: torch.ones(2), 1: torch.zeros(2)})
    preview = server.preview(heard)
    assert (server.state, len(preview.weights)) == ({}, 2)
    assert torch.equal(preview.value, server.aggregate(heard).value)


@pytest.mark.medium
def test_an_adaptive_attacker_resumes_bit_by_bit(server_inputs, tmp_path):
    train_under_attack("adaptive_backdoor", FILTER_AGGREGATOR, rounds=3)
    train_under_attack("adaptive_backdoor", FILTER_AGGREGATOR, rounds=2, federation={"checkpoint": str(tmp_path)})
    train_under_attack(
        "adaptive_backdoor", FILTER_AGGREGATOR, rounds=3, federation={"checkpoint": str(tmp_path), "resume": True}
    )
    assert len(server_inputs) == 6
    assert torch.equal(server_inputs[5][4], server_inputs[2][4])


@pytest.mark.medium
@pytest.mark.parametrize(
    ("name", "aggregator", "settings"),
    [
        ("adaptive_backdoor", "loss_selection", {"data": {"server_share": 0.05}}),
        ("adaptive_backdoor(until=1)", "fltrust", {"data": {"server_share": 0.05}}),
        ("adaptive_backdoor", "median", {"training": {"worker_momentum": 0.9}}),
        ("adaptive_backdoor(pieces=2)", "mean", {"federation": {"fraction": 0.34, "rounds": 8}}),
        ("backdoor(pieces=2, until=1, scale=2)", "mean", {"graph": "mesh"}),
        pytest.param(
            "adaptive_backdoor",
            FILTER_AGGREGATOR,
            {"nodes": {"backend": "process:", "workers": 1}},
            marks=pytest.mark.slow,
        ),
    ],
)
def test_other_kinds_of_run_hear_the_attackers(name, aggregator, settings):
    reports = train_under_attack(name, aggregator, **settings)
    assert not any(report.errors or report.rejected or report.missing for report in reports)
    assert "attack_success" in reports[-1].metrics


@pytest.mark.parametrize(
    ("name", "settings", "message"),
    [
        ("neurotoxin", {"graph": "mesh"}, "star, got mesh"),
        ("backdoor(length=median)", {"attack": {"knowledge": "own"}}, "attack.knowledge = own"),
        ({4: "adaptive_backdoor", 5: "ipm"}, {}, r"all Byzantine.*ipm"),
        (
            "adaptive_backdoor",
            {"aggregator": "loss_selection", "data": {"server_share": 0.05}, "nodes": {"backend": "process:"}},
            "nodes.backend = process:",
        ),
        ("backdoor(pieces=4)", {}, "3 numbers, got 4"),
        ("neurotoxin(target=10)", {}, "outside 0 to 9"),
    ],
)
def test_an_attack_that_cannot_work_is_refused_before_the_first_round(name, settings, message):
    with pytest.raises(SpecError, match=f"attack.name: .*{message}"):
        train_under_attack(name, **settings)


def test_a_node_without_data_cannot_steer_its_training():
    with pytest.raises(SpecError, match="byzflow run"):
        AttackNode("neurotoxin")
