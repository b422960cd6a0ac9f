"""Each host of gossip gives `clamped_gossip` the model with which a node began its round."""

from dataclasses import dataclass
from typing import ClassVar

import pytest
import torch

import byzflow
from byzflow import AttackNode, Federation
from byzflow.errors import FederationError
from byzflow.federation import Reports
from byzflow.federation.nodes import HonestNode
from byzflow.federation.rounds.schedule import Rounds
from byzflow.ledger import check
from byzflow.operators import takes_round_start
from tests.federation.lockstep_runs import TargetSeekingNode, assert_lockstep_changes_nothing
from tests.federation.stub_nodes import FixedGradientNode


class InPlaceStepNode(TargetSeekingNode):
    def half_step(self):
        self.x = super().half_step()
        return self.x


def make_nodes_with_outlier(kind=TargetSeekingNode):
    nodes = [kind(k) for k in range(5)]
    for node in nodes:
        node.target += 1
    nodes[4].target = -0.8 * sum(node.target for node in nodes[:4]) / 2
    return nodes


@pytest.mark.parametrize("lockstep", [False, True])
@pytest.mark.parametrize("kind", [TargetSeekingNode, InPlaceStepNode], ids=["Moving", "MovingInPlace"])
def test_the_rule_gets_the_model_from_before_the_step(kind, lockstep):
    federation = Federation(make_nodes_with_outlier(kind), "complete", "auto", f=1, rounds=Rounds(lockstep=lockstep))
    federation.train(1)
    stepped = [node.half_step() for node in make_nodes_with_outlier()]
    rule = byzflow.parse("clamped_gossip", f=1)
    expected = rule(stepped, round_start=torch.zeros(20))
    assert not torch.allclose(expected, rule(stepped), atol=1e-3)
    torch.testing.assert_close(federation[0].x, expected)


@pytest.mark.medium
@pytest.mark.parametrize("rounds", [{}, {"churn": 0.4, "loss": 0.3}, {"loss": 0.4, "staleness": 2}])
def test_lockstep_has_the_same_models_with_unequal_missing_and_stale_neighbours(rounds):
    assert_lockstep_changes_nothing("small_world(k=6, beta=0.3)", "auto", ("ipm",), rounds=rounds, count=3)


def test_a_node_that_cannot_return_its_model_is_refused():
    class NodeWithoutParameters(TargetSeekingNode):
        get_parameters = HonestNode.get_parameters

    with pytest.raises(FederationError, match="get_parameters to NodeWithoutParameters"):
        Federation([NodeWithoutParameters(k) for k in range(3)], "complete", "auto", f=1)


@pytest.mark.parametrize("lockstep", [False, True])
def test_a_node_that_fails_to_return_its_model_is_reported(lockstep):
    class FailingParametersNode(TargetSeekingNode):
        def get_parameters(self):
            raise OSError("the disk is away")

    nodes = [*make_nodes_with_outlier(), FailingParametersNode(5)]
    history = Federation(nodes, "complete", "auto", f=1, rounds=Rounds(lockstep=lockstep)).train(2)
    assert [list(report.errors) for report in history] == [[5], [5]]
    assert "the disk is away" in history[-1].errors[5]


def test_a_ledger_can_be_checked(tmp_path):
    Federation(make_nodes_with_outlier(), "complete", "auto", f=1, reports=Reports(ledger=tmp_path)).train(2)
    assert len((tmp_path / "0.jsonl").read_text().splitlines()) == 2
    assert check(tmp_path / "0.jsonl", tmp_path / "inputs") == []


@pytest.mark.medium
@pytest.mark.parametrize("lockstep", [False, True])
@pytest.mark.parametrize("rule", ["auto", "ios", "bridge"])
def test_an_attacker_that_trains_follows_the_honest_models(rule, lockstep):
    attacker = AttackNode("sign_flip", TargetSeekingNode(9))
    federation = Federation(
        [*make_nodes_with_outlier(), attacker], "complete", rule, f=1, rounds=Rounds(lockstep=lockstep)
    )
    history = federation.train(10)
    assert not any(report.problem for report in history)
    assert (attacker.learner.x - federation[0].x).norm() < 0.5 * federation[0].x.norm()


@pytest.mark.slow
@pytest.mark.parametrize("lockstep", [False, True])
def test_an_attack_that_searches_knows_the_start_of_its_receiver(lockstep, monkeypatch):
    starts, kind = [], type(byzflow.parse("opt_ipm", f=1))
    run = kind.run

    def record_start(attack, rows, **extras):
        starts.append(extras["against_state"]["round_start"])
        return run(attack, rows, **extras)

    def train_under_search_attack(rounds):
        nodes = [*make_nodes_with_outlier(), AttackNode("opt_ipm(evaluations=20)")]
        history = Federation(nodes, "complete", "auto", f=1, rounds=Rounds(lockstep=lockstep)).train(rounds)
        assert not history[-1].errors
        return [node.x for node in nodes[:5]]

    after_first_round = train_under_search_attack(1)
    monkeypatch.setattr(kind, "run", record_start)
    train_under_search_attack(2)
    torch.testing.assert_close(starts[5:], after_first_round)


@dataclass(frozen=True)
class LastResultWeighting(byzflow.Mixing):
    """Weigh the rows by their nearness to the last result, which it keeps as its one vector."""

    name: ClassVar[str] = "steady"
    vectors: ClassVar[tuple[str, ...]] = ("last",)
    f: int = byzflow.parameters.faults()

    def weights(self, gram):
        distances = gram.squared_norms
        if self.vectors[0] in gram.vectors:
            distances = gram.squared_distances_to(gram.unit(gram.point(self.vectors[0])))
        return torch.softmax(-distances[: gram.n], 0)

    def remember(self, step):
        return {self.vectors[0]: step.value}


@dataclass(frozen=True)
class WeightingWithOwnRoundStart(LastResultWeighting):
    vectors: ClassVar[tuple[str, ...]] = ("round_start",)


def test_a_plugin_keeps_its_own_vector_of_this_name():
    def train_with_rule(rule):
        nodes = [FixedGradientNode([k / 4, 1.0]) for k in range(4)]
        for node in nodes:
            node.half_step = lambda node=node: node.x + node.gradient
            node.get_parameters = lambda: torch.zeros(2)
        Federation(nodes, "ring", rule, 1, reports=Reports(evaluate_every=0)).train(3)
        return nodes[0].x

    assert torch.equal(train_with_rule(WeightingWithOwnRoundStart(f=1)), train_with_rule(LastResultWeighting(f=1)))
    assert takes_round_start(byzflow.parse("layerwise(rule=clamped_gossip)", f=1))
