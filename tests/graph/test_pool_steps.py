"""Functions run on the pool on request, an unused pool is reported, and intermediate results are freed."""

import asyncio
import gc
import os
import weakref

import pytest
import torch

from byzflow.actors import ActorPool, ActorPoolConfig, here
from byzflow.actors.calls import await_shielded
from byzflow.errors import ActorError, GraphError
from byzflow.graph import CallableOp, GraphBuilder, NodeScheduler, run_operator
from byzflow.graph.scheduler import _warn_of_unused_pool


def run_steps_twice_on_pool(*steps):
    _warn_of_unused_pool.cache_clear()
    builder = GraphBuilder()
    graph = builder.build(*(builder.input("rows").apply(step) for step in steps))

    async def main():
        async with ActorPool(ActorPoolConfig("thread:", 2)) as pool:
            for _ in range(2):
                results = await NodeScheduler(graph, pool=pool).run({"rows": torch.ones(3, 2)})
        return list(results.values())

    return asyncio.run(main())


def test_functions_run_on_the_workers_and_other_steps_draw_no_warning(caplog):
    step = CallableOp(lambda rows: here().name, on_pool=True)
    assert sorted(run_steps_twice_on_pool(step, step, "median", lambda rows: 1)[:2]) == ["thread-0", "thread-1"]
    assert not caplog.text


def test_the_same_step_runs_without_a_pool():
    assert asyncio.run(run_operator(CallableOp(lambda x: x + 1, on_pool=True), {"x": 1})) == 2


@pytest.mark.parametrize(("on_pool", "lines"), [(None, 1), (False, 0)])
def test_an_unused_pool_is_reported_once(on_pool, lines, caplog):
    assert run_steps_twice_on_pool(CallableOp(lambda rows: len(rows), on_pool=on_pool)) == [3]
    assert caplog.text.count("on_pool=True") == lines


def test_a_result_lives_until_its_last_consumer_or_as_an_output():
    results = []

    async def add_and_track_result(a, b):
        total = a + b
        results.append(weakref.ref(total))
        return total

    def list_live_results(early, last):
        return [k for k, result in enumerate(results) if result() is not None]

    builder = GraphBuilder()
    chain = [builder.input("x")]
    for _ in range(6):
        chain.append(builder.node(add_and_track_result, a=chain[-1], b=chain[-1]))
    graph = builder.build(chain[3], builder.node(list_live_results, early=chain[1], last=chain[-1]))
    third, alive = asyncio.run(NodeScheduler(graph).run({"x": torch.ones(1)})).values()
    assert third.item() == 8
    assert alive == [0, 2, 5]


@pytest.mark.slow
def test_a_function_is_retried_after_its_worker_is_lost(tmp_path):
    def exit_once(mark):
        if not mark.exists():
            mark.touch()
            os._exit(1)
        return "finished"

    async def run_graph():
        builder = GraphBuilder()
        graph = builder.build(
            builder.node(CallableOp(exit_once, on_pool=True, max_retries=1), mark=builder.input("mark"), name="step")
        )
        async with ActorPool(ActorPoolConfig("process:", 1)) as pool:
            return await NodeScheduler(graph, pool=pool).run({"mark": tmp_path / "mark"})

    assert asyncio.run(run_graph()) == {"step": "finished"}


def test_a_function_can_require_a_kind_of_worker():
    with pytest.raises(ActorError, match="tpu"):
        run_steps_twice_on_pool(CallableOp(lambda rows: 1, on_pool=True, affinity="tpu", require=True))


@pytest.mark.parametrize(
    ("key", "value", "on_pool"), [("max_retries", 2, None), ("max_retries", -1, True), ("timeout", float("nan"), True)]
)
def test_an_unusable_option_is_refused(key, value, on_pool):
    with pytest.raises(GraphError, match=f"{key}.*{value}"):
        CallableOp(abs, on_pool=on_pool, **{key: value})


def test_an_error_of_shielded_work_after_a_cancellation_is_not_logged(caplog):
    async def cancel_and_fail():
        work = asyncio.get_running_loop().create_future()
        caller = asyncio.create_task(await_shielded(work))
        await asyncio.sleep(0)
        caller.cancel()
        await asyncio.wait([caller])
        work.set_exception(ValueError("late"))
        await asyncio.wait([work])

    asyncio.run(cancel_and_fail())
    gc.collect()
    assert "late" not in caplog.text
