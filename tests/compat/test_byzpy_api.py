"""ByzPy's builder, session, schedulers, channels, contexts and runners, on byzflow's classes."""

import asyncio
import io
import os
from collections.abc import AsyncIterator
from typing import Any

import pytest
import torch
from rich.console import Console

from byzflow.errors import ActorError, ArgumentError, FederationError, GraphError, NotANeighbour
from byzflow.topology.topology import topology
from byzflow_compat import byzpy

ROWS = [torch.tensor([1.0, 5.0]), torch.tensor([2.0, 3.0]), torch.tensor([9.0, 4.0])]


class DoublingOperator(byzpy.Operator):
    name = "double"
    input_key = "value"

    def __init__(self) -> None:
        self.contexts: list[Any] = []

    def compute(self, inputs: Any, *, context: Any) -> Any:
        self.contexts.append(context)
        return 2 * inputs["value"]


def build_chain_graph(*steps: Any) -> Any:
    builder = byzpy.GraphBuilder()
    node = builder.input("data")
    for step in steps:
        node = node.apply(step)
    return builder.build(outputs=[node.key])


def test_each_name_can_be_imported() -> None:
    assert all(getattr(byzpy, name) is not None for name in byzpy.__all__)


def test_the_builder_joins_steps_and_aggregators() -> None:
    builder = byzpy.GraphBuilder()
    median = builder.input("gradients").apply(byzpy.CoordinateWiseMedian())
    doubled = median.apply(DoublingOperator())
    extra = {"b": median.key, "c": builder.input("bias")}
    total = doubled.apply(lambda a, b, c: a + b + c, input_key="a", extra_inputs=extra, name="total")
    graph = builder.build(outputs=[total.key])
    assert [node.name for node in graph.nodes_in_order()] == ["median_0", "double_1", "total"]
    outputs = asyncio.run(byzpy.NodeScheduler(graph).run({"gradients": ROWS, "bias": 1}))
    assert outputs["total"].tolist() == [7, 13]
    with pytest.raises(GraphError, match="'total'"):
        median.apply(DoublingOperator(), name="total")
    with pytest.raises(GraphError, match="another builder"):
        median.apply(DoublingOperator(), extra_inputs={"b": byzpy.GraphBuilder().input("x")})
    with pytest.raises(GraphError, match="'value'"):
        median.apply(DoublingOperator(), extra_inputs={"value": doubled})


def test_a_session_never_returns_a_stale_result() -> None:
    async def main() -> None:
        first = DoublingOperator()
        data = torch.ones(2)
        async with byzpy.ExecutionSession() as session:
            await session.execute(build_chain_graph(first), {"data": data})
            outputs = await session.execute_async(build_chain_graph(first, DoublingOperator()), {"data": data.clone()})
            assert outputs["double_1"].tolist() == [4, 4]
            assert len(first.contexts) == 1

            data += 1  # new gradients in the same tensor
            assert (await session.execute(build_chain_graph(first), {"data": data}))["double_0"].tolist() == [4, 4]
            session.get_cached("double_0").zero_()
            assert (await session.execute(build_chain_graph(first), {"data": data}))["double_0"].tolist() == [4, 4]

            other = DoublingOperator()
            await session.execute(build_chain_graph(other), {"data": data})
            assert len(other.contexts) == 1
            for value in (1.0, 2.0):  # a tensor with gradients has no digest
                inputs = {"data": torch.tensor(value, requires_grad=True)}
                assert (await session.execute(build_chain_graph(other), inputs))["double_0"] == 2 * value
        assert not session.is_cached("double_0")

    asyncio.run(main())


def test_a_future_gives_its_result_only_outside_of_its_loop() -> None:
    async def start_execution() -> Any:
        future = byzpy.ExecutionSession(cache_intermediate=False).execute_async(
            build_chain_graph(DoublingOperator()), {"data": 4}
        )
        with pytest.raises(RuntimeError, match="await"):
            future.result()
        return future

    with asyncio.Runner() as runner:
        future = runner.run(start_execution())
        assert future.result(timeout=60) == {"double_0": 8}


class ConcurrencyCounter(byzpy.Operator):
    """A step, and a pool, that count how many calls run at the same time."""

    size = 4
    running = peak_concurrency = 0

    async def run_subtask(self, subtask: Any = None) -> None:
        self.running += 1
        self.peak_concurrency = max(self.peak_concurrency, self.running)
        for _ in range(10):
            await asyncio.sleep(0)
        self.running -= 1

    async def run(self, inputs: Any, *, context: Any, pool: Any = None) -> Any:
        await (pool or self).run_subtask(None)


