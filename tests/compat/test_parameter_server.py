"""ByzPy's parameter server: aggregators on worker pools, the order of gradients, stragglers and failing nodes."""

import asyncio
import os
import threading
from collections.abc import Sequence
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig
from byzflow.errors import FederationError, SpecError
from byzflow.federation.nodes import AttackNode, LearnerNode, PoisonedNode
from byzflow.federation.round_report import Reports
from byzflow.federation.rounds.schedule import Rounds
from byzflow_compat.byzpy.actors import ByzantineNodeActor, HonestNodeActor
from byzflow_compat.byzpy.custom import Aggregator, PreAggregator
from byzflow_compat.byzpy.runners import ParameterServer, train_with_progress
from tests.federation.stub_nodes import FixedGradientNode, ReversedMeanAttacker
from tests.tiers import weekly_case
from tests.virtual_time import run_in_virtual_time

RULES = [
    "median",
    "trimmed_mean",
    "mean_of_medians",
    "krum",
    "multi-krum",
    "geometric_median",
    "mda",
    "smea",
    "centered_clipping(tau=1.0)",
    "cge",
    "caf",
    "mean",
]
GRADIENTS = [[1.0, 2.0, 3.0], [1.1, 2.1, 2.9], [0.9, 1.8, 3.1], [1.0, 2.2, 3.0], [1.2, 2.0, 2.8], [30.0, -9.0, 0.0]]


async def run_one_round(rule: str, pool: ActorPool | None, dtype: torch.dtype) -> Tensor:
    f = None if rule == "mean" else 1
    async with ParameterServer(
        [FixedGradientNode(g, dtype) for g in GRADIENTS], (), rule, f=f, actor_pool=pool
    ) as server:
        return await server.round()


@pytest.mark.slow
@pytest.mark.parametrize("workers", [weekly_case(0), weekly_case(1), 2])
@pytest.mark.parametrize("kind", ["thread:", "process:"])
def test_every_rule_gives_a_tensor_on_every_pool(kind: str, workers: int) -> None:

    async def main() -> None:
        pool = ActorPool(ActorPoolConfig(kind, workers)) if workers else None
        for rule in RULES:
            for dtype in (torch.float32, torch.float64):
                value = await run_one_round(rule, pool, dtype)
                expected = byzflow.aggregate(rule, torch.tensor(GRADIENTS, dtype=dtype), f=1)
                assert type(value) is Tensor, rule
                assert (value.dtype, value.device.type, value.shape) == (dtype, "cpu", (3,)), rule
                assert torch.allclose(value, expected), rule
        if pool is not None:
            await pool.shutdown()

    asyncio.run(main())


@pytest.mark.slow
def test_the_pool_computes_the_rule() -> None:
    async def main() -> None:
        async with ActorPool(ActorPoolConfig("process:", 1)) as pool:
            nodes = [FixedGradientNode(g) for g in GRADIENTS]
            async with ParameterServer(nodes, (), PidAggregator(), actor_pool=pool) as server:
                pool_result = await server.round()
        async with ParameterServer(nodes, (), PidAggregator()) as server:
            local_result = await server.round()
        assert int(local_result[0]) == os.getpid() != int(pool_result[0])

    asyncio.run(main())


class PidAggregator(Aggregator):
    """Says in which process it runs."""

    def aggregate(self, rows: Sequence[Any]) -> Any:
        return torch.full_like(rows[0], float(os.getpid()))


class FirstRowAggregator(Aggregator):
    """Takes the first row."""

    def aggregate(self, rows: Sequence[Any]) -> Any:
        return rows[0]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("order", [[0, 1, 2, 3], [3, 1, 0, 2], [2, 3, 1, 0]])
def test_rows_are_ordered_by_node_whoever_is_first(order: list[int]) -> None:
    """Else a rule that trusts the first row trusts the fastest node."""

    async def main() -> None:
        nodes = [FixedGradientNode([float(k)], delay=0.02 * order[k]) for k in range(4)]
        async with ParameterServer(nodes, (), FirstRowAggregator()) as server:
            assert (await server.round()).item() == 0.0

    run_in_virtual_time(main())


class FailingNode(FixedGradientNode):
    async def honest_gradient_for_next_batch(self) -> Tensor:  # type: ignore[override]
        raise ValueError("no data\nto be found")


def test_an_exception_and_a_wrong_length_cost_only_their_node() -> None:
    async def main() -> None:
        nodes = [
            FixedGradientNode([1.0, 1.0]),
            FixedGradientNode([2.0, 2.0]),
            FixedGradientNode([3.0, 3.0]),
            FailingNode([0.0, 0.0]),
            FixedGradientNode([1.0, 2.0, 3.0]),
        ]
        nodes[4].x = torch.zeros(2)
        async with ParameterServer(nodes, (), "median", f=2, reports=Reports(compare_digests=False)) as server:
            assert torch.equal(await server.round(), torch.tensor([1.0, 1.0]))  # of 1, 2, 3 and two votes for no change
            report = server.report
            assert report.errors[3] == "ValueError: no data to be found"
            assert report.missing == (3,)
            assert report.rejected == {4: "3 numbers, not 2 numbers"}

    asyncio.run(main())


