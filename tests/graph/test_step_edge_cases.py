"""Edge cases of graphs: unusual exceptions, cancellation, invalid inputs and cached results."""

import asyncio
import gc
import logging
import threading
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch

from byzflow.actors import ActorPool, ActorPoolConfig
from byzflow.errors import GraphError
from byzflow.graph import (
    ComputationGraph,
    ExecutionSession,
    GraphInput,
    GraphNode,
    Mailbox,
    Message,
    NodeScheduler,
    Operator,
    SubTask,
    run_operator,
)
from byzflow.graph.session import hash_content


def run_graph_nodes(*nodes: GraphNode, **inputs: Any) -> dict[str, Any]:
    return asyncio.run(NodeScheduler(ComputationGraph(nodes)).run(inputs))


class Halt(BaseException):
    """A BaseException that is not an Exception."""


@pytest.mark.parametrize(
    "exception", [SystemExit(3), KeyboardInterrupt(), asyncio.CancelledError(), Halt("x")], ids=repr
)
@pytest.mark.parametrize("kind", ["plain", "coroutine", "awaitable"])
def test_a_step_that_raises_a_base_exception_fails_and_is_named(kind: str, exception: BaseException) -> None:
    def raise_directly() -> None:
        raise exception

    async def raise_in_coroutine() -> None:
        raise exception

    def return_raising_awaitable() -> Any:
        return raise_in_coroutine()

    step = {"plain": raise_directly, "coroutine": raise_in_coroutine, "awaitable": return_raising_awaitable}[kind]
    with pytest.raises(RuntimeError, match=f"raised {type(exception).__name__}") as caught:
        run_graph_nodes(GraphNode("mean", step))
    assert caught.value.__notes__ == ["in graph node 'mean'"]


def test_a_step_that_cancels_itself_is_named() -> None:
    async def cancel_own_task() -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(0)

    with pytest.raises(GraphError, match="node 'mean' cancelled"):
        run_graph_nodes(GraphNode("mean", cancel_own_task))


def test_a_step_that_wants_to_exit_does_not_end_a_session() -> None:
    async def raise_system_exit() -> None:
        raise SystemExit(3)

    with ExecutionSession() as session:
        with pytest.raises(RuntimeError, match="SystemExit"):
            session.submit(ComputationGraph([GraphNode("a", raise_system_exit)])).result(10)
        assert session.submit(ComputationGraph([GraphNode("a", lambda: 1)])).result(10) == {"a": 1}


def test_exception_groups_and_none_pass_through() -> None:
    def raise_exception_group() -> None:
        raise ExceptionGroup("many", [ValueError("one"), KeyError("two")])

    with pytest.raises(ExceptionGroup, match="many") as caught:
        run_graph_nodes(GraphNode("a", raise_exception_group))
    assert [type(error) for error in caught.value.exceptions] == [ValueError, KeyError]
    assert run_graph_nodes(GraphNode("a", lambda x: None, {"x": GraphInput("x")}), x=None) == {"a": None}


def test_an_error_after_a_run_was_cancelled_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    begun, end = threading.Event(), threading.Event()

    def raise_when_released() -> None:
        begun.set()
        end.wait()
        raise ValueError("late")

    async def main() -> None:
        running = asyncio.create_task(NodeScheduler(ComputationGraph([GraphNode("a", raise_when_released)])).run())
        while not begun.is_set():
            await asyncio.sleep(0.01)
        running.cancel()
        await asyncio.sleep(0)
        end.set()
        with pytest.raises(asyncio.CancelledError):
            await running

    with caplog.at_level(logging.WARNING):
        asyncio.run(main())
        gc.collect()
    assert caplog.text == ""


def test_inputs_that_are_no_sources_are_refused() -> None:
    with pytest.raises(GraphError, match=r"'mean'.*input 'f'.*type int"):
        GraphNode("mean", lambda rows, f: rows, {"rows": GraphInput("rows"), "f": 5})  # type: ignore[dict-item]


def test_outputs_are_nodes_or_their_names() -> None:
    mean = GraphNode("mean", lambda: 1)
    successor = GraphNode("more", lambda x: x + 1, {"x": mean})
    valid_outputs: list[list[str | GraphNode]] = [[mean, successor], ["mean", successor]]
    for outputs in valid_outputs:
        assert asyncio.run(NodeScheduler(ComputationGraph([mean, successor], outputs=outputs)).run()) == {
            "mean": 1,
            "more": 2,
        }
    invalid_outputs: list[Sequence[str]] = ["mean", [], ()]
    for invalid in invalid_outputs:
        with pytest.raises(GraphError, match=r"outputs.*at least one"):
            ComputationGraph([mean], outputs=invalid)
    assert len({mean, successor, mean}) == 2


