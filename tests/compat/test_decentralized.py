"""ByzPy's decentralised nodes: message delivery, topology checks, failing handlers, and nodes that leave."""

import asyncio
import os
import socket
from typing import Any

import pytest
import torch

from byzflow.actors.mailbox import Message
from byzflow.errors import FederationError, GraphError, MailboxFull, MessageTimeout, NotANeighbour, SpecError, WireError
from byzflow.graph import ComputationGraph, GraphInput, GraphNode, make_single_operator_graph
from byzflow.topology.topology import Topology, topology
from byzflow_compat.byzpy import contexts
from byzflow_compat.byzpy.applications import NodeApplication
from byzflow_compat.byzpy.contexts import InProcessContext, MeshRemoteContext, ProcessContext
from byzflow_compat.byzpy.decentralized import DecentralizedCluster, DecentralizedNode, MessageRouter
from byzflow_compat.byzpy.steps import MessageTriggerOp
from tests.ports import free_port

CONTEXT_CLASSES = [InProcessContext, ProcessContext]


async def make_cluster(count: int, graph: Any = "full", context: Any = InProcessContext) -> DecentralizedCluster:
    cluster = DecentralizedCluster(graph)
    for k in range(count):
        await cluster.add_node(k, NodeApplication(name=f"node{k}"), context=context())
    return cluster


async def wait_until(condition: Any, seconds: float = 300) -> None:
    """Wait for what other nodes do; a test fails if it never comes."""
    async with asyncio.timeout(seconds):
        while True:
            result = condition()
            if await result if asyncio.iscoroutine(result) else result:
                return
            await asyncio.sleep(0.005)


def register_state_reader(node: DecentralizedNode, name: str, value: Any) -> Any:
    """Register a pipeline that calls `value()` in the node's process, and return a function that runs it."""
    graph = make_single_operator_graph(node_name="value", operator=value, input_keys=())
    node.application.register_pipeline(name, graph)

    async def read_state() -> Any:
        return (await node.execute_pipeline(name))["value"]

    return read_state


@pytest.mark.slow
@pytest.mark.parametrize("context_class", CONTEXT_CLASSES)
def test_every_message_arrives_once_and_in_order(context_class: Any) -> None:

    async def main() -> None:
        cluster = await make_cluster(3, "full", context_class)
        received: list[Any] = []
        cluster[2].register_message_handler("number", lambda sender, payload: received.append((sender, payload)))
        read_state = register_state_reader(cluster[2], "received", lambda: list(received))
        async with cluster:
            await asyncio.gather(
                *(cluster[a].send_message(b, "number", k) for k in range(200) for a, b in ((0, 2), (1, 2)))
            )

            async def has_all_messages() -> bool:
                return len(await read_state()) >= 400

            await wait_until(has_all_messages)
            messages = await read_state()
        for sender in (0, 1):
            assert [k for source, k in messages if source == sender] == list(range(200))

    asyncio.run(main())


def test_a_message_is_either_handled_or_waited_for_and_only_once() -> None:
    async def main() -> None:
        cluster = await make_cluster(2)
        handled: list[Any] = []
        cluster[1].register_message_handler("handled", lambda sender, payload: handled.append(payload))
        async with cluster:
            waiting = [asyncio.create_task(cluster[1].wait_for_message("kept", 5)) for _ in range(2)]
            for k in range(3):
                await cluster[0].send_message(1, "kept", k)
                await cluster[0].send_message(1, "handled", k)
            assert sorted(await asyncio.gather(*waiting)) == [0, 1]
            assert await cluster[1].wait_for_message("kept", 5) == 2
            for name in ("kept", "handled"):
                with pytest.raises(MessageTimeout):
                    await cluster[1].wait_for_message(name, 0.05)
            await cluster[0].send_message(1, "kept", None)
            assert await cluster[1].wait_for_message("kept", 5) is None  # which is no timeout
        assert handled == [0, 1, 2]

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("context_class", CONTEXT_CLASSES)
def test_a_handler_that_raises_is_reported_and_the_node_goes_on(context_class: Any) -> None:

    async def main() -> None:
        cluster = await make_cluster(2, "full", context_class)
        node, received = cluster[1], []

        async def record_or_raise(sender: Any, payload: Any) -> None:
            if payload == 1:
                raise ValueError("one is\ntoo few")
            received.append(payload)

        node.register_message_handler("count", record_or_raise)
        read_state = register_state_reader(node, "state", lambda: (list(received), list(node.errors)))
        async with cluster:
            for k in (1, 2, 3):
                await cluster[0].send_message(1, "count", k)

            async def has_two_payloads() -> bool:
                return len((await read_state())[0]) == 2

            await wait_until(has_two_payloads)
            assert await read_state() == ([2, 3], ["count from 0: ValueError: one is too few"])

    asyncio.run(main())


