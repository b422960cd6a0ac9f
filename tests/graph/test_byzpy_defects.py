"""Rules for graphs that ByzPy does not keep."""

import ast
import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import byzflow
from byzflow.errors import GraphError, MessageTimeout
from byzflow.graph import (
    ComputationGraph,
    ExecutionSession,
    GraphInput,
    GraphNode,
    Mailbox,
    Message,
    NodeScheduler,
    run_operator,
)
from byzflow.registry.plugins import installed
from byzflow_compat.byzpy.steps import MessageAwareNodeScheduler, MessageTriggerOp
from tests.graph.aggregator_arguments import REQUIRED_ARGUMENTS
from tests.graph.sample_steps import add
from tests.virtual_time import run_in_virtual_time

PACKAGE = Path(byzflow.__file__).parent
TIMEOUT_S = 300  # seconds after which something that must happen has not


def run_graph(graph: ComputationGraph, inputs: dict[str, Any] | None = None) -> dict[str, Any]:
    return asyncio.run(asyncio.wait_for(NodeScheduler(graph).run(inputs), TIMEOUT_S))


@pytest.mark.medium
def test_two_consumers_of_one_queue_lose_no_message() -> None:

    async def main() -> None:
        mailbox = Mailbox(limit=500)
        values: list[Any] = []

        async def take_messages(count: int) -> None:
            for _ in range(count):
                values.append((await mailbox.take("gradient", 10)).value)

        async with asyncio.TaskGroup() as group:
            for _ in range(2):
                group.create_task(take_messages(100))
            for k in range(200):
                mailbox.put(Message("gradient", k))
                if k % 7 == 0:
                    await asyncio.sleep(0)
        assert sorted(values) == list(range(200))
        assert len(mailbox) == 0

    for _ in range(100):
        asyncio.run(main())


def test_a_message_is_delivered_exactly_once() -> None:
    """A message goes to one waiter and is not kept, so a trigger fires once."""
    graph = ComputationGraph([GraphNode("news", MessageTriggerOp("news", timeout=0.05))])

    async def main() -> None:
        scheduler = MessageAwareNodeScheduler(graph)
        waiters = [asyncio.create_task(scheduler.wait_for_message("news", timeout=0.2)) for _ in range(2)]
        await asyncio.sleep(0)
        scheduler.deliver_message("news", "one")
        outcomes = await asyncio.gather(*waiters, return_exceptions=True)
        assert outcomes[0] == "one"  # who has waited longest
        assert isinstance(outcomes[1], MessageTimeout)
        assert len(scheduler.mailbox) == 0
        with pytest.raises(MessageTimeout):  # nothing was kept
            await scheduler.run()
        scheduler.deliver_message("news", "two")
        assert await scheduler.run() == {"news": "two"}
        with pytest.raises(MessageTimeout):
            await scheduler.run()

    run_in_virtual_time(main())


def test_fifty_runs_at_once_do_not_mix() -> None:
    graph = ComputationGraph([GraphNode("b", add, {"a": GraphInput("x")}), GraphNode("c", add, {"a": "b"})])

    async def main() -> list[dict[str, Any]]:
        scheduler = NodeScheduler(graph)
        return await asyncio.gather(*(scheduler.run({"x": k}) for k in range(50)))

    assert asyncio.run(main()) == [{"c": k + 2} for k in range(50)]


def test_results_are_kept_by_graph_and_content() -> None:
    """Another graph, or other inputs, do not get the cached value of a node with the same name."""
    calls: list[int] = []

    def make_addition_graph(term: int) -> ComputationGraph:
        def add_term(a: Any) -> Any:
            calls.append(term)
            return a + term

        return ComputationGraph([GraphNode("out", add_term, {"a": GraphInput("x")})])

    plus_one, plus_hundred = make_addition_graph(1), make_addition_graph(100)
    with ExecutionSession(cache=8) as session:
        for graph, x, expected in (
            (plus_one, 1, 2),
            (plus_one, 50, 51),
            (plus_hundred, 1, 101),
            (plus_one, 1, 2),
            (plus_hundred, 1, 101),
        ):
            assert session.submit(graph, {"x": x}).result(TIMEOUT_S) == {"out": expected}
        assert calls == [1, 1, 100]
        changing = torch.ones(3)
        assert session.submit(plus_one, {"x": changing}).result(TIMEOUT_S)["out"].tolist() == [2, 2, 2]
        changing += 1  # the same object with another content
        assert session.submit(plus_one, {"x": changing}).result(TIMEOUT_S)["out"].tolist() == [3, 3, 3]


def test_a_node_waits_for_its_own_inputs_only() -> None:
    """Nodes do not run level by level."""
    begun = asyncio.Event()

    async def wait_for_second_level() -> None:  # of the first level, and ends only after one of the second has begun
        await asyncio.wait_for(begun.wait(), TIMEOUT_S)

    async def do_nothing() -> None:
        pass

    async def signal_second_level(a: None) -> None:
        begun.set()

    async def return_done(a: None, b: None) -> str:
        return "done"

    nodes = [
        GraphNode("slow", wait_for_second_level),
        GraphNode("quick", do_nothing),
        GraphNode("after_quick", signal_second_level, {"a": "quick"}),
        GraphNode("end", return_done, {"a": "slow", "b": "after_quick"}),
    ]
    assert run_graph(ComputationGraph(nodes)) == {"end": "done"}


def test_plain_functions_overlap_and_do_not_hold_up_the_loop() -> None:
    barrier = threading.Barrier(2, timeout=TIMEOUT_S)
    graph = ComputationGraph([GraphNode("a", barrier.wait), GraphNode("b", barrier.wait)], outputs=["a", "b"])
    assert sorted(run_graph(graph).values()) == [0, 1]  # each waits for the other


