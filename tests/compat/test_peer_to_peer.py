"""ByzPy's peer-to-peer training mixes models with the chosen aggregator, and withstands attacks."""

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from byzflow.errors import FederationError
from byzflow.federation.nodes import AttackNode, ByzantineNode, LearnerNode, PoisonedNode
from byzflow_attacks.poisoned_data import label_flip
from byzflow_compat.byzpy.actors import HonestNodeActor
from byzflow_compat.byzpy.custom import Aggregator
from byzflow_compat.byzpy.nodes import DistributedByzantineNode
from byzflow_compat.byzpy.runners import PeerToPeer
from tests.federation.stub_nodes import FixedModelNode
from tests.tiers import weekly_except

pytestmark = pytest.mark.medium

INITIAL_VALUES = [0.0, 10.0, 20.0, 30.0]


async def run_gossip(rounds: int, nodes: list[Any], *arguments: Any, **settings: Any) -> list[float]:
    async with PeerToPeer(nodes, *arguments, **{"begin": "own", **settings}) as p2p:
        for _ in range(rounds):
            await p2p.round()
    return [float(node.x[0]) for node in nodes]


@pytest.mark.parametrize("graph", ["ring", "full"])
def test_values_reach_the_mean_under_the_mean(graph: str) -> None:
    values = asyncio.run(run_gossip(30, [FixedModelNode(v) for v in INITIAL_VALUES], (), graph, "mean"))
    assert values == pytest.approx([15.0] * 4, abs=1e-3)


def test_the_chosen_rule_is_called() -> None:

    class MaxAggregator(Aggregator):
        def aggregate(self, rows: Sequence[Any]) -> Any:
            return torch.stack(list(rows)).amax(0)

    assert (
        asyncio.run(run_gossip(3, [FixedModelNode(v) for v in INITIAL_VALUES], (), "ring", MaxAggregator()))
        == [30.0] * 4
    )
    assert asyncio.run(run_gossip(1, [FixedModelNode(v) for v in INITIAL_VALUES], (), "full", "median")) == [15.0] * 4


def test_the_step_size_is_the_one_that_is_given() -> None:
    class UnitGradientNode(FixedModelNode):
        def half_step(self) -> Tensor:
            return self.x - self.lr

    assert asyncio.run(run_gossip(1, [UnitGradientNode(1.0), UnitGradientNode(1.0)], lr=0.25)) == [0.75, 0.75]
    assert asyncio.run(run_gossip(1, [UnitGradientNode(1.0), UnitGradientNode(1.0)])) == pytest.approx([0.95, 0.95])


def make_learner_node(k: int, flipped: bool = False, lr: float = 0.5) -> LearnerNode:
    torch.manual_seed(7)
    generator = torch.Generator().manual_seed(k)
    y = torch.arange(60) % 3
    x = nn.functional.one_hot(y, 3).float() * 2 + 0.3 * torch.randn(60, 3, generator=generator)
    test = (x, y)
    return LearnerNode(
        nn.Linear(3, 3), (x, label_flip(y, 3) if flipped else y), lr=lr, batch_size=20, seed=k, test=test
    )


class AttackerWithModel(DistributedByzantineNode):
    """Trains a model of its own on the wrong labels: a Byzantine node by its attack's flags alone."""

    def __init__(self, attack: Any, honest: LearnerNode) -> None:
        super().__init__(attack=attack)
        self.model, self.learner, self.lr = honest.learner.module, honest, 0.5

    def next_batch(self) -> Any:
        return self.learner.next_batch()


ATTACKER_FACTORIES = {
    "sign_flip": lambda: AttackNode("sign_flip"),
    "alie": lambda: AttackNode("alie(z=1.5)"),
    "ipm": lambda: AttackNode("ipm"),
    "own sign_flip": lambda: AttackNode("sign_flip(knowledge=own)", make_learner_node(9)),
    "inf": lambda: AttackNode("inf"),
    "gaussian": lambda: AttackNode("gaussian"),
    "mimic": lambda: AttackNode("mimic"),
    "label_flip": lambda: PoisonedNode(make_learner_node(9, flipped=True)),
    "gradient": lambda: AttackerWithModel("sign_flip(f=1, knowledge=own)", make_learner_node(9)),
    "distributed ipm": lambda: AttackerWithModel("ipm(f=1)", make_learner_node(9)),
}


@pytest.mark.parametrize("name", weekly_except(ATTACKER_FACTORIES, list(ATTACKER_FACTORIES)[:2]))
def test_training_withstands_every_attack(name: str) -> None:
    async def main() -> None:
        attacker: ByzantineNode = ATTACKER_FACTORIES[name]()
        async with PeerToPeer(
            [make_learner_node(k) for k in range(5)], [attacker], "full", "trimmed_mean", "nnm", f=1
        ) as p2p:
            for _ in range(12):
                report = await p2p.round()
            assert not report.errors
            assert 5 not in report.missing  # it did speak
            assert report.metrics["accuracy"] > 0.9

    asyncio.run(main())


def test_a_gradient_attack_falsifies_its_half_step() -> None:
    """It sends its model after a step in the wrong direction, not a gradient in a model's place."""
    honest, node = make_learner_node(9), AttackerWithModel("sign_flip(f=1, knowledge=own)", make_learner_node(9))
    before = honest.get_parameters()
    malicious_model = node.half_lie([before], 0, 1)
    assert malicious_model is not None
    gradient = honest.honest_gradient_for_next_batch()
    torch.testing.assert_close(malicious_model, before + 0.5 * gradient)
    node.application.run_pipeline_sync("attack", {"base_grad": gradient})
    asyncio.run(node.shutdown_distributed())


def test_nodes_on_workers_and_two_runs_side_by_side() -> None:
    async def main() -> None:
        nodes = [await HonestNodeActor.spawn(FixedModelNode, v, backend="thread") for v in INITIAL_VALUES]
        first = PeerToPeer(nodes, (), "ring", "mean", begin="own")
        local_nodes = [FixedModelNode(100.0), FixedModelNode(200.0)]
        second = PeerToPeer(local_nodes, (), "full", begin="own")
        for _ in range(20):
            await asyncio.gather(first.round(), second.round())
        values = [float((await node.get_parameters())[0]) for node in nodes]
        assert values == pytest.approx([15.0] * 4, abs=1e-2)
        assert [float(node.x[0]) for node in local_nodes] == [150.0, 150.0]
        await asyncio.gather(first.shutdown(), second.shutdown())
        with pytest.raises(FederationError, match="a ParameterServer"):
            PeerToPeer(local_nodes, (), "star")

    asyncio.run(main())