def test_edges_are_checked_at_both_ends() -> None:
    async def main() -> None:
        cluster = await make_cluster(4, "ring")
        async with cluster:
            node = cluster[0]
            assert node.get_neighbors() == node.get_in_neighbors() == [1, 3]
            with pytest.raises(NotANeighbour, match=r"0 may not.* 2;.*1, 3"):
                await node.send_message(2, "hello", 1)
            with pytest.raises(NotANeighbour, match="2"):
                await node.multicast_message([1, 2], "hello", 1)
            with pytest.raises(NotANeighbour, match="may not send to 0"):
                await node.send_message(0, "hello", 1)
            assert cluster.network is not None
            assert cluster.network.traffic.sent == 0
            with pytest.raises(NotANeighbour):
                await node.context.send_message(2, "hello", 1)  # past the router: the network asks too
            cluster.network.deliver(2, Message("hello", 1, 0))  # past the sender's end altogether
            assert cluster.network.mailbox(2).refused == {0: {"not a neighbour": 1}}
            with pytest.raises(MessageTimeout):
                await cluster[2].wait_for_message("hello", 0.05)

    asyncio.run(main())


def test_direct_broadcast_and_multicast() -> None:
    async def main() -> None:
        cluster = await make_cluster(4)
        for k in (1, 2, 3):
            node = cluster[k]

            async def send_answer(sender: Any, payload: Any, node: DecentralizedNode = node) -> None:
                await node.send_message(sender, "answer", (node.node_id, payload))

            node.register_message_handler("question", send_answer)
        async with cluster:
            asker = cluster[0]
            await asker.send_message(1, "question", "a")
            assert await asker.wait_for_message("answer", 5) == (1, "a")
            assert await asker.multicast_message([2, 3, 2], "question", "b") == {}
            assert sorted([await asker.wait_for_message("answer", 5) for _ in range(2)]) == [(2, "b"), (3, "b")]
            assert await asker.broadcast_message("question", "c") == {}
            assert sorted([await asker.wait_for_message("answer", 5) for _ in range(3)]) == [
                (1, "c"),
                (2, "c"),
                (3, "c"),
            ]
            await cluster[3].shutdown()
            errors = await asker.broadcast_message("question", "d")
            assert list(errors) == [3]  # counted and named, where the original swallowed it
            assert sorted([await asker.wait_for_message("answer", 5) for _ in range(2)]) == [(1, "d"), (2, "d")]

    asyncio.run(main())


def make_sum_pipeline() -> ComputationGraph:
    inputs = {"a": GraphInput.from_message("left"), "b": GraphInput.from_message("right", field="value")}
    return ComputationGraph([GraphNode("sum", lambda a, b: a + b, inputs)])


@pytest.mark.slow
@pytest.mark.parametrize("context_class", CONTEXT_CLASSES)
def test_a_graph_runs_when_its_messages_have_come(context_class: Any) -> None:
    async def main() -> None:
        cluster = await make_cluster(3, "full", context_class)
        cluster[2].application.register_pipeline("sum", make_sum_pipeline())
        async with cluster:
            running = asyncio.create_task(cluster[2].execute_pipeline("sum"))
            await cluster[0].send_message(2, "left", torch.ones(2))
            await cluster[1].send_message(2, "right", {"value": torch.ones(2)})
            assert (await running)["sum"].tolist() == [2.0, 2.0]

    asyncio.run(main())