def test_three_mistakes_have_three_errors() -> None:
    """The mistakes: an unknown dependency, a node with the name of an input, and two nodes with one name."""
    x = GraphInput("x")
    with pytest.raises(GraphError, match=r"'b'.*unknown node 'nod_a'.*node_a"):
        ComputationGraph([GraphNode("node_a", add, {"a": x}), GraphNode("b", add, {"a": "nod_a"})])
    with pytest.raises(GraphError, match=r"cycle: (a -> b -> a|b -> a -> b)"):
        ComputationGraph([GraphNode("a", add, {"a": "b"}), GraphNode("b", add, {"a": "a"})])
    with pytest.raises(GraphError, match=r"'x'.*node.*graph input"):
        ComputationGraph([GraphNode("x", add, {"a": x})])
    with pytest.raises(GraphError, match="two nodes are named 'a'"):
        ComputationGraph([GraphNode("a", add, {"a": x}), GraphNode("a", add, {"a": x})])


def test_a_failure_names_its_node_and_leaves_nothing_running() -> None:
    """Unfinished nodes are cancelled and awaited."""
    ended: list[str] = []

    async def sleep_until_cancelled() -> None:
        try:
            await asyncio.sleep(60)
        finally:
            ended.append("slow")

    def raise_zero_division() -> None:
        raise ZeroDivisionError("boom")

    graph = ComputationGraph(
        [GraphNode("slow", sleep_until_cancelled), GraphNode("bad", raise_zero_division)], outputs=["slow", "bad"]
    )

    async def main() -> None:
        with pytest.raises(ZeroDivisionError, match="boom") as caught:
            await NodeScheduler(graph).run()
        assert caught.value.__notes__ == ["in graph node 'bad'"]
        assert ended == ["slow"]
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(main())


def test_a_step_that_raises_stop_iteration_fails() -> None:
    """A future does not take StopIteration: the run would wait for ever."""

    def raise_stop_iteration() -> None:
        next(iter(()))

    with pytest.raises(RuntimeError, match="raised StopIteration"):
        run_graph(ComputationGraph([GraphNode("a", raise_stop_iteration)]))


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("name", [entry.operator.name for entry in installed().of_kind("aggregator")])
def test_numpy_rows_are_taken_by_the_one_implementation(name: str) -> None:
    rows = torch.randn(12, 30, generator=torch.Generator().manual_seed(0))
    operator = byzflow.parse(f"{name}({REQUIRED_ARGUMENTS[name]})" if name in REQUIRED_ARGUMENTS else name, f=1)
    extras = {"server": rows.mean(0)} if "server" in operator.accepts else {}
    losses = {"losses": [1.0] * len(rows)} if "losses" in operator.accepts else {}
    if operator.needs_server_loss:
        losses = {"server_loss": lambda update: update[0]}
    expected = operator(rows, **extras, **losses)
    inputs = {"rows": rows.numpy(), **{key: value.numpy() for key, value in extras.items()}, **losses}
    value = asyncio.run(run_operator(operator, inputs))
    assert isinstance(value, np.ndarray)
    np.testing.assert_array_equal(value, expected.numpy())


def find_sleeping_functions(code: str) -> Iterator[str]:
    """Names of the functions that pause, as Class.method; a pause of nothing, which only yields, is none."""

    def find_sleeps_in_node(node: ast.AST, scope: str) -> Iterator[str]:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                yield from find_sleeps_in_node(child, f"{scope}.{child.name}".strip("."))
                continue
            pause = isinstance(child, ast.Call) and ast.unparse(child.func) in ("asyncio.sleep", "time.sleep", "sleep")
            if pause and ast.unparse(child.args[0]) != "0":  # type: ignore[attr-defined]
                yield scope
            yield from find_sleeps_in_node(child, scope)

    return find_sleeps_in_node(ast.parse(code), "")


ALLOWED_SLEEPS = {
    "transport/hub.py": {"Hub.dial", "Hub.keep", "Hub._handshake_and_serve"},  # backoff; a refusal is to be read
    "actors/tcp.py": {"TcpBackend._reconnect_when_lost"},  # a link that broke as it came is dialled again
    "actors/pool.py": {"Worker.call.close_after_timeout", "ActorPool._redial"},  # the timeout itself; backoff
    "actors/template.py": {"_end_programs"},  # only a parent can wait for a process
    "actors/conformance.py": {  # work that takes a while, and calls that are to be under way
        "doze", "Account.add", "Account.wait", "_check_waiting_call_does_not_block",
        "_check_worker_survives_cancellation", "_check_close_fails_running_and_later_calls",
    },
}  # fmt: skip


@pytest.mark.medium
@pytest.mark.parametrize("folder", ["graph", "actors", "transport"])
def test_nothing_waits_by_sleeping(folder: str) -> None:
    """Code waits for events. Only the functions listed above may sleep."""
    for file in sorted((PACKAGE / folder).glob("*.py")):
        functions = set(find_sleeping_functions(file.read_text()))
        assert functions <= ALLOWED_SLEEPS.get(f"{folder}/{file.name}", set()), f"{file.name} sleeps in {functions}"


def test_the_sleep_detector_finds_sleeps() -> None:
    code = "class A:\n async def b(self):\n  await asyncio.sleep(0)\n  await asyncio.sleep(x)\ndef c():\n time.sleep(1)"
    assert list(find_sleeping_functions(code)) == ["A.b", "c"]