@pytest.mark.parametrize("limit", ["max_concurrent_nodes", "max_pending_subtasks"])
@pytest.mark.parametrize(("value", "peak_concurrency"), [(None, 5), (0, 5), (2, 2)])
def test_the_limits_of_a_scheduler_hold(limit: str, value: int | None, peak_concurrency: int) -> None:
    step = ConcurrencyCounter()
    graph = byzpy.ComputationGraph([byzpy.GraphNode(name, step) for name in "abcde"], outputs=[*"abcde"])
    asyncio.run(byzpy.ParallelScheduler(graph, pool=step, **{limit: value}).run({}))
    assert step.peak_concurrency == peak_concurrency
    with pytest.raises(GraphError, match=limit):
        byzpy.ParallelScheduler(graph, **{limit: -1})


def test_a_step_learns_its_name_its_input_and_its_pool() -> None:
    step = DoublingOperator()
    config = byzpy.ActorPoolConfig("thread", 2)
    settings = {"input_keys": ["x"], "node_name": "value", "pool_config": config}
    assert asyncio.run(byzpy.run_operator(step, {"x": 3}, **settings)) == 6
    assert step.contexts[0].node_name == "value"
    assert step.contexts[0].metadata == {"pool_size": 2, "worker_affinities": ("thread-0", "thread-1")}
    assert config.resolved_capabilities() == ("cpu",)


def test_channels_join_workers_and_pools() -> None:
    async def main() -> None:
        a, b = byzpy.ThreadActorBackend(), byzpy.ThreadActorBackend()
        await (await byzpy.open_channel(a, "news")).send(await b.get_endpoint(), 1)
        await a.chan_put(from_ep=await a.chan_open("news"), to_ep=await b.get_endpoint(), name="news", payload=2)
        assert await b.chan_get(ep=await b.get_endpoint(), name="news", timeout=0) == 1
        assert await (await byzpy.open_channel(b, "news")).recv(timeout=0) == 2

        config = byzpy.ActorPoolConfig("thread")
        async with byzpy.ActorPool([config]) as left, byzpy.ActorPool([config]) as right:
            source, target = await left.open_channel("news"), await right.open_channel("news")
            await source.channel("thread-0").send(target.endpoint("thread-0"), 3)
            assert await source.channel("thread-0").recv(timeout=0) is None
            assert await target.channel("thread-0").recv(timeout=60) == 3
            with pytest.raises(ActorError, match="nobody"):
                source.channel("nobody")

    asyncio.run(main())


def test_a_ucx_server_needs_a_trusted_network() -> None:
    with pytest.raises(ActorError, match="trusted_fabric"):
        asyncio.run(asyncio.wait_for(byzpy.start_ucx_actor_server("127.0.0.1", 0), 60))


class QueueContext(byzpy.NodeContext):
    def __init__(self, queues: dict[int, asyncio.Queue[Any]]) -> None:
        self.queues = queues

    async def start(self, node: Any) -> None:
        self.id = node.node_id

    async def send_message(self, to_node_id: Any, message_type: str, payload: Any) -> None:
        await self.queues[to_node_id].put({"from": self.id, "type": message_type, "payload": payload})

    async def receive_messages(self) -> AsyncIterator[Any]:
        while True:
            yield await self.queues[self.id].get()

    async def shutdown(self) -> None:
        pass


def test_an_own_context_carries_messages_along_the_edges() -> None:
    async def main() -> None:
        queues: dict[int, asyncio.Queue[Any]] = {k: asyncio.Queue() for k in range(4)}
        cluster = byzpy.DecentralizedCluster("ring")
        for k in range(4):
            await cluster.add_node(k, context=QueueContext(queues))

        async def reply_with_pong(sender: int, payload: int) -> None:
            router = cluster[1].message_router
            original = {"from": sender}
            await router.route_reply(
                original_message=original, message_type="pong", payload=payload + 1, context=cluster[1].context
            )

        cluster[1].register_message_handler("ping", reply_with_pong)
        async with cluster:
            with pytest.raises(NotANeighbour):
                await cluster[2].send_message(0, "pong", 99)
            await cluster[2].context.send_message(0, "pong", 99)  # it skips its own check
            await queues[0].put("no message")
            await cluster[0].send_message(1, "ping", 1)
            assert await cluster[0].wait_for_message("pong", 60) == 2
            assert len(cluster[0].errors) == 2

    asyncio.run(main())


@pytest.mark.parametrize(
    "context_class", [byzpy.InProcessContext, pytest.param(byzpy.ProcessContext, marks=pytest.mark.slow)]
)
def test_a_node_without_a_network_takes_incoming_messages(context_class: Any) -> None:
    async def main() -> None:
        node = byzpy.DecentralizedNode(node_id="a", context=context_class())

        async def forward_as_handled(sender: str, payload: int) -> None:
            await node.handle_incoming_message("a", "handled", [sender, payload])

        node.register_message_handler("number", forward_as_handled)
        with pytest.raises(FederationError, match="not started"):
            await node.wait_for_message("handled", 60)
        await node.start()
        try:
            await node.handle_incoming_message("b", "number", 7)
            assert await node.wait_for_message("handled", 60) == ["b", 7]
            node.scheduler.deliver_message("other", 8)
            assert await node.scheduler.wait_for_message("other", timeout=60) == 8
        finally:
            await node.shutdown()

    asyncio.run(main())


