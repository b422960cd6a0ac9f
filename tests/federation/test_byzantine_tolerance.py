"""Up to f malicious nodes cannot control the model, even if honest nodes crash or send invalid vectors."""

import logging
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from byzflow import AttackNode, Federation
from byzflow.errors import FederationError, NotEnoughSenders, SpecError
from byzflow.federation.nodes import ByzantineNode
from byzflow.federation.round_report import Reports
from byzflow.federation.rounds.schedule import Rounds
from tests.federation.stub_nodes import FixedGradientNode, FixedModelNode
from tests.tiers import weekly_except
from tests.virtual_time import run_in_virtual_time

N, F = 10, 2
AGGREGATORS = (None, "auto", "trimmed_mean", "median", "krum", "geometric_median", "nnm | trimmed_mean")


class ConstantVectorAttacker(ByzantineNode):
    """Sends the same vector far away, or just outside."""

    def __init__(self, value: float) -> None:
        self.value = value

    def byzantine_gradient(self, x: Tensor, y: Tensor, honest_grads: Sequence[Tensor] | None = None) -> Tensor:
        return torch.full((2,), self.value)


def make_faulty_node_class(kind: type[FixedGradientNode], accident: str) -> type[FixedGradientNode]:
    """Return a subclass of `kind` whose vectors have this fault."""

    def make_faulty_vector(self: Any) -> Any:
        honest_vector = self.gradient if kind is FixedGradientNode else self.x.clone()
        if accident == "crash":
            raise OSError("the disk is gone")
        if accident == "NaN":
            return honest_vector * torch.nan
        return {"longer": torch.ones(5), "float64": honest_vector.double(), "no vector": "words"}[accident]

    async def compute_faulty_gradient(self: Any) -> Any:
        return make_faulty_vector(self)

    return type(
        "Broken", (kind,), {"honest_gradient_for_next_batch": compute_faulty_gradient, "half_step": make_faulty_vector}
    )


