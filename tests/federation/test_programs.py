"""Node programs: the calls that they make, and the context, network and barrier that serve them."""

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest

from byzflow.errors import FederationError, NotANeighbour
from byzflow.federation.federation import Federation
from byzflow.federation.nodes import AttackNode
from byzflow.federation.programs import peer, server, worker
from byzflow.federation.rounds.node_context import NodeContext, Participant
from byzflow.federation.rounds.schedule import RoundBarrier, Rounds, Run
from byzflow.peers.network.local import LocalNetwork
from byzflow.peers.network.messages import SUPERVISOR, Heard
from byzflow.topology.topology import Topology, topology
from tests.federation.stub_nodes import FixedGradientNode, FixedModelNode

STEPS = ("train", "send", "recv", "aggregate", "apply", "adopt")


def make_run_settings(graph: Any = "ring", n: int = 4, centre: Any = None, **settings: Any) -> Run:
    fixed_graph = topology(graph, n)
    assert isinstance(fixed_graph, Topology)
    return Run(lambda: fixed_graph, frozenset(range(n)) - {centre}, centre=centre, **settings)


class PatchableContext(NodeContext):
    """A context whose steps can be replaced."""


def trace_program_calls(program: Any, id: Any, run: Run, answers: Mapping[str, Any]) -> list[tuple[Any, ...]]:
    """What a program asks for in one round, when it is answered from a table."""
    calls: list[tuple[Any, ...]] = []
    context = PatchableContext(Participant(id, object()), run, LocalNetwork(run.graph()), RoundBarrier(1))

    def make_recording_step(name: str) -> Any:
        async def record_and_answer(*arguments: Any, **options: Any) -> Any:
            calls.append((name, *arguments))
            return answers.get(name)

        return record_and_answer

    for name in STEPS:
        setattr(context, name, make_recording_step(name))

    async def main() -> None:
        context.barrier.current_round[id] = -1
        task = asyncio.create_task(program(context))
        await context.barrier.wait_until_finished(0, [id])
        await context.barrier.stop()
        await task

    asyncio.run(main())
    return calls


def test_a_peer_trains_sends_listens_and_mixes() -> None:
    heard = Heard({1: "one", 3: "three"})
    calls = trace_program_calls(peer, 0, make_run_settings(f=1), {"train": "own", "recv": heard, "aggregate": "mixed"})
    assert calls == [
        ("train", 0),
        ("send", (1, 3), "half", "own", 0),
        ("recv", "half", 0, (1, 3)),
        ("aggregate", 0, heard, "own"),
        ("adopt", "mixed", 0),
    ]


def test_a_server_aggregates_and_a_worker_follows() -> None:
    star = make_run_settings("star", centre=0)
    assert [call[0] for call in trace_program_calls(server, 0, star, {"aggregate": "step"})] == [
        "recv",
        "aggregate",
        "apply",
        "send",
    ]
    calls = trace_program_calls(worker, 2, star, {"recv": Heard({0: "step"}), "train": "mine"})
    assert [call[0] for call in calls] == ["train", "send", "recv", "apply"]
    assert calls[-1] == ("apply", "step", 0)


def test_a_node_that_does_not_contribute_or_was_not_sampled_sends_nothing() -> None:
    star = topology("star", 4)
    assert isinstance(star, Topology)
    calls = trace_program_calls(worker, 2, Run(lambda: star, frozenset({1, 3}), centre=0), {"recv": Heard({0: "step"})})
    assert [call[0] for call in calls] == ["recv", "apply"]
    sampled_run = Run(lambda: star, frozenset({1, 2, 3}), centre=0, rounds=Rounds(fraction=0.34), seed=7)
    drawn = [sampled_run.sampled(t) for t in range(30)]
    assert all(len(sample) == 1 for sample in drawn)
    assert len(set(drawn)) == 3
    assert drawn == [
        Run(lambda: star, frozenset({3, 2, 1}), centre=0, rounds=Rounds(fraction=0.34), seed=7).sampled(t)
        for t in range(30)
    ]


def test_a_ring_has_no_centre() -> None:
    context = NodeContext(
        Participant(0, object()), make_run_settings(), LocalNetwork(topology("ring", 4)), RoundBarrier()
    )
    with pytest.raises(FederationError, match="no centre"):
        _ = context.centre


def test_edges_are_checked_at_both_ends_and_the_supervisor_reaches_all() -> None:
    async def main() -> None:
        line = topology([("a", "b"), ("b", "c")])
        network = LocalNetwork(line)
        with pytest.raises(NotANeighbour, match=r"a may not.*to c;.*are b"):
            await network.send("a", ["c"], "half", 1, 0)
        from byzflow.actors.mailbox import Message

        network.deliver("c", Message("half", 1, "a", 0))  # a sender that skips its own check
        assert network.mailbox("c").refused == {"a": {"not a neighbour": 1}}
        network.supervise("news", "all")
        assert [(await network.mailbox(node).take()).sender for node in line.nodes] == [SUPERVISOR] * 3
        with pytest.raises(FederationError, match="unknown node 'd'"):
            network.supervise("news", 1, ["d"])

    asyncio.run(main())


