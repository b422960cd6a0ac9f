"""Computation graphs: validation, scheduling, messages and sessions."""

import asyncio
import threading
from collections.abc import Mapping
from typing import Any

import numpy as np
import pytest
import torch

import byzflow
from byzflow.errors import GraphError, MailboxFull, MessageTimeout
from byzflow.graph import (
    CallableOp,
    ComputationGraph,
    ExecutionSession,
    GraphBuilder,
    GraphInput,
    GraphNode,
    Mailbox,
    Message,
    NodeScheduler,
    OpContext,
    Operator,
    SubTask,
    make_single_operator_graph,
    run_operator,
)
from byzflow.graph.session import hash_content
from byzflow_compat.byzpy.steps import MessageAwareNodeScheduler, MessageTriggerOp, RemoteCallableOp
from tests.graph.sample_steps import SumOperator, add


def run_graph(graph: ComputationGraph, inputs: Mapping[str, Any] | None = None, **options: Any) -> dict[str, Any]:
    return asyncio.run(NodeScheduler(graph, **options).run(inputs))


class InlineCountingPool:
    """A pool without workers: calls run in place, and are counted."""

    size = 2

    def __init__(self) -> None:
        self.running = self.max_running = self.calls = 0

    async def run_subtask(self, subtask: SubTask) -> Any:
        self.calls += 1
        self.running += 1
        self.max_running = max(self.max_running, self.running)
        await asyncio.sleep(0.001)
        self.running -= 1
        return subtask.fn(*subtask.args, **subtask.kwargs)


def test_a_graph_runs_its_nodes_in_order_and_returns_what_is_asked() -> None:
    x = GraphInput("x")
    nodes = [
        GraphNode("c", add, {"a": "b", "b": "b"}),
        GraphNode("b", add, {"a": x}),
        GraphNode("d", add, {"a": "c"}),
    ]
    graph = ComputationGraph(nodes)
    assert list(graph.nodes) == ["b", "c", "d"]
    assert graph.required_inputs == {"x"}
    assert run_graph(graph, {"x": 1}) == {"d": 5}
    assert run_graph(ComputationGraph(nodes, outputs=["b", "c"]), {"x": 1}) == {"b": 2, "c": 4}


def test_nodes_that_no_output_needs_are_not_run() -> None:
    def fail_if_called(a: int) -> int:
        raise AssertionError

    graph = ComputationGraph(
        [GraphNode("a", add, {"a": GraphInput("x")}), GraphNode("b", fail_if_called, {"a": GraphInput("y")})],
        outputs=["a"],
    )
    assert graph.required_inputs == {"x"}
    assert run_graph(graph, {"x": 1}) == {"a": 2}


def test_graphs_that_cannot_run_are_refused_by_name() -> None:
    x = GraphInput("x")
    with pytest.raises(GraphError, match="at least one node"):
        ComputationGraph([])
    with pytest.raises(GraphError, match="a -> a"):
        ComputationGraph([GraphNode("a", add, {"a": "a"})])
    with pytest.raises(GraphError, match="unknown output node 'z'"):
        ComputationGraph([GraphNode("a", add, {"a": x})], outputs=["z"])
    with pytest.raises(GraphError, match=r"operator.*function, got 3"):
        GraphNode("a", 3)
    with pytest.raises(GraphError, match=r"missing.*inputs: x; got: y"):
        run_graph(ComputationGraph([GraphNode("a", add, {"a": x})]), {"y": 1})
    with pytest.raises(TypeError):
        GraphNode("a", add, {"a": x}).inputs["a"] = x  # type: ignore[index]


def test_a_cancelled_run_waits_for_its_threads() -> None:
    begun, end, ended = threading.Event(), threading.Event(), threading.Event()

    def block_until_released() -> None:
        begun.set()
        end.wait()
        ended.set()

    async def main() -> None:
        task = asyncio.create_task(NodeScheduler(ComputationGraph([GraphNode("slow", block_until_released)])).run())
        while not begun.is_set():
            await asyncio.sleep(0.01)
        task.cancel()
        await asyncio.sleep(0.01)
        assert not task.done()
        end.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert ended.is_set()

    asyncio.run(main())


def test_subtasks_fan_out_and_in() -> None:
    graph = make_single_operator_graph(node_name="sum", operator=SumOperator(), input_keys=["x"])
    pool = InlineCountingPool()
    assert run_graph(graph, {"x": range(100)}, pool=pool) == run_graph(graph, {"x": range(100)}) == {"sum": 4950}
    assert pool.calls == 100
    assert pool.max_running == 16
    assert run_graph(graph, {"x": []}, pool=pool) == {"sum": 0}


