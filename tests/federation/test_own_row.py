"""Gossip rules that start from the own model, when a node has no valid vector to send."""

import asyncio
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from byzflow.errors import FederationError
from byzflow.federation.clusters import Clusters
from byzflow.federation.federation import Federation
from byzflow.federation.nodes import ByzantineNode
from byzflow.federation.rounds.schedule import Rounds
from tests.federation.stub_nodes import FixedModelNode

RULES = ("cs_plus", "gts", "clipped_gossip(tau=1)", "monna(reference_index=0)")


class DistantModelAttacker(ByzantineNode):
    """Sends a model far off, and shows it to who asks."""

    def byzantine_gradient(self, x: Tensor, y: Tensor, honest_grads: Sequence[Tensor] | None = None) -> Tensor:
        return torch.full((2,), 1e6)

    def get_parameters(self) -> Tensor:
        return torch.full((2,), 1e6)


class FailingStepNode(FixedModelNode):
    """Has no half step to send."""

    def half_step(self) -> Tensor:
        raise RuntimeError("no data")


class NodeWithoutModel(FailingStepNode):
    """Has neither a half step nor a model."""

    def get_parameters(self) -> Tensor:
        raise RuntimeError("no model")


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize(("last", "roles"), [(FailingStepNode(3), {}), (FixedModelNode(3), {4: "eval"})])
def test_a_node_without_a_half_step_goes_on_from_its_model_not_from_its_first_neighbour(
    rule: str, last: FixedModelNode, roles: dict[Any, str]
) -> None:
    last.x = torch.full((2,), 3.0)
    nodes = [DistantModelAttacker(), FixedModelNode(0), FixedModelNode(1), FixedModelNode(2), last]
    Federation(nodes, "full", rule, f=1, roles=roles, begin="own", rounds=Rounds(patience=5.0)).train(2)
    assert 0 <= float(last.x[0]) <= 3.5


def test_a_node_without_a_model_takes_no_step_and_reports_it() -> None:
    nodes = [DistantModelAttacker(), FixedModelNode(0), FixedModelNode(1), FixedModelNode(2), NodeWithoutModel(3)]
    history = Federation(nodes, "full", "cs_plus", f=1, begin="own", rounds=Rounds(patience=5.0)).train(1)
    assert nodes[4].x.tolist() == [3.0, 3.0]  # type: ignore[attr-defined]
    assert "own vector" in history[0].problem


def test_attackers_do_not_lead_a_node_without_a_half_step_and_with_few_senders() -> None:
    nodes = [DistantModelAttacker(), DistantModelAttacker(), FixedModelNode(0), FailingStepNode(1), FailingStepNode(3)]
    Federation(nodes, "full", "trimmed_mean", f=2, begin="own", rounds=Rounds(quorum=3, patience=5.0)).train(2)
    assert all(0 <= float(node.x[0]) <= 3 for node in nodes[2:])  # type: ignore[attr-defined]


class NonVectorNode(FixedModelNode):
    """Sends what is no vector."""

    def half_step(self) -> Any:
        return self.step_result


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("rule", ["cs_plus", "trimmed_mean"])
@pytest.mark.parametrize(
    "made", [[3.0, 3.0], np.ones(2), torch.ones(1, 2), torch.ones(2).long(), torch.ones(2).to_sparse()]
)
def test_a_result_that_is_no_vector_affects_only_its_node(rule: str, made: Any) -> None:
    faulty_node = NonVectorNode(3)
    faulty_node.step_result = made  # type: ignore[attr-defined]
    history = Federation(
        [DistantModelAttacker(), FixedModelNode(0), FixedModelNode(1), FixedModelNode(2), faulty_node],
        "full",
        rule,
        f=1,
        begin="own",
        rounds=Rounds(patience=5.0),
    ).train(2)
    assert history[1].errors.keys() == {4}
    assert "no vector of floating numbers" in history[1].errors[4]
    assert 0 <= float(faulty_node.x[0]) <= 3


@pytest.mark.parametrize("lie", [torch.zeros(3), torch.full((2,), math.nan), "words"])
def test_a_heads_model_that_does_not_fit_leaves_its_members_to_their_own(lie: Any) -> None:
    class InvalidModelHead(DistantModelAttacker):
        def half_lie(self, honest: Sequence[Tensor], place: int, f: int) -> Any:
            return lie

    nodes = [InvalidModelHead(), *map(FixedModelNode, (1, 1, 1, 5, 5))]
    Federation(
        nodes, Clusters(groups=[[0, 1, 2, 3], [4, 5]], period=1), "median", begin="own", rounds=Rounds(patience=5.0)
    ).train(1)
    assert [node.x.tolist() for node in nodes[1:4]] == [[1.0, 1.0]] * 3  # type: ignore[attr-defined]


def test_a_federation_needs_an_honest_node() -> None:
    with pytest.raises(FederationError, match="no honest node"):
        Federation([DistantModelAttacker(), DistantModelAttacker()], "full", "mean")


@pytest.mark.parametrize("rule", RULES)
def test_a_new_node_does_not_start_from_a_malicious_model(rule: str) -> None:
    async def main() -> FixedModelNode:
        new = FixedModelNode(0)
        async with Federation(
            [DistantModelAttacker(), *map(FixedModelNode, range(4))],
            "full",
            rule,
            f=1,
            begin="own",
            rounds=Rounds(patience=5.0),
        ) as federation:
            await federation.round()
            await federation.add(9, new)
        return new

    assert 0 <= float(asyncio.run(main()).x[0]) <= 3