def test_fifty_pipelines_at_once_each_with_its_own_messages() -> None:

    async def main() -> None:
        cluster = await make_cluster(2)
        app = cluster[1].application
        app.register_pipeline("sum", make_sum_pipeline())
        app.register_pipeline(
            "double", make_single_operator_graph(node_name="out", operator=lambda x: 2 * x, input_keys=("x",))
        )
        async with cluster:
            sums = [asyncio.create_task(cluster[1].execute_pipeline("sum")) for _ in range(50)]
            doubles = [cluster[1].execute_pipeline("double", {"x": k}) for k in range(50)]
            for k in range(50):
                await cluster[0].send_message(1, "left", k)
                await cluster[0].send_message(1, "right", {"value": 100 * k})
            assert [outputs["out"] for outputs in await asyncio.gather(*doubles)] == [2 * k for k in range(50)]
            assert sum(outputs["sum"] for outputs in await asyncio.gather(*sums)) == 101 * sum(range(50))
            with pytest.raises(GraphError, match=r"no pipeline 'summ'.*mean sum\?"):
                await cluster[1].execute_pipeline("summ")

    asyncio.run(main())


def test_a_pipeline_may_run_whenever_its_messages_come() -> None:
    async def main() -> None:
        cluster = await make_cluster(2)
        node, sums = cluster[1], []
        node.application.register_pipeline("sum", make_sum_pipeline())
        node.application.register_pipeline("tick", ComputationGraph([GraphNode("t", MessageTriggerOp("tick"))]))

        async def sum_on_each_tick() -> None:
            while True:
                await node.execute_pipeline("tick")
                sums.append((await node.execute_pipeline("sum"))["sum"])

        async with cluster:
            task = await node.start_autonomous_task(sum_on_each_tick(), "again")
            with pytest.raises(FederationError, match="has a task 'again' already"):
                await node.start_autonomous_task(asyncio.sleep(0), "again")
            for k in range(3):
                await cluster[0].send_message(1, "left", k)
                await cluster[0].send_message(1, "right", {"value": 10 * k})
                await cluster[0].send_message(1, "tick", None)
            await wait_until(lambda: len(sums) == 3)
        assert sums == [0, 11, 22]
        assert task.cancelled()

    asyncio.run(main())


class GossipAverager:
    """A program that needs no coordinator: values go round, and each node keeps the mean of what it has heard."""

    def __init__(self, node: DecentralizedNode, rounds: int) -> None:
        self.node, self.rounds = node, rounds

    async def average_value(self, value: float) -> float:
        for t in range(self.rounds):
            unreached = await self.node.broadcast_message(f"value {t}", value)
            values = [value]
            for _ in set(self.node.get_in_neighbors()) - set(unreached):
                try:
                    values.append(await self.node.wait_for_message(f"value {t}", 0.3))
                except MessageTimeout:
                    continue
            value = sum(values) / len(values)
        return value


def test_any_node_may_stop_and_the_others_finish() -> None:
    async def main() -> None:
        for removed_id in range(4):
            cluster = await make_cluster(4)
            async with cluster:
                programs = {
                    k: asyncio.create_task(GossipAverager(cluster[k], 6).average_value(10.0 * k))
                    for k in range(4)
                    if k != removed_id
                }
                await cluster.remove_node(removed_id)
                values = await asyncio.gather(*programs.values())
            expected = [10.0 * k for k in range(4) if k != removed_id]
            assert values == pytest.approx([sum(expected) / 3] * 3, abs=10.0)
            assert max(values) - min(values) < 1e-6
            assert list(cluster.nodes) == [k for k in range(4) if k != removed_id]

    asyncio.run(main())