def test_subtasks_in_rounds() -> None:
    class TwoRoundIncrement(Operator):
        async def run_barriered_subtasks(self, inputs: Mapping[str, Any], *, context: OpContext, pool: Any) -> int:
            first = await pool.run_subtask(SubTask(add, (inputs["x"],)))
            return await pool.run_subtask(SubTask(add, (first,)))

    assert asyncio.run(run_operator(TwoRoundIncrement(), {"x": 1}, pool=InlineCountingPool())) == 3


def test_functions_as_steps() -> None:
    assert asyncio.run(run_operator(CallableOp(add, input_mapping={"a": "x"}), {"x": 1})) == 2
    pool = InlineCountingPool()
    assert asyncio.run(run_operator(RemoteCallableOp(add), {"a": 1, "b": 2}, pool=pool)) == 3
    assert pool.calls == 1
    assert asyncio.run(run_operator(RemoteCallableOp(add), {"a": 1})) == 2
    with pytest.raises(GraphError, match=r"add\(a=\).*missing input 'x'.*inputs: y"):
        asyncio.run(run_operator(CallableOp(add, input_mapping={"a": "x"}), {"y": 1}))


@pytest.mark.parametrize("spec", ["median", "krum(f=1)", "nnm(f=1) | trimmed_mean(f=1)"])
def test_operators_of_byzflow_are_steps(spec: str) -> None:
    rows = list(torch.randn(7, 20, generator=torch.Generator().manual_seed(0)))
    expected = byzflow.aggregate(spec, rows)
    builder = GraphBuilder()
    graph = builder.build(builder.input("gradients").apply(byzflow.parse(spec)))
    (value,) = run_graph(graph, {"gradients": rows}).values()
    assert torch.equal(value, expected)
    array = asyncio.run(run_operator(spec, {"whatever": np.stack([row.numpy() for row in rows])}))
    np.testing.assert_array_equal(array, expected.numpy())


def test_extras_are_further_inputs() -> None:
    rows, weights = torch.randn(4, 5), torch.tensor([1.0, 0, 0, 0])
    builder = GraphBuilder()
    result = builder.node("mean", rows=builder.input("x"), sample_weights=builder.input("w"))
    (value,) = run_graph(builder.build(result), {"x": rows, "w": weights}).values()
    torch.testing.assert_close(value, rows[0])
    with pytest.raises(GraphError, match="needs rows"):
        run_graph(ComputationGraph([GraphNode("a", "mean")]))


def test_the_builder_tells_where_parameters_belong() -> None:
    with pytest.raises(GraphError, match=r"f=2.*'trimmed_mean\(f=2\)'"):
        GraphBuilder().input("u").apply("trimmed_mean", f=2)  # type: ignore[arg-type]
    assert GraphBuilder().input("u").apply("krum(f=1)").source == "krum"


def test_the_builder_names_nodes_and_rejects_foreign_inputs() -> None:
    builder, other = GraphBuilder(), GraphBuilder()
    x = builder.input("x")
    y = x.apply(add, key="a").apply(add, key="a")
    assert list(builder.build(y).nodes) == ["add", "add_2"]
    assert run_graph(builder.build(y), {"x": 1}) == {"add_2": 3}
    with pytest.raises(GraphError, match="belong to another builder"):
        builder.node(add, a=other.input("x"))
    with pytest.raises(GraphError, match="not an input"):
        builder.build(x)


# -------------------------------------------------------------------------------------------------- messages


def test_a_cancelled_mailbox_waiter_loses_no_message() -> None:
    async def main() -> None:
        mailbox = Mailbox()
        with pytest.raises(MessageTimeout, match=r"'a' came within 0\.01 s"):
            await mailbox.take("a", 0.01)
        waiter = asyncio.create_task(mailbox.take("a"))
        await asyncio.sleep(0)
        mailbox.put(Message("a", None, "node 3"))
        waiter.cancel()  # in the same step in which the message came
        with pytest.raises(asyncio.CancelledError):
            await waiter
        assert await mailbox.take("a", 0.01) == Message("a", None, "node 3")
        assert not mailbox._waiting
        assert not mailbox._queued

    asyncio.run(main())


def test_a_mailbox_is_bounded() -> None:
    mailbox = Mailbox(limit=2)
    mailbox.put(Message("a", 1))
    mailbox.put(Message("b", 1))
    with pytest.raises(MailboxFull, match="limit is 2: 'c'"):
        mailbox.put(Message("c", 1, "node 9"))


def test_a_mailbox_is_bounded_in_bytes_and_for_each_sender() -> None:
    async def main() -> None:
        mailbox = Mailbox(limit=3, room=8_000, each=True)
        for _ in range(2):
            mailbox.put(Message("a", torch.zeros(1000), "node 1"))
        with pytest.raises(MailboxFull, match=r"node 1.*8128 bytes.*8000: 'a'"):
            mailbox.put(Message("a", torch.zeros(1000), "node 1"))
        for sender in ("node 2", "node 2", "node 2"):
            mailbox.put(Message("b", 1, sender))
        with pytest.raises(MailboxFull, match=r"3 messages.*node 2.* 3: 'b'"):
            mailbox.put(Message("b", 1, "node 2"))
        for _ in range(2):
            await mailbox.take("a")
        mailbox.put(Message("a", torch.zeros(1000), "node 1"))

    asyncio.run(main())


