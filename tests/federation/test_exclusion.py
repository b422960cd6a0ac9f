"""Federations with "auto" exclude a node with wrong labels: with a server, and in gossip."""

import pytest
import torch

import byzflow
from byzflow import Federation, LearnerNode
from byzflow.aggregation.round.receiver import Receiver, RoundFacts
from byzflow.federation import Checkpoint, Reports, Rounds
from byzflow.ledger import check
from byzflow.passes import PerRow
from byzflow.topology.bridges import find_bridges
from byzflow.topology.topology import topology

pytestmark = pytest.mark.medium


def make_nodes_with_label_flipper(count=6, faulty=5):
    nodes = []
    for k in range(count):
        torch.manual_seed(0)
        model = torch.nn.Linear(100, 2)
        y = torch.arange(64) % 2
        x = torch.randn(64, 100, generator=torch.Generator().manual_seed(k)) + y[:, None] - 0.5
        nodes.append(LearnerNode(model, (x, 1 - y if k == faulty else y), lr=0.01, seed=k))
    return nodes


def train_with_auto(graph, count=8, **options):
    nodes = make_nodes_with_label_flipper()
    history = Federation(nodes, graph, "auto", f=1, **options).train(count)
    return history, nodes[0].get_parameters()


@pytest.mark.parametrize("graph", ["star", "k_regular:4"])
def test_the_node_is_excluded_and_reported_and_the_ledger_repeats_that(graph, tmp_path):
    history, _ = train_with_auto(graph, reports=Reports(ledger=tmp_path))
    weights = history[-1].weights if graph == "star" else history[-1].moved[0]
    assert weights[5] == 0
    assert byzflow.make_verdict(history).suspects == ["node 5"]
    faults = [check(file, tmp_path / "inputs") for file in tmp_path.glob("*.jsonl")]
    assert faults
    assert not any(faults)


@pytest.mark.sweep(quick=0, ci=1)
@pytest.mark.parametrize("graph", ["k_regular:4", "random_regular_each:4"])
def test_lockstep_has_the_same_exclusions(graph):
    history, model = train_with_auto(graph)
    stepped_history, stepped_model = train_with_auto(graph, rounds=Rounds(lockstep=True))
    torch.testing.assert_close(stepped_model, model)
    assert [set(report.suspects) for report in stepped_history] == [set(report.suspects) for report in history]
    assert set(history[-1].suspects) == {5}


@pytest.mark.parametrize("graph", ["star", "k_regular:4"])
def test_a_resumed_run_keeps_its_evidence(graph, tmp_path):
    train_with_auto(graph, 4, checkpoint=Checkpoint(tmp_path))
    history, resumed = train_with_auto(graph, 4, checkpoint=Checkpoint(tmp_path, resume=True))
    assert len(history) == 8
    assert torch.equal(resumed, train_with_auto(graph)[1])


def test_a_server_loss_selects_the_validated_rule():
    federation = Federation(
        make_nodes_with_label_flipper(), "star", "auto", f=1, server_loss=lambda model: model.norm()
    )
    assert str(federation.aggregator).startswith("vetted_mean(f=1,")


def test_only_links_between_clusters_are_bridges():
    assert find_bridges(topology("clusters(sizes=5+5, links=1)", 10)) == {4: {5}, 5: {4}}
    for name in "ring", "complete", "k_regular:4", "k_regular:6", "random_regular_each:4":
        assert find_bridges(topology(name, 10)) == {}


@pytest.mark.parametrize("lockstep", [False, True])
def test_two_clusters_with_different_data_stay_linked(lockstep):
    class DriftingNode:
        def __init__(self, step):
            self.step = step
            self.model = torch.zeros_like(step)

        def get_parameters(self):
            return self.model

        def adopt(self, model):
            self.model = model

        def half_step(self):
            return self.model + self.step - 0.1 * self.model

    noise = torch.randn(12, 2000, generator=torch.Generator().manual_seed(0))
    nodes = [DriftingNode(noise[k] + noise[10 + k // 5]) for k in range(10)]
    rounds = Rounds(lockstep=lockstep)
    history = Federation(nodes, "clusters(sizes=5+5, links=1)", "auto", f=1, rounds=rounds).train(12)
    assert not any(report.suspects or report.unusual for report in history)


def test_a_peer_forgets_the_oldest_neighbours():
    receiver = Receiver(byzflow.parse("screened_gossip", f=1))
    entries = PerRow(torch.zeros(6) if node % 2 else None for node in range(5000))
    receiver.store_round({"sender_evidence": entries}, range(5000), RoundFacts(0))
    assert list(receiver.state["sender_evidence"]) == list(range(3001, 5000, 2))
