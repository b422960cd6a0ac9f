"""Attacks in gossip: on single receivers, whose neighbours and weights they know, and on the protocol."""

import runpy
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from byzflow import AttackNode, Federation
from byzflow.config import config, schemas
from byzflow.errors import FederationError, SpecError
from byzflow.federation import Adversary, Reports, Rounds
from tests.federation.stub_nodes import FixedModelNode
from tests.tiers import weekly_case
from tests.virtual_time import run_in_virtual_time

GOSSIP_OPTIONS: Any = {"begin": "own", "rounds": Rounds(patience=20.0), "reports": Reports(evaluate_every=0)}


class RecordingAttackNode(AttackNode):
    """Keeps what it is shown."""

    def __init__(self, attack: str) -> None:
        super().__init__(attack)
        self.recorded_calls: list[tuple[list[float], int, int, Mapping[str, Sequence[float]]]] = []

    def half_lie(
        self, honest: Sequence[Tensor], place: int, f: int, about: Mapping[str, Sequence[float]] | None = None
    ) -> Tensor | None:
        self.recorded_calls.append(([float(x[0]) for x in honest], place, f, about or {}))
        return super().half_lie(honest, place, f, about)


def test_an_attack_on_edges_sees_each_receiver_its_neighbours_and_its_weights() -> None:
    nodes = [*map(FixedModelNode, range(4)), RecordingAttackNode("dissensus")]
    edges = [(0, 1), (1, 2), (2, 3), (0, 4), (1, 4)]
    Federation(nodes, edges, "gossip", f=0, **GOSSIP_OPTIONS).train(1)
    first, second = nodes[4].recorded_calls  # type: ignore[union-attr]
    assert first[:3] == ([0.0, 1.0], 0, 1)
    assert first[3]["weights"] == pytest.approx([1 - 1 / 4 - 1 / 3, 1 / 4])
    assert second[:3] == ([1.0, 0.0, 2.0], 0, 1)
    assert second[3]["weights"] == pytest.approx([1 / 4, 1 / 4, 1 / 4])
    after = [float(node.x[0]) for node in nodes[:4]]  # type: ignore[union-attr]
    assert after == pytest.approx([0 - 1 / 8, 1.0, 2 - 1 / 4 + 1 / 3, 3 - 1 / 3])


def test_other_attacks_are_made_once_for_all_who_hear_the_same() -> None:
    nodes = [*map(FixedModelNode, range(4)), RecordingAttackNode("ipm"), AttackNode("ipm")]
    Federation(nodes, "full", "median", **GOSSIP_OPTIONS).train(1)
    assert nodes[4].recorded_calls == [([0.0, 1.0, 2.0, 3.0], 0, 2, {})]  # type: ignore[union-attr]


@pytest.mark.slow
@pytest.mark.parametrize("aggregator", ["cs_plus", weekly_case("ios")])
@pytest.mark.parametrize("attack", ["dissensus", "isolation", "spectral", "sparse_alie", "sparse_ipm", "opt_alie"])
def test_each_attack_takes_place_and_moves_nobody_out_of_bounds(attack: str, aggregator: str) -> None:
    nodes = [*map(FixedModelNode, range(7)), AttackNode(attack)]
    history = Federation(nodes, "full", aggregator, f=1, **GOSSIP_OPTIONS).train(3)
    assert not any(report.errors or report.missing or report.problem for report in history)
    assert all(-1 <= float(node.x[0]) <= 7 for node in nodes[:7])  # type: ignore[union-attr]


def test_a_star_has_no_receiver_to_start_from() -> None:
    with pytest.raises(SpecError, match="needs gossip"):
        Federation([*map(FixedModelNode, range(4)), AttackNode("dissensus")], "star", f=1)
    with pytest.raises(SpecError, match="needs gossip"):
        AttackNode("dissensus", FixedModelNode(1.0))
    with pytest.raises(SpecError, match="needs gossip"):
        AttackNode("dissensus").lie([torch.ones(2)], 0, 1)


@pytest.mark.parametrize("graph", ["star", "full"])
def test_label_flip_is_an_attack_by_name(graph: str, tmp_path: Path) -> None:
    file = tmp_path / "run.toml"
    file.write_text("nodes.count = 4\nnodes.byzantine = 1\naggregation.aggregator = 'mean'\nmodel.name = 'softmax'\n")

    def build_federation_and_attacker(*attack: str) -> tuple[Federation, Any]:
        settings = config.load(file, [f"federation.topology={graph}", *attack])
        attacked_federation = schemas.find_schema(settings)(settings)
        return attacked_federation, attacked_federation[3].learner.learner

    federation, poisoned = build_federation_and_attacker("attack.name=label_flip")
    _, clean = build_federation_and_attacker("attack.name=ipm", "attack.knowledge=own")
    assert torch.equal(poisoned.batches.y, 9 - clean.batches.y)
    before = poisoned.model.get().clone()
    assert not federation.train(1)[0].errors
    assert not torch.equal(poisoned.model.get(), before), "it follows the others"


@pytest.mark.weekly
@pytest.mark.slow
def test_clipped_gossip_joins_two_groups_that_attackers_tear_apart() -> None:
    """The order of the curves of He, Karimireddy and Jaggi, 2022."""
    example = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "two_cliques.py"))
    gossip, median, clipped = (
        example["accuracy"](name, f) for name, f in (("gossip", None), ("median", 1), ("clipped_gossip", 1))
    )
    assert gossip + 0.1 < median < 0.55, "the median never hears of the other group's digits"
    assert clipped > 0.6


@pytest.mark.medium
@pytest.mark.parametrize("misconduct", ["equivocate", "selective_silence", "replay", "flood", "delay"])
def test_attacks_on_the_protocol_gain_nothing(misconduct: str) -> None:
    nodes: list[Any] = [*map(FixedModelNode, range(5)), AttackNode("sign_flip(scale=100)")]
    federation = Federation(
        nodes,
        "full",
        "median",
        f=1,
        begin="own",
        rounds=Rounds(deadline=0.5, patience=20.0),
        adversary=Adversary(misconduct=misconduct),
        reports=Reports(evaluate_every=0),
    )

    async def train() -> list[Any]:
        async with federation:
            return [await federation.round() for _ in range(3)]

    history = run_in_virtual_time(train())
    assert all(0 <= float(node.x[0]) <= 4 for node in nodes[:5])
    assert not any(set(report.missing) - {5} or report.problem for report in history)
    refused = federation.network.traffic.refused
    assert {"replay": refused >= 10, "flood": refused >= 3 * 99 * 5}.get(misconduct, refused == 0)


def test_misconduct_that_has_no_effect_is_an_error() -> None:
    for misconduct, graph, rounds, message in [
        ("flod", "full", Rounds(), "did you mean flood"),
        ("delay", "full", Rounds(), "set a deadline"),
        ("equivocate", "star", Rounds(), "a star has one"),
        ("flood", "full", Rounds(lockstep=True), "has no messages"),
    ]:
        with pytest.raises(FederationError, match=message):
            Federation(
                [*map(FixedModelNode, range(4))],
                graph,
                "median",
                f=1,
                rounds=rounds,
                adversary=Adversary(misconduct=misconduct),
            )