def test_nodes_wait_for_messages() -> None:
    graph = ComputationGraph(
        [
            GraphNode("sum", add, {"a": GraphInput.from_message("gradient", "value"), "b": "other"}),
            GraphNode("other", MessageTriggerOp("bias", timeout=5)),
        ],
        outputs=["sum"],
    )

    async def main() -> None:
        scheduler = MessageAwareNodeScheduler(graph)
        scheduler.deliver_message("bias", 10)
        task = asyncio.create_task(scheduler.run())
        await asyncio.sleep(0.01)
        scheduler.deliver_message("gradient", {"value": 1}, sender="node 1")
        assert await task == {"sum": 11}
        scheduler.deliver_message("bias", 10)
        scheduler.deliver_message("gradient", {"wrong": 1})
        with pytest.raises(GraphError, match="'gradient' has no field 'value'"):
            await scheduler.run()

    asyncio.run(main())
    with pytest.raises(GraphError, match="MessageAwareNodeScheduler"):
        run_graph(graph)
    with pytest.raises(GraphError, match="'bias': pass a mailbox"):
        run_graph(ComputationGraph([GraphNode("same", lambda a: a, {"a": GraphInput.from_message("bias")})]))


# -------------------------------------------------------------------------------------------------- sessions


def test_a_session_runs_in_and_out_of_a_loop_and_keeps_results_by_content() -> None:
    calls = []

    def make_multiplier(factor: int) -> Any:
        def multiply_by_factor(a: Any) -> Any:
            calls.append(factor)
            return a * factor

        return multiply_by_factor

    def make_product_graph(factor: int) -> ComputationGraph:
        return ComputationGraph([GraphNode("out", make_multiplier(factor), {"a": GraphInput("x")})])

    times_two, times_hundred = make_product_graph(2), make_product_graph(100)
    with ExecutionSession(cache=8) as session:
        assert session.submit(times_two, {"x": 1}).result(10) == {"out": 2}
        assert session.submit(times_two, {"x": 50}).result(10) == {"out": 100}
        assert session.submit(times_hundred, {"x": 1}).result(10) == {"out": 100}  # same node name, another graph
        assert session.submit(times_two, {"x": 1}).result(10) == {"out": 2}
        assert len(calls) == 3
        x = torch.ones(3)
        assert session.submit(times_two, {"x": x}).result(10)["out"].tolist() == [2, 2, 2]
        x += 1  # the same object, another content
        assert session.submit(times_two, {"x": x}).result(10)["out"].tolist() == [4, 4, 4]

        async def submit_from_event_loop() -> dict[str, Any]:
            return await asyncio.wrap_future(session.submit(times_two, {"x": 7}))

        assert asyncio.run(submit_from_event_loop()) == {"out": 14}
    session.close()  # twice does no harm


def test_closing_a_session_ends_what_runs() -> None:
    begun = threading.Event()

    async def sleep_forever() -> None:
        begun.set()
        await asyncio.sleep(3600)

    earlier, session = set(threading.enumerate()), ExecutionSession()  # other tests may have left sessions open
    future = session.submit(ComputationGraph([GraphNode("a", sleep_forever)]))
    begun.wait()
    session.close()
    assert future.done()
    assert not any(thread.name == "byzflow-session" for thread in set(threading.enumerate()) - earlier)


def test_work_that_comes_while_a_session_closes_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    session = ExecutionSession()
    join = session._thread.join

    def submit_after_the_loop_has_stopped() -> None:
        join()
        with pytest.raises(GraphError, match="is closed"):
            session.run(asyncio.sleep(0))

    monkeypatch.setattr(session._thread, "join", submit_after_the_loop_has_stopped)
    session.close()
    assert session._loop.is_closed()


def test_digests_tell_contents_apart() -> None:
    values: list[Any] = [
        1, 1.0, True, "1", b"1", None, [1], (1,), {"a": 1}, {"b": 1}, [1, [2]], [[1], 2], [1, 2],
        torch.tensor([1]), torch.tensor([1.0]), torch.tensor([[1.0]]), torch.tensor(1.0), np.ones(1), torch.empty(0),
        torch.ones(2, dtype=torch.bfloat16), torch.ones(2, dtype=torch.float16),
    ]  # fmt: skip
    digests = [hash_content(value) for value in values]
    assert None not in digests
    assert len(set(digests)) == len(values)
    assert hash_content(object()) is hash_content([object()]) is hash_content(np.array([None])) is None
    assert hash_content(torch.ones(4)[::2]) == hash_content(torch.ones(2))