@pytest.mark.medium
@pytest.mark.parametrize("accident", ["crash", "NaN", "longer", "float64", "no vector"])
@pytest.mark.parametrize("aggregator", weekly_except(AGGREGATORS, AGGREGATORS[:3]))
def test_a_star_moves_between_the_honest_steps_and_none(aggregator: str | None, accident: str) -> None:
    fatal_counts = {"crash": N - F, "no vector": N - F, "longer": N // 2}  # so many end the run: then the app is wrong
    for count in (0, 1, 3, 6, 7, 8):
        if count >= fatal_counts.get(accident, N):
            continue
        for lie in (-1e6, -0.1):
            honest: list[Any] = [FixedGradientNode([1.0, 1.0]) for _ in range(N - F - count)]
            nodes = [
                ConstantVectorAttacker(lie),
                *(make_faulty_node_class(FixedGradientNode, accident)([1.0, 1.0]) for _ in range(count)),
                *honest,
                ConstantVectorAttacker(lie),
            ]
            report = Federation(nodes, "star", aggregator, f=F, reports=Reports(evaluate_every=0)).train(1)[0]
            moved = -float(nodes[1].x[0])
            assert -0.3 <= moved <= 1.3, (count, lie, report)
            if accident == "float64":
                assert not report.rejected
                assert moved > 0.5


def test_a_fault_that_all_honest_nodes_share_ends_the_first_round() -> None:
    nodes = [
        ConstantVectorAttacker(-1.0),
        *(make_faulty_node_class(FixedGradientNode, "crash")([1.0]) for _ in range(N - F)),
        ConstantVectorAttacker(-1.0),
    ]
    with pytest.raises(FederationError, match=rf"all {N - F} honest.*first round"):
        Federation(nodes, "star", f=F).train(3)


@pytest.mark.sweep(quick=0, ci=5)
@pytest.mark.parametrize("accident", ["crash", "NaN", "longer"])
@pytest.mark.parametrize(
    "aggregator", weekly_except([*AGGREGATORS, "cs_plus", "monna", "clipped_gossip"], [*AGGREGATORS[:3], "cs_plus"])
)
def test_a_node_of_a_graph_stays_among_the_honest_models(aggregator: str | None, accident: str) -> None:
    for count in (0, 1, 3, 6):
        honest: list[Any] = [FixedModelNode(1.0 + k / 100) for k in range(N - F - count)]
        nodes = [
            ConstantVectorAttacker(-1e6),
            *(make_faulty_node_class(FixedModelNode, accident)(1.0) for _ in range(count)),
            *honest,
            ConstantVectorAttacker(-1e6),
        ]
        history = Federation(nodes, "full", aggregator, f=F, begin="own", reports=Reports(evaluate_every=0)).train(2)
        for node in honest:
            assert 0.8 <= float(node.x[0]) <= 1.2, (count, history[-1])


def test_a_late_honest_node_makes_no_room_for_a_malicious_one(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        nodes: list[Any] = [
            FixedGradientNode([1.0]),
            FixedGradientNode([1.0], delay=3600.0),
            ConstantVectorAttacker(-1e6),
        ]
        nodes[2].byzantine_gradient = lambda *_: torch.full((1,), -1e6)
        async with Federation(
            nodes, "star", f=1, rounds=Rounds(deadline=0.05), reports=Reports(evaluate_every=0)
        ) as federation:
            report = await federation.round()
            assert (report.missing, report.votes) == ((1,), 1)
        assert 0 <= -float(nodes[0].x) <= 1

    with caplog.at_level(logging.WARNING, "byzflow"):
        run_in_virtual_time(main())
    assert "for no change: 1" in caplog.text
    assert "missing or rejected: 1" in caplog.text


def test_settings_that_protect_nobody_are_errors() -> None:
    def make_federation(*arguments: Any, **options: Any) -> Federation:
        return Federation([FixedGradientNode([1.0]) for _ in range(7)], *arguments, **options)

    for aggregator in (None, "geometric_median"):
        with pytest.raises(NotEnoughSenders, match=r"2 neighbours.*f=2 "):
            make_federation("ring", aggregator, f=2)
    for arguments, message in [
        (("ring", "auto"), r"4 neighbours.*got 2"),
        (("star", "mean", 3), "f=3 has no effect"),
        (("star", "cs_plus", 1), "a server has none"),
        (("star", "monna", 1), "a server has none"),
        (("ring", "cs_plus"), "set f=1"),
    ]:
        with pytest.raises(SpecError, match=message):
            make_federation(*arguments)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("attack", ["opt_alie", "opt_ipm", "dyn_opt", "hidden_vulnerability", "fang_krum"])
def test_attacks_that_are_fitted_to_the_aggregator_take_place(attack: str) -> None:
    nodes: list[Any] = [FixedGradientNode([1.0 + k / 9, 1.0, k % 3]) for k in range(7)] + [
        AttackNode(attack) for _ in range(2)
    ]
    report = Federation(nodes, "star", "krum", f=2, reports=Reports(evaluate_every=0)).train(1)[0]
    assert not report.errors
    assert not report.missing
    assert set(report.weights) == set(range(9))


def test_an_invalid_attack_setting_ends_the_run() -> None:
    nodes: list[Any] = [FixedGradientNode([1.0, 2.0]) for _ in range(4)] + [AttackNode("rop(z=0.5)")]
    nodes[4].attack_against = None  # an attacker that is not told
    nodes[4].attack = "opt_alie"
    with pytest.raises(FederationError, match="against="):
        Federation(nodes, "star", "median", f=1, reports=Reports(evaluate_every=0)).train(1)


def test_nodes_that_begin_with_different_models_are_refused_or_made_equal() -> None:
    def make_unequal_nodes() -> list[Any]:
        return [FixedModelNode(float(k)) for k in range(4)]

    for graph in ("ring", "star"):
        with pytest.raises(FederationError, match="begin with 4 different models"):
            Federation(make_unequal_nodes(), graph, f=0).train(1)
    equal = make_unequal_nodes()
    Federation(equal, "ring", f=0, begin="copy").train(1)
    assert [float(node.x[0]) for node in equal] == [0.0] * 4