class StragglerNode(FixedGradientNode):
    """Answers its first round when it is let go."""

    def __init__(self, gradient: Sequence[float]) -> None:
        super().__init__(gradient)
        self.may_answer, self.answered = asyncio.Event(), False

    async def honest_gradient_for_next_batch(self) -> Tensor:  # type: ignore[override]
        self.asked += 1
        await self.may_answer.wait()
        self.answered = True
        return self.gradient


@pytest.mark.medium
def test_a_straggler_does_not_make_the_round_long_and_catches_up() -> None:
    async def main() -> None:
        straggler = StragglerNode([9.0])
        nodes = [FixedGradientNode([1.0]), FixedGradientNode([2.0]), FixedGradientNode([3.0]), straggler]
        server = ParameterServer(nodes, (), "median", rounds=Rounds(quorum=3, deadline=0.15))
        for _ in range(4):
            assert (await server.round()).item() == 2.0
            assert server.report.missing == (3,)
            assert list(server.report.digests.values()) == [(0, 1, 2)]
        straggler.may_answer.set()
        while not straggler.answered:
            await asyncio.sleep(0)
        assert (await server.round()).item() == 2.5
        assert server.report.missing == ()
        assert list(server.report.digests.values()) == [(0, 1, 2, 3)]  # it took all the steps that it had missed
        assert straggler.asked == 2  # and was not asked for gradients that would come too late
        await server.shutdown()

    run_in_virtual_time(main())


class HangingNode(FixedGradientNode):
    """Does not answer before the end; on its worker it is what a frozen machine is here."""

    end = threading.Event()

    def honest_gradient_for_next_batch(self) -> Tensor:  # type: ignore[override]
        self.end.wait(300)
        return self.gradient


@pytest.mark.medium
def test_a_silent_worker_is_left_out_round_after_round() -> None:
    """No round skips its step because of it."""
    HangingNode.end.clear()

    async def main() -> None:
        nodes = [await HonestNodeActor.spawn(FixedGradientNode, [float(k)], backend="thread") for k in range(4)]
        silent = await HonestNodeActor.spawn(HangingNode, [9.0], backend="thread")
        server = ParameterServer([*nodes, silent], (), "median", f=1, rounds=Rounds(deadline=0.1))
        for number in range(20):  # more than a worker may be behind
            assert (await server.round()).item() == 1.5
            assert server.report.missing == (4,), number
        HangingNode.end.set()
        await server.shutdown()

    asyncio.run(main())


@pytest.mark.medium
def test_models_are_equal_after_each_round_and_at_the_start() -> None:
    def make_learner_node(seed: int, k: int) -> LearnerNode:
        torch.manual_seed(seed)
        x = torch.randn(20, 4, generator=torch.Generator().manual_seed(k))
        return LearnerNode(nn.Linear(4, 2), (x, (x[:, 0] > 0).long()), lr=0.3, momentum=0.9, batch_size=5, seed=k)

    async def main() -> None:
        model = make_learner_node(1, 99)
        async with ParameterServer([make_learner_node(1, k) for k in range(4)], (), "median", model=model) as server:
            for _ in range(3):
                await server.round()
                (digest,) = server.report.digests
                assert digest == model.digest()  # the same step, momentum and all, at the server and its workers
        with pytest.raises(FederationError, match=r"2 different.*\(0, 1 \| 2\)"):
            await ParameterServer(
                [make_learner_node(1, 0), make_learner_node(1, 1), make_learner_node(2, 2)], begin="check"
            ).round()
        unequal_nodes = [make_learner_node(1, 0), make_learner_node(2, 1)]
        async with ParameterServer(unequal_nodes) as server:
            await server.round()
            assert len(server.report.digests) == 1
        with pytest.raises(FederationError, match=r"0, 1 \| the server"):
            await ParameterServer(
                [make_learner_node(1, 0), make_learner_node(1, 1)], model=make_learner_node(2, 2), begin="check"
            ).round()

    asyncio.run(main())


@pytest.mark.parametrize("update", [False, True])
def test_byzantine_nodes_see_the_honest_rows_and_are_updated_on_request(update: bool) -> None:
    async def main() -> None:
        attacker = ReversedMeanAttacker()
        async with ParameterServer(
            [FixedGradientNode([1.0]), FixedGradientNode([2.0]), FixedGradientNode([3.0])],
            [attacker],
            "median",
            None,
            update,
        ) as server:
            assert (await server.round()).item() == 1.5  # of -200, 1, 2, 3
        assert len(attacker.given) == update

    asyncio.run(main())


class OrderStatisticAggregator(Aggregator):
    name = "mine"

    def __init__(self, f: int) -> None:
        self.f = f

    def aggregate(self, rows: Sequence[Any]) -> Any:
        return sorted(rows, key=float)[self.f]


class DoublingPreAggregator(PreAggregator):
    def pre_aggregate(self, rows: Sequence[Any]) -> Any:
        return [2 * row for row in rows]