def test_a_context_yields_its_messages_until_the_node_ends() -> None:
    async def main() -> None:
        cluster = byzpy.DecentralizedCluster()
        a, b = await cluster.add_node("a"), await cluster.add_node("b")
        async with cluster:
            messages = b.context.receive_messages()
            await a.send_message("b", "number", 1)
            assert await anext(messages) == {"from": "a", "type": "number", "payload": 1}
        assert [message async for message in messages] == []

    asyncio.run(main())


def test_errors_have_byzpys_types_too() -> None:
    with pytest.raises(ValueError, match="id"):
        byzpy.DecentralizedNode(node_id="")
    with pytest.raises(KeyError, match=r"^node 'a'.*pipeline 'b'"):
        byzpy.NodeApplication(name="a").run_pipeline_sync("b")
    with pytest.raises(ArgumentError, match="context_factory"):
        byzpy.PeerToPeer([], context_factory=byzpy.InProcessContext)


def test_an_own_attack_names_only_the_inputs_that_it_needs() -> None:
    class SignFlipNode(byzpy.DistributedByzantineNode):
        def byzantine_gradient(self, honest_grads: Any) -> torch.Tensor:  # type: ignore[override]
            return -honest_grads[0]

    node: Any = SignFlipNode()
    assert node.byzantine_gradient(None, None, ROWS).tolist() == [-1, -5]
    assert node.byzantine_gradient(ROWS).tolist() == [-1, -5]
    assert asyncio.run(node.byzantine_gradient_async(honest_grads=ROWS)).tolist() == [-1, -5]


def test_a_topology_has_byzpys_attributes_and_stays_equal_to_ours() -> None:
    line = byzpy.Topology(3, [byzpy.Edge(0, 1), (1, 2)])
    assert (line.n, line.out, line.in_) == (3, {0: [1], 1: [2], 2: []}, {0: [], 1: [0], 2: [1]})
    assert topology("ring", 4) == byzpy.Topology.ring(4) != byzpy.Topology.complete(4)
    assert hash(topology("ring", 4)) == hash(byzpy.Topology.ring(4))


def test_the_callback_chooses_the_form_of_the_progress() -> None:
    class Trainer:
        async def round(self) -> None:
            pass

    async def compute_metrics(number: int) -> dict[str, Any]:
        return {"loss": 1 / number, "[/note]": "no number", "[/steps]": 3}

    def train_with_callback(callback: Any) -> Any:
        settings = {"eval_callback": callback, "eval_interval": 2, "console": Console(file=io.StringIO())}
        return asyncio.run(byzpy.train_with_progress(ps=Trainer(), rounds=5, **settings))

    assert [(entry["round"], entry["metrics"]["loss"]) for entry in train_with_callback(compute_metrics)] == [
        (2, 0.5),
        (4, 0.25),
    ]
    assert train_with_callback(lambda number: number) == [{"round": 2, "metrics": 2}, {"round": 4, "metrics": 4}]
    assert train_with_callback(lambda scale=1: {"loss": scale}) == [
        (2, {"loss": 1}),
        (4, {"loss": 1}),
        (5, {"loss": 1}),
    ]
    assert train_with_callback(None) == []


@pytest.mark.slow
def test_runners_keep_their_state_in_processes() -> None:
    def count_step(state: dict[str, Any]) -> dict[str, Any]:
        if state["steps"] == 3:
            raise OverflowError("too many steps")
        return state | {"steps": state["steps"] + 1, "pid": os.getpid()}

    cluster = byzpy.NodeCluster()
    cluster.add_node("a", count_step, lambda state, message: state | {"message": message}, init_state={"steps": 0})
    with pytest.raises(FederationError, match="start"):
        cluster.state("a")
    cluster.start_all()
    try:
        cluster.send("a", "hello")
        cluster.start_auto("a", 0)
        with pytest.raises(OverflowError):  # noqa: PT012
            for _ in range(100_000):
                cluster.state("a")
        state = cluster.state("a")
        assert (state["steps"], state["message"]) == (3, "hello")
        assert state["pid"] != os.getpid()
    finally:
        cluster.stop_all()

    server = byzpy.ParameterServerRunner([lambda: torch.zeros(2), lambda: torch.ones(2)])
    server.start()
    try:
        assert server.run_round().tolist() == [0.5, 0.5]
    finally:
        server.stop()