@pytest.mark.slow
def test_a_process_context_runs_handlers_and_pipelines_in_its_process() -> None:
    async def main() -> None:
        cluster = await make_cluster(2, "full", ProcessContext)
        state: dict[str, Any] = {}

        async def register_handler_and_send_pid(node: DecentralizedNode) -> None:
            state["pid"] = os.getpid()
            node.register_message_handler("hello", lambda sender, payload: state.update(hello=payload))
            await node.start_autonomous_task(node.send_message(0, "pid", os.getpid()))

        cluster[1]._init_callback = register_handler_and_send_pid
        read_state = register_state_reader(cluster[1], "state", lambda: state)
        async with cluster:
            pid = await cluster[0].wait_for_message("pid", 300)
            assert pid != os.getpid()
            await cluster[0].send_message(1, "hello", torch.ones(2))

            async def has_hello() -> bool:
                return "hello" in await read_state()

            await wait_until(has_hello)
            assert (await read_state())["pid"] == pid
            with pytest.raises(FederationError, match="register handlers before it starts"):
                cluster[1].register_message_handler("late", print)

    asyncio.run(main())


def test_a_handler_may_end_its_own_node() -> None:
    async def main() -> None:
        cluster = await make_cluster(2)

        async def shut_down_node(sender: Any, payload: Any) -> None:
            await cluster[1].shutdown()

        cluster[1].register_message_handler("leave", shut_down_node)
        async with cluster:
            await cluster[0].send_message(1, "leave", None)
            await wait_until(lambda: not cluster[1]._running)
            assert list(await cluster[0].broadcast_message("hello", 1)) == [1]

    asyncio.run(main())


def test_two_clusters_know_nothing_of_each_other() -> None:
    async def main() -> None:
        first, second = await make_cluster(2), await make_cluster(2)
        async with first, second:
            await first[0].send_message(1, "x", "first")
            await second[0].send_message(1, "x", "second")
            assert await second[1].wait_for_message("x", 5) == "second"
            assert await first[1].wait_for_message("x", 5) == "first"

    asyncio.run(main())


def test_invalid_use_of_nodes_raises() -> None:
    async def main() -> None:
        cluster = await make_cluster(2)
        with pytest.raises(FederationError, match=r"node 0.*already"):
            await cluster.add_node(0)
        with pytest.raises(FederationError, match=r"unknown node 7.*0, 1"):
            cluster[7]
        with pytest.raises(FederationError, match="node 0 is not running"):
            await cluster[0].send_message(1, "x", 1)
        async with cluster:
            with pytest.raises(FederationError, match="before the cluster starts"):
                await cluster.add_node(2)
        await cluster.shutdown_all()
        with pytest.raises(FederationError, match="needs an id"):
            DecentralizedNode(node_id="")
        with pytest.raises(SpecError, match=r"2 to 10000.*got 1"):
            await (await make_cluster(1)).start_all()

    asyncio.run(main())


def test_a_node_without_a_network_runs_pipelines() -> None:
    async def main() -> None:
        node = DecentralizedNode(node_id="alone")
        node.register_message_handler("hello", print)
        read_state = register_state_reader(node, "two", lambda: 2)
        await node.start()
        assert await read_state() == 2
        assert await node.broadcast_message("hello", 1) == {}
        with pytest.raises(FederationError, match="add it to a DecentralizedCluster"):
            await node.send_message("other", "hello", 1)
        await node.shutdown()

    asyncio.run(main())


def test_the_router_alone() -> None:
    graph = topology("ring", 4)
    assert isinstance(graph, Topology)
    router = MessageRouter(node_id=0, topology=graph)
    assert router.get_out_neighbors() == [1, 3]
    assert [router.can_send_to(k) for k in range(4)] == [False, True, False, True]
    free = MessageRouter(node_id="a")
    assert free.can_send_to("anybody")
    assert not free.can_send_to("a")
    named = MessageRouter(graph, "c", dict(enumerate("abcd")))
    assert named.get_in_neighbors() == ["b", "d"]
    with pytest.raises(ValueError, match="unknown node 'z'"):
        MessageRouter(node_id="z", topology=graph)


def make_tcp_mesh_nodes(names: str, **settings: Any) -> list[DecentralizedNode]:
    """Nodes that are each at an address of its own."""
    peers = {}
    for name in names:
        peers[name] = "127.0.0.1", free_port()
    graph = topology("full", list(names))
    assert isinstance(graph, Topology)
    return [
        DecentralizedNode(
            node_id=name,
            context=MeshRemoteContext(*peers[name], peers, connect_timeout=300, **settings),
            topology=graph,
        )
        for name in names
    ]