def test_a_value_is_serialised_once_for_all_receivers() -> None:
    async def main() -> None:
        network = LocalNetwork(topology("full", 9))
        await network.send(0, list(range(1, 9)), "half", "value", 0)
        assert (network.traffic.serialised, network.traffic.delivered) == (1, 8)

    asyncio.run(main())


def test_another_graph_counts_at_once_for_both_ends() -> None:
    async def main() -> None:
        network = LocalNetwork(topology("ring", 5))
        await network.send(0, [1], "half", "before", 0)
        network.topology = network.topology.changed(add=[(0, 2)], remove=[(0, 1)])
        await network.send(0, [2], "half", "after", 0)
        with pytest.raises(NotANeighbour):
            await network.send(0, [1], "half", "again", 1)
        assert (await network.mailbox(2).collect("half", 0, [0], 1)).values == {0: "after"}
        assert (await network.mailbox(1).collect("half", 0, [0], 1)).values == {0: "before"}

    asyncio.run(main())


def test_rounds_begin_when_the_owner_lets_them() -> None:
    async def main() -> None:
        barrier = RoundBarrier()
        barrier.current_round["a"] = -1
        turns: list[int | None] = []

        async def record_turns() -> None:
            while (turn := await barrier.wait_for_turn("a")) is not None:
                turns.append(turn)
            turns.append(None)

        task = asyncio.create_task(record_turns())
        await asyncio.sleep(0)
        assert turns == []
        await barrier.allow_rounds(2)
        await barrier.wait_until_finished(1, ["a"])
        assert turns == [0, 1]
        await barrier.stop()
        await task
        assert turns == [0, 1, None]

    asyncio.run(main())


def test_time_and_samples_come_from_the_context_too() -> None:
    async def main() -> None:
        context = NodeContext(
            Participant(0, object()), make_run_settings(n=6), LocalNetwork(topology("ring", 6)), RoundBarrier()
        )
        before = asyncio.get_running_loop().time()
        await context.sleep(0.0)
        assert before <= context.now() <= asyncio.get_running_loop().time()
        drawn = await context.sample_peers(3, 4)
        assert len(set(drawn)) == 4
        assert 0 not in drawn
        assert drawn == await context.sample_peers(3, 4)

    asyncio.run(main())


@pytest.mark.parametrize(("graph", "model"), [("star", 1.5), ("full", -1.5)])
def test_attackers_take_part_in_a_program_of_a_user_s_own(graph: str, model: float) -> None:
    async def train_with_custom_messages(node: NodeContext) -> None:
        while (t := await node.turn()) is not None:
            if graph == "full":
                await node.send(node.receivers(t), "mine", own := await node.train(t), t)
                await node.adopt(await node.aggregate(t, await node.recv("mine", t, node.senders(t)), own), t)
            elif node.id == node.centre:
                step = await node.aggregate(t, await node.recv("mine", t, node.senders(t)))
                await node.send(node.receivers(t), "ours", step, t)
            else:
                await node.send([node.centre], "mine", await node.train(t), t)
                await node.apply((await node.recv("ours", t, [node.centre], quorum=1)).values[node.centre], t)

    honest = [
        FixedModelNode(1.0) if graph == "full" else FixedGradientNode([1.0]) for _ in range(3)
    ]  # with the attack the mean is -1.5
    nodes = [*honest, AttackNode("sign_flip(scale=9)")]
    Federation(nodes, graph, "mean", program=train_with_custom_messages).train(1)
    assert float(honest[0].x[0]) == pytest.approx(model)


async def gossip_with_extra_message(node: NodeContext) -> None:
    """A program in which one honest node of four and the attacker send a further type, and the others listen to it."""
    while (t := await node.turn()) is not None:
        own = await node.train(t)
        await node.send(node.receivers(t), "half", own, t)
        heard = await node.recv("half", t, node.senders(t))
        if node.id in (0, 4):
            await node.send(node.receivers(t), "opinion", own, t)
        if node.id in (1, 2):
            await node.recv("opinion", t, (0, 4))
        await node.adopt(await node.aggregate(t, heard, own), t)


def test_an_attacker_does_not_wait_for_vectors_that_honest_nodes_never_send() -> None:
    """Else the attacker waits for them, and the honest nodes for the attacker, until the patience ends."""

    async def main() -> None:
        nodes = [*map(FixedModelNode, range(4)), AttackNode("sign_flip")]
        rounds = Rounds(patience=None)
        async with (
            asyncio.timeout(60),
            Federation(
                nodes, "full", "median", 1, program=gossip_with_extra_message, begin="own", rounds=rounds
            ) as federation,
        ):
            await federation.run(3)

    asyncio.run(main())