def test_rules_and_steps_of_ones_own() -> None:
    async def main() -> None:
        nodes = [FixedGradientNode([1.0]), FixedGradientNode([2.0]), FixedGradientNode([3.0]), FailingNode([0.0])]
        wrong_length_node = FixedGradientNode([0.0])
        wrong_length_node.gradient = torch.zeros(5)
        async with ParameterServer(
            [*nodes, wrong_length_node], [AttackNode("huge")], OrderStatisticAggregator(2), f=2
        ) as server:
            assert (await server.round()).item() == 1.0  # of 1, 2, 3 and two votes for no change
        async with ParameterServer(nodes, (), "median", DoublingPreAggregator(), f=1) as server:
            assert (await server.round()).item() == 4.0
        async with ParameterServer(nodes, (), "median", ["nnm(f=0)", DoublingPreAggregator()], f=1) as server:
            assert (await server.round()).item() == 4.0
        with pytest.raises(SpecError, match="subclass Aggregator"):
            ParameterServer(nodes, (), max)  # type: ignore[arg-type]

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["thread", "process"])
def test_nodes_on_workers(backend: str) -> None:
    async def main() -> None:
        honest = [await HonestNodeActor.spawn(FixedGradientNode, backend=backend, args=([float(k)],)) for k in (1, 2)]
        honest.append(await HonestNodeActor.spawn(FixedGradientNode, [3.0], backend=backend, kwargs={"delay": 0.01}))
        attacker = await ByzantineNodeActor.spawn(AttackNode, "sign_flip(scale=100)", backend=backend)
        server = ParameterServer(honest, [attacker], "median")
        assert (await server.round()).item() == 1.5
        assert (await honest[0].get_parameters()).item() == -1.5
        await server.shutdown()
        await server.shutdown()

    asyncio.run(main())


def test_no_step_is_an_error_and_the_next_round_may_be_better() -> None:
    async def main() -> None:
        nodes: list[Any] = [FailingNode([1.0]) for _ in range(3)]
        server = ParameterServer(nodes, (), "krum", f=0)
        with pytest.raises(FederationError, match=r"3 honest.*first round.*ValueError"):
            await server.round()
        for node in nodes:
            node.__class__ = FixedGradientNode
        assert (await server.round()).item() == 1.0
        for node in nodes:
            node.__class__ = FailingNode
        with pytest.raises(FederationError, match=r"round 3.*no vector"):
            await server.round()
        await server.shutdown()
        with pytest.raises(FederationError, match="no honest node"):
            ParameterServer([])

    asyncio.run(main())


def test_weights_count_in_rules_that_take_them() -> None:
    async def main() -> None:
        async with ParameterServer(
            [FixedGradientNode([1.0]), FixedGradientNode([4.0])], (), "mean", rounds=Rounds(weights={0: 2.0, 1: 1.0})
        ) as server:
            assert (await server.round()).item() == 2.0

    asyncio.run(main())


def test_two_servers_side_by_side() -> None:
    """Two runs in one process share no state."""

    async def main() -> None:
        servers = [
            ParameterServer(
                [FixedGradientNode([value]), FixedGradientNode([value])], [ReversedMeanAttacker()], "median"
            )
            for value in (1.0, 5.0)
        ]
        for _ in range(5):
            assert [g.item() for g in await asyncio.gather(*(s.round() for s in servers))] == [1.0, 5.0]
        await asyncio.gather(*(server.shutdown() for server in servers))

    asyncio.run(main())


def test_poisoned_nodes_take_part_in_training() -> None:
    async def main() -> None:
        poisoned = FixedGradientNode([7.0])
        async with ParameterServer(
            [FixedGradientNode([1.0]), FixedGradientNode([1.0])], [PoisonedNode(SynchronousNode([7.0]))], "mean"
        ) as server:
            assert (await server.round()).item() == pytest.approx(3.0)
        assert poisoned.asked == 0

    asyncio.run(main())


class SynchronousNode(FixedGradientNode):
    def honest_gradient_for_next_batch(self) -> Tensor:  # type: ignore[override]
        return self.gradient


def test_training_with_a_bar() -> None:
    from io import StringIO

    from rich.console import Console

    async def main() -> None:
        screen = Console(file=StringIO(), force_terminal=True, width=100)
        async with ParameterServer([FixedGradientNode([1.0]), FixedGradientNode([1.0])]) as server:
            calls: list[int] = []

            def report_accuracy() -> dict[str, float]:
                calls.append(1)
                return {"accuracy": len(calls) / 10}

            history = await train_with_progress(server, 5, report_accuracy, 2, console=screen)
            assert history == [(2, {"accuracy": 0.1}), (4, {"accuracy": 0.2}), (5, {"accuracy": 0.3})]
            assert len(server.history) == 5
            assert await train_with_progress(server, 0) == []
            with pytest.raises(FederationError, match="eval_interval >= 1"):
                await train_with_progress(server, 1, eval_interval=0)
        assert "5/5" in screen.file.getvalue()  # type: ignore[attr-defined]
        assert "accuracy 0.3" in screen.file.getvalue()  # type: ignore[attr-defined]

    asyncio.run(main())
