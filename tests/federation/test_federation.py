"""`Federation` in one process: stars, gossip, faulty and malicious nodes, and invalid settings."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from byzflow.errors import FederationError, NotEnoughSenders, QuorumLost, SpecError
from byzflow.federation.federation import Federation
from byzflow.federation.nodes import AttackNode, ByzantineNode, LearnerNode
from byzflow.federation.round_report import Reports
from byzflow.federation.rounds.adversary import Adversary
from byzflow.federation.rounds.schedule import Rounds
from byzflow.federation.runtime.supervision import Supervision
from byzflow.learning.models import make_model
from byzflow.topology.topology import topology
from tests.federation.stub_nodes import ConstantGradientNode, WrongLengthNode
from tests.tiers import weekly_except
from tests.virtual_time import run_in_virtual_time


class DelayedNode(ConstantGradientNode):
    async def honest_gradient_for_next_batch(self) -> Tensor:  # type: ignore[override]
        await asyncio.sleep(self.delay)
        return self.honest_gradient(*self.next_batch())


class FailingGradientNode(ConstantGradientNode):
    def honest_gradient(self, x: Tensor, y: Tensor) -> Tensor:
        raise OSError("disk is gone")


class HonestSumAttacker(ByzantineNode):
    """Sends the sum of the honest vectors that it sees, and remembers how many these were."""

    def byzantine_gradient(self, x: Tensor, y: Tensor, honest_grads: Sequence[Tensor] | None = None) -> Tensor:
        self.honest_count = len(honest_grads or ())
        return torch.stack(list(honest_grads or [])).sum(0)


def test_a_star_takes_the_rules_step_on_every_node() -> None:
    history = Federation(
        [ConstantGradientNode(1.0), ConstantGradientNode(2.0), ConstantGradientNode(9.0)], aggregator="median"
    ).train(3)
    assert [report.metrics["x"] for report in history] == [-2.0, -4.0, -6.0]
    assert all(len(report.digests) == 1 for report in history)
    assert history[0].connected == (0, 1, 2)
    assert sum(history[0].weights.values()) == pytest.approx(1)
    unaudited_history = Federation(
        [ConstantGradientNode(1.0), ConstantGradientNode(2.0)], aggregator="median", reports=Reports(audit=False)
    ).train(1)
    assert (unaudited_history[0].weights, unaudited_history[0].metrics["x"]) == ({}, -1.5)


@pytest.mark.medium
@pytest.mark.parametrize(
    "graph", weekly_except(["ring", "full", "line", "k_regular:2", "star_of_peers"], ["star_of_peers"])
)
def test_gossip_without_gradients_agrees_on_the_mean(graph: str) -> None:
    nodes = [ConstantGradientNode(0.0, start) for start in (0.0, 10.0, 20.0, 30.0)]
    graph_spec = topology("star", 4) if graph == "star_of_peers" else graph
    Federation(nodes, graph_spec, "gossip", begin="own").train(90)
    values = [float(node.x[0]) for node in nodes]
    assert values == pytest.approx([15.0] * 4, abs=1e-3)


@pytest.mark.medium
def test_a_graph_may_change_with_the_round_and_between_rounds() -> None:
    nodes = [ConstantGradientNode(0.0, float(start)) for start in range(6)]
    Federation(nodes, lambda t: "ring" if t % 2 else "line", "gossip", begin="own").train(60)
    assert [float(node.x[0]) for node in nodes] == pytest.approx([2.5] * 6, abs=1e-2)

    async def main() -> None:
        nodes = [ConstantGradientNode(0.0, float(start)) for start in range(4)]
        async with Federation(nodes, "line", "gossip", begin="own") as federation:
            await federation.run(2)
            federation.topology = federation.topology.with_edges(topology("full", 4).edges)  # type: ignore[union-attr]
            await federation.run(1)
            assert [float(node.x[0]) for node in nodes] == pytest.approx([1.5] * 4)
            with pytest.raises(FederationError, match="same nodes"):
                federation.topology = topology("ring", 5)

    asyncio.run(main())


def test_errors_and_wrong_sizes_cost_their_node_alone() -> None:
    nodes = [
        ConstantGradientNode(1.0),
        FailingGradientNode(1.0),
        WrongLengthNode(1.0),
        ConstantGradientNode(1.0),
        ConstantGradientNode(1.0),
    ]
    history = Federation(nodes, aggregator="trimmed_mean", f=1).train(2)
    for report in history:
        assert report.errors == {1: "OSError: disk is gone"}
        assert report.missing == (1,)
        assert report.rejected == {2: "5 numbers, not 2 numbers"}
        assert not report.problem
    assert float(nodes[0].x[0]) == -2.0


class FixedReportNode(ConstantGradientNode):
    def __init__(self, metrics: Any, digest: Any) -> None:
        super().__init__(1.0)
        self.reported = metrics, digest

    def evaluate(self) -> Any:
        return self.reported[0]

    def digest(self) -> Any:
        return self.reported[1]


def test_invalid_metrics_and_digests_are_ignored() -> None:
    liars = [
        FixedReportNode({"x": "many", 3: 1.0, "y": torch.ones(()), "z": 10**400}, ["a"]),
        FixedReportNode("fine", {}),
        FixedReportNode([1.0], 7),
    ]
    history = Federation([ConstantGradientNode(1.0), ConstantGradientNode(1.0), *liars], f=0).train(2)
    assert history[-1].metrics == {"x": -2.0, "y": 1.0}
    assert list(history[-1].digests.values()) == [(0, 1)]


class StatefulNode(ConstantGradientNode):
    def state(self) -> dict[str, Any]:
        return {"x": self.x}

    def load_state(self, state: Mapping[str, Any]) -> None:
        self.x = state["x"].clone()


class WrongStateNode(StatefulNode):
    """Has the model that all have, and gives another one."""

    def state(self) -> dict[str, Any]:
        return {"x": self.x + 100.0}


def test_a_new_node_gets_only_the_majority_model() -> None:
    async def main() -> None:
        async with Federation([WrongStateNode(1.0), *(StatefulNode(1.0) for _ in range(3))], f=0) as federation:
            await federation.run(2)
            await federation.add("new", StatefulNode(1.0))
            await federation.run(1)
            assert list(federation.history[-1].digests.values()) == [(0, 1, 2, 3, "new")]

    asyncio.run(main())


def test_a_straggler_does_not_hold_up_the_round_and_is_not_counted_late() -> None:
    class StragglerNode(ConstantGradientNode):
        asked = 0

        async def honest_gradient_for_next_batch(self) -> Tensor:  # type: ignore[override]
            self.asked += 1
            while float(nodes["fast"].x[0]) > -self.asked:  # until the others have made this round's step
                await asyncio.sleep(0.01)
            return self.honest_gradient(*self.next_batch())

    nodes = {"fast": ConstantGradientNode(1.0), "other": ConstantGradientNode(1.0), "slow": StragglerNode(100.0)}

    async def main() -> None:
        async with (
            asyncio.timeout(300),
            Federation(nodes, aggregator="median", f=1, rounds=Rounds(deadline=0.05)) as federation,
        ):
            for _ in range(2):
                assert (await federation.round()).missing == ("slow",)
            while float(nodes["slow"].x[0]) > -2.0:  # it takes every step, when it comes to it
                await asyncio.sleep(0.01)
        assert [float(node.x[0]) for node in nodes.values()] == [-2.0, -2.0, -2.0]

    run_in_virtual_time(main())


def test_rows_are_ordered_by_node_whatever_comes_first() -> None:
    def make_delayed_nodes(delays: Sequence[float]) -> list[DelayedNode]:
        return [DelayedNode(float(i), delay=delay) for i, delay in enumerate(delays)]

    runs = []
    for delays in ([0.0, 0.02, 0.04], [0.04, 0.02, 0.0]):
        federation = Federation(make_delayed_nodes(delays), aggregator="bucketing(s=2) | mean")
        runs.append([report.metrics["x"] for report in federation.train(2)])
    assert runs[0] == runs[1]


def test_attackers_see_what_their_receivers_hear() -> None:
    attacker = HonestSumAttacker()
    Federation([ConstantGradientNode(1.0), ConstantGradientNode(2.0), attacker], aggregator="mean").train(1)
    assert attacker.honest_count == 2
    attacker = HonestSumAttacker()
    Federation(
        [ConstantGradientNode(1.0), ConstantGradientNode(2.0), ConstantGradientNode(3.0), attacker], "line", "gossip"
    ).train(1)
    assert attacker.honest_count == 2  # its one neighbour has a vector of its own, and hears one honest node besides


def test_several_attackers_send_the_rows_of_one_attack() -> None:
    nodes: list[Any] = [ConstantGradientNode(float(i)) for i in range(4)] + [
        AttackNode("sign_flip(scale=2)") for _ in range(2)
    ]
    history = Federation(nodes, aggregator="mean").train(1)
    assert history[0].metrics["x"] == pytest.approx(-(1.5 * 4 - 2 * 1.5 * 2) / 6)


def test_an_attacker_with_data_of_its_own_attacks_its_own_vector() -> None:
    liar = AttackNode("sign_flip(scale=1)", learner=ConstantGradientNode(5.0))
    history = Federation([ConstantGradientNode(1.0), liar], aggregator="mean").train(1)
    assert history[0].metrics["x"] == pytest.approx(2.0)  # the mean of 1 and -5


def test_blind_attackers_send_all_receivers_the_same_vector() -> None:
    attacker = HonestSumAttacker()
    history = Federation(
        [ConstantGradientNode(1.0), ConstantGradientNode(2.0), attacker], f=0, adversary=Adversary(knowledge="own")
    ).train(1)
    assert attacker.honest_count == 0
    assert "RuntimeError" in history[0].errors[2]  # it has nothing to add up
    learner = ConstantGradientNode(5.0, 1.0)
    step = learner.half_step

    def count_half_step() -> Tensor:
        learner.step_count += 1
        return step()

    learner.half_step = count_half_step  # type: ignore[method-assign]
    nodes: list[Any] = [
        ConstantGradientNode(0.0),
        ConstantGradientNode(0.0),
        ConstantGradientNode(0.0),
        AttackNode("sign_flip", learner),
    ]
    Federation(nodes, "full", "mean", adversary=Adversary(knowledge="own")).train(1)
    assert learner.step_count == 1
    assert [float(node.x[0]) for node in nodes[:3]] == [-0.25] * 3
    with pytest.raises(FederationError, match=r"knowledge .*'all'"):
        Federation([ConstantGradientNode(1.0)], f=0, adversary=Adversary(knowledge="all"))  # type: ignore[arg-type]


def test_evaluators_receive_and_never_contribute() -> None:
    nodes = {"a": ConstantGradientNode(1.0), "b": ConstantGradientNode(3.0), "judge": ConstantGradientNode(1000.0)}
    history = Federation(nodes, aggregator="mean", roles={"judge": "eval", "a": "train", "b": "train"}).train(2)
    assert [report.metrics["x"] for report in history] == [-2.0, -4.0]
    assert set(history[0].weights) == {"a", "b"}


@pytest.mark.medium
def test_a_share_of_the_nodes_is_sampled_for_each_round() -> None:
    nodes = [ConstantGradientNode(float(i)) for i in range(10)]
    history = Federation(nodes, aggregator="mean", rounds=Rounds(fraction=0.3), seed=1).train(5)
    drawn = [tuple(report.weights) for report in history]
    assert all(len(sample) == 3 for sample in drawn)
    assert len(set(drawn)) > 1
    again = Federation(
        [ConstantGradientNode(float(i)) for i in range(10)], aggregator="mean", rounds=Rounds(fraction=0.3), seed=1
    ).train(5)
    assert [tuple(report.weights) for report in again] == drawn


def test_without_a_quorum_the_run_ends_with_a_reason() -> None:
    async def main() -> None:
        nodes = [ConstantGradientNode(1.0), DelayedNode(1.0, delay=30.0), DelayedNode(1.0, delay=30.0)]
        async with Federation(
            nodes, aggregator="median", f=1, rounds=Rounds(deadline=0.01, patience=0.2)
        ) as federation:
            with pytest.raises(QuorumLost, match=r"1 of 3 .*'update'.*round 0"):
                await federation.round()
            assert not federation.running
            with pytest.raises(FederationError, match="was stopped"):
                await federation.round()

    run_in_virtual_time(main())


def test_two_federations_run_side_by_side() -> None:
    async def main() -> None:
        first = Federation([ConstantGradientNode(1.0), ConstantGradientNode(1.0)], aggregator="mean")
        second = Federation([ConstantGradientNode(2.0), ConstantGradientNode(2.0)], aggregator="mean")
        async with first, second:
            await asyncio.gather(first.run(5), second.run(5))
        assert (first.history[-1].metrics["x"], second.history[-1].metrics["x"]) == (-5.0, -10.0)

    asyncio.run(main())


def test_calls_in_the_wrong_state_raise() -> None:
    federation = Federation({"a": ConstantGradientNode(1.0), "b": ConstantGradientNode(1.0)}, f=0)
    assert (federation.running, [*federation.members]) == (False, ["a", "b"])
    assert isinstance(federation["a"], ConstantGradientNode)
    with pytest.raises(FederationError, match=r"unknown node 'c'.*a, b"):
        federation["c"]

    async def stop_twice() -> None:
        await federation.stop()
        await federation.stop()

    asyncio.run(stop_twice())
    with pytest.raises(FederationError, match="at least one node"):
        Federation([], f=0)
    with pytest.raises(FederationError, match="unknown node 7"):
        Federation([ConstantGradientNode(1.0)], roles={7: "eval"}, f=0)
    with pytest.raises(SpecError, match="unknown"):
        Federation([ConstantGradientNode(1.0)], aggregator="kurm")
    with pytest.raises(FederationError, match="'gradients' or 'updates'"):
        Federation([ConstantGradientNode(1.0)], exchange="weights", f=0)  # type: ignore[arg-type]
    with pytest.raises(FederationError, match=r"node 1 .*class ConstantGradientNode"):
        Federation([ConstantGradientNode(1.0), ConstantGradientNode], f=0)
    with pytest.raises(FederationError, match=r"node 0 .*int .*honest_gradient_for_next_batch"):
        Federation([3], f=0)
    with pytest.raises(FederationError, match=r"'process:' .* VirtualNode"):
        Federation([ConstantGradientNode(1.0)], supervision=Supervision(backend="process:"), f=0)
    model, data = make_model("softmax", (4,), 2), (torch.zeros(8, 4), torch.zeros(8, dtype=torch.int64))
    with pytest.raises(FederationError, match="nodes 0 and 1 share"):
        Federation([LearnerNode(model, data), LearnerNode(model, data)], f=0)
    once = Federation([ConstantGradientNode(1.0), ConstantGradientNode(1.0)], f=0)
    assert len(once.train(1)) == 1
    with pytest.raises(FederationError, match=r"was stopped.*`async with`"):
        once.train(1)
    assert issubclass(NotEnoughSenders, ValueError)


@pytest.mark.parametrize(
    ("settings", "error", "match"),
    [
        ({"aggregator": "krum", "f": 3}, NotEnoughSenders, r"krum\(f=3\).*9 senders, got 6"),
        ({"topology": "ring", "aggregator": "krum", "f": 1}, NotEnoughSenders, r"5 senders, got 3"),
        (
            {"aggregator": "krum", "f": 1, "rounds": Rounds(fraction=0.5)},
            NotEnoughSenders,
            r"5 senders, got 3",
        ),
        ({"f": -1}, SpecError, r"f must.*got -1"),
        ({"f": "1"}, SpecError, r"f must.*got '1'"),
        ({"f": 3}, NotEnoughSenders, r"7 senders, got 6.*at most 2"),
        ({"rounds": Rounds(quorum=7)}, FederationError, r"quorum .*1 to 6.*got 7"),
        ({"roles": {0: "trian"}}, FederationError, r"node 0 .*role 'trian'.*train\?"),
        ({"adversary": Adversary([9])}, FederationError, r"unknown node 9.*4, 5"),
    ],
)
def test_invalid_settings_raise_at_construction(settings: dict[str, Any], error: type[Exception], match: str) -> None:
    with pytest.raises(error, match=match):
        Federation([ConstantGradientNode(1.0) for _ in range(6)], **{"f": 0} | settings)


@pytest.mark.parametrize(
    ("settings", "match"),
    [
        ({"fraction": 0}, r"fraction .*got 0"),
        ({"fraction": float("nan")}, r"fraction .*got nan"),
        ({"deadline": 0}, r"deadline .*got 0"),
        ({"patience": -1.0}, r"patience .*got -1.0"),
    ],
)
def test_values_out_of_their_range_are_refused(settings: dict[str, Any], match: str) -> None:
    with pytest.raises(FederationError, match=match):
        Rounds(**settings)


def test_the_supervisor_id_is_reserved() -> None:
    with pytest.raises(FederationError, match="id 'supervisor'"):
        Federation({"supervisor": ConstantGradientNode(1.0), "b": ConstantGradientNode(1.0)}, f=0)


def test_gossip_mixes_by_the_weights_that_the_edges_have() -> None:
    def mix_one_round(graph: Any) -> list[float]:
        nodes = [ConstantGradientNode(0.0, start) for start in (1.0, 2.0, 6.0)]
        Federation(nodes, graph, "gossip", begin="own").train(1)
        return [round(float(node.x[0]), 9) for node in nodes]

    w = np.array([[0.8, 0.2, 0.0], [0.2, 0.4, 0.4], [0.0, 0.4, 0.6]])
    assert mix_one_round(w) == [1.2, 3.4, 4.4]
    edges = w - np.diag(w.diagonal())
    assert mix_one_round(edges > 0) == mix_one_round("line")  # by Metropolis-Hastings: there are no weights
    with pytest.raises(SpecError, match=r"weights.*node 1.*sum to 1\.2"):
        mix_one_round(edges * 2)


def make_learners(n: int, **settings: Any) -> list[LearnerNode]:
    generator = torch.Generator().manual_seed(5)
    centres = torch.randn(3, 4, generator=generator) * 3
    nodes = []
    for i in range(n):
        y = torch.randint(3, (60,), generator=generator)
        x = centres[y] + torch.randn(60, 4, generator=generator)
        model = make_model("softmax", (4,), 3)
        nodes.append(LearnerNode(model, (x, y), test=(x, y), batch_size=20, lr=0.3, seed=i, **settings))
    return nodes


@pytest.mark.medium
@pytest.mark.parametrize(
    ("graph", "exchange", "defence", "f"),
    [
        ("star", "gradients", "nnm | trimmed_mean", 2),
        ("star", "updates", "nnm | trimmed_mean", 2),
        ("full", "gradients", "nnm | trimmed_mean", 2),
        ("k_regular:6", "gradients", "trimmed_mean", 2),
    ],
)
def test_learners_learn_among_byzantine_nodes(graph: str, exchange: Any, defence: str, f: int) -> None:
    torch.manual_seed(0)
    nodes: list[Any] = [*make_learners(7, local_steps=3 if exchange == "updates" else 1)]
    nodes += [AttackNode("sign_flip(scale=4)") for _ in range(f)]
    federation = Federation(nodes, graph, defence, f=f, exchange=exchange, reports=Reports(evaluate_every=15))
    history = federation.train(15)
    assert history[-1].metrics["accuracy"] > 0.9
    if graph == "star":
        assert len(history[-1].digests) == 1
        liars = sum(history[-1].weights.get(id, 0.0) for id in (7, 8))
        assert liars < 0.12  # of 2/9, were they believed


@pytest.mark.medium
def test_the_same_seed_gives_the_same_models_bit_by_bit() -> None:
    digests = []
    for _ in range(2):
        nodes = make_learners(4, momentum=0.9)
        Federation(nodes, "ring", "gossip", reports=Reports(evaluate_every=0)).train(5)
        digests.append([node.digest() for node in nodes])
    assert digests[0] == digests[1]
    assert len(set(digests[0])) == 4


class FailingEvaluationNode(ConstantGradientNode):
    def evaluate(self) -> dict[str, float]:
        raise OSError("no test data")

    def digest(self) -> str:
        raise OSError("no digest")


def test_a_node_that_cannot_be_evaluated_costs_its_answer_alone() -> None:
    history = Federation([ConstantGradientNode(1.0), ConstantGradientNode(1.0), FailingEvaluationNode(1.0)], f=0).train(
        2
    )
    assert [report.metrics["x"] for report in history] == [-1.0, -2.0]
    assert history[-1].events[2] in ("OSError: no test data", "OSError: no digest")
    assert list(history[-1].digests.values()) == [(0, 1)]