def test_the_same_node_over_tcp() -> None:
    """The same program on one host and on several: only the context is another."""

    async def main() -> None:
        a, b, c = nodes = make_tcp_mesh_nodes("abc")
        received: list[Any] = []
        c.register_message_handler("number", lambda sender, value: received.append((sender, value)))
        await asyncio.gather(*(node.start() for node in nodes))
        assert a.context.get_connected_peers() == ["b", "c"]  # type: ignore[attr-defined]
        values = await asyncio.gather(
            *(GossipAverager(node, 6).average_value(10.0 * k) for k, node in enumerate(nodes))
        )
        assert values == pytest.approx([10.0] * 3)
        await asyncio.gather(*(a.send_message("c", "number", k) for k in range(200)))
        await b.send_message("c", "number", torch.ones(3))
        await wait_until(lambda: len(received) == 201)
        assert [value for sender, value in received if sender == "a"] == list(range(200))
        await c.shutdown()
        await wait_until(lambda: a.context.get_connected_peers() == ["b"])  # type: ignore[attr-defined]
        assert list(await a.broadcast_message("number", 1)) == ["c"]
        await asyncio.gather(*(node.shutdown() for node in nodes))

    asyncio.run(main())


def test_tcp_payloads_are_copied_when_sent() -> None:
    """And what cannot cross is its author's error, and costs no link."""

    async def main() -> None:
        a, b = make_tcp_mesh_nodes("ab", numbers=100)
        await asyncio.gather(a.start(), b.start())
        weights = {name: torch.zeros(2, 3) for name in ("first", "second", "third")}
        await a.send_message("b", "weights", weights)
        for tensor in weights.values():
            tensor += 1
        for invalid_payload in (torch.zeros(1000), {1, 2}, torch.zeros((1,) * 9)):
            with pytest.raises(WireError):
                await a.send_message("b", "weights", invalid_payload)
        await a.send_message("b", "weights", "last")
        sent = await b.wait_for_message("weights", 300)
        assert all(torch.equal(tensor, torch.zeros(2, 3)) for tensor in sent.values())
        assert await b.wait_for_message("weights", 300) == "last"
        await asyncio.gather(a.shutdown(), b.shutdown())

    asyncio.run(main())


@pytest.mark.medium
def test_queued_messages_are_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Few large messages weigh as much as many small ones; a sender waits, and then hears of it."""
    monkeypatch.setattr(contexts, "SEND_TIMEOUT_S", 0.3)

    async def main() -> None:
        a, b = make_tcp_mesh_nodes("ab", numbers=1_000_000)
        await asyncio.gather(a.start(), b.start())
        for connection in (line for node in (a, b) for line in node.context.network.lines.values()):
            for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):  # else the system may let them grow to 32 MB
                connection.link._transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, option, 1 << 18)
        large, sent = torch.zeros(1_000_000), 0
        while not (unsent := await a.broadcast_message("weights", large)):
            sent += 1
        assert isinstance(unsent["b"], MailboxFull)
        max_bytes = b.context.network.most  # type: ignore[union-attr]
        assert sent * large.nbytes < 4 * max_bytes  # here, there, and in the sockets between
        for _ in range(sent):
            assert len(await b.wait_for_message("weights", 300)) == 1_000_000
        await asyncio.gather(a.shutdown(), b.shutdown())

    asyncio.run(main())


@pytest.mark.slow
def test_a_failed_start_raises_its_error_while_a_process_is_still_starting() -> None:
    class FailingContext(InProcessContext):
        async def start(self, node: Any) -> None:
            raise ValueError("no room")

    async def main() -> None:
        cluster = await make_cluster(1, context=ProcessContext)
        await cluster.add_node(1, NodeApplication(name="failing"), context=FailingContext())
        with pytest.raises(ValueError, match="no room"):
            await cluster.start_all()

    asyncio.run(main())