def test_a_closed_session_raises() -> None:
    graph = ComputationGraph([GraphNode("a", lambda: 1)])
    with ExecutionSession() as session:
        pass
    with pytest.raises(GraphError, match="session is closed"):
        session.submit(graph)


class AsyncSubtaskOperator(Operator):
    """Sums absolute values, and creates its subtasks in a coroutine."""

    def __init__(self, max_in_flight: int | None = None) -> None:
        self.max_subtasks_inflight = max_in_flight
        self.thread = ""

    async def create_subtasks(self, inputs: Any, *, context: Any) -> list[SubTask]:  # type: ignore[override]
        return [SubTask(abs, (value,)) for value in inputs["x"]]

    def reduce_subtasks(self, partials: Sequence[Any], inputs: Any, *, context: Any) -> Any:
        return sum(partials)


class SyncSubtaskOperator(AsyncSubtaskOperator):
    def create_subtasks(self, inputs: Any, *, context: Any) -> list[SubTask]:  # type: ignore[override]
        self.thread = threading.current_thread().name
        return [SubTask(abs, (value,)) for value in inputs["x"]]


def test_create_subtasks_may_be_a_coroutine_and_does_not_block_the_loop() -> None:
    async def main() -> None:
        async with ActorPool(ActorPoolConfig("thread:", 2)) as pool:
            assert await run_operator(AsyncSubtaskOperator(), {"x": [-1, -2]}, pool=pool) == 3
            sync_operator = SyncSubtaskOperator()
            assert await run_operator(sync_operator, {"x": [-1, -2]}, pool=pool) == 3
            assert sync_operator.thread != threading.main_thread().name
            for limit in (0, -1):
                with pytest.raises(GraphError, match=f"limit >= 1.*got {limit}"):
                    await run_operator(AsyncSubtaskOperator(limit), {"x": [-1]}, pool=pool)
                with pytest.raises(GraphError, match="a limit >= 1"):
                    await pool.run_many([SubTask(abs, (-1,))], limit=limit)

    asyncio.run(main())


@pytest.mark.medium
def test_a_thousand_nodes_in_a_row_and_side_by_side() -> None:
    def add_one(x: int) -> int:
        return x + 1

    row = [
        GraphNode("0", add_one, {"x": GraphInput("x")}),
        *(GraphNode(f"{k}", add_one, {"x": f"{k - 1}"}) for k in range(1, 1000)),
    ]
    assert run_graph_nodes(*row, x=0) == {"999": 1000}
    wide = [GraphNode(f"{k}", add_one, {"x": GraphInput("x")}) for k in range(1000)]
    assert run_graph_nodes(
        *wide, GraphNode("sum", lambda **x: sum(x.values()), {f"x{k}": f"{k}" for k in range(1000)}), x=1
    ) == {"sum": 2000}


def test_a_returned_message_goes_to_the_next_waiter() -> None:
    async def main() -> None:
        box = Mailbox()
        first_waiter, second_waiter = (asyncio.create_task(box.take("m", 5)) for _ in range(2))
        await asyncio.sleep(0)
        box.put(Message("m", 1))
        first_waiter.cancel()
        assert (await second_waiter).value == 1
        assert first_waiter.cancelled()
        assert len(box) == 0

    asyncio.run(main())


def test_a_modified_cached_result_is_not_reused() -> None:
    calls = []

    def count_call_and_echo(x: Any) -> Any:
        calls.append(1)
        return x

    graph = ComputationGraph([GraphNode("out", count_call_and_echo, {"x": GraphInput("x")})])
    with ExecutionSession(cache=2) as session:
        x = torch.ones(2)
        session.submit(graph, {"x": x}).result(10)
        x += 1  # is also the result
        assert session.submit(graph, {"x": torch.ones(2)}).result(10)["out"].tolist() == [1, 1]
        assert session.submit(graph, {"x": torch.ones(2)}).result(10)["out"].tolist() == [1, 1]
        assert len(calls) == 2
        for unhashable in (torch.ones(2).to_sparse(), torch.ones(2, requires_grad=True), torch.ones(2, device="meta")):
            assert session.submit(graph, {"x": unhashable}).result(10)["out"] is unhashable


def test_values_with_hidden_state_have_no_hash() -> None:
    cyclic_list: list[Any] = []
    cyclic_list.append(cyclic_list)
    for value in (
        torch.ones(2, requires_grad=True),
        torch.ones(2).to_sparse(),
        np.ma.masked_array([1], [False]),
        cyclic_list,
    ):
        assert hash_content(value) is None
    z = torch.ones(2, dtype=torch.complex64) * 1j
    assert hash_content(torch.conj(z)) == hash_content(torch.conj(z).resolve_conj()) != hash_content(z)
    pairs = [np.zeros(2, dtype=[(name, "f4"), ("b", "f4")]) for name in "ac"]
    assert hash_content(pairs[0]) != hash_content(pairs[1])
