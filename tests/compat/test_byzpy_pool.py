"""Which workers of ByzPy's pool get a subtask, and an aggregator."""

import asyncio

import pytest
import torch

from byzflow.actors import here
from byzflow.graph.scheduler import _warn_of_unused_pool
from byzflow_compat import byzpy
from byzflow_compat.byzpy import pooled_aggregator
from byzflow_compat.byzpy.pool import _warn_of_missing_affinity


def collect_worker_names(affinity):
    configs = [byzpy.ActorPoolConfig("thread", 3), byzpy.ActorPoolConfig("thread", capabilities=("gpu",), name="card")]

    async def main():
        async with byzpy.ActorPool(configs) as pool:
            return await pool.run_many([byzpy.SubTask(lambda: here().name, affinity=affinity) for _ in range(12)])

    return set(asyncio.run(main()))


def test_a_subtask_waits_for_a_worker_with_its_affinity(caplog):
    assert collect_worker_names("gpu") == {"card-0"}
    assert collect_worker_names("thread-1") == {"thread-1"}
    assert collect_worker_names("cpu") == {"thread-0", "thread-1", "thread-2"}
    assert not caplog.text
    _warn_of_missing_affinity.cache_clear()
    assert len(collect_worker_names("tpu")) == 4
    assert caplog.text.count("'tpu', so any") == 1


class SubtaskCountingPool(byzpy.ActorPool):
    calls = 0

    async def run_subtask(self, subtask):
        self.calls += 1
        return await super().run_subtask(subtask)


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize(
    ("aggregator", "length", "has_nan", "is_pooled"),
    [
        (byzpy.CoordinateWiseMedian(), 99, False, False),
        (byzpy.CoordinateWiseMedian(), 1001, False, True),
        (byzpy.CoordinateWiseTrimmedMean(2), 1001, False, True),
        (byzpy.CoordinateWiseTrimmedMean(2), 1001, True, True),
        (byzpy.Krum(2), 1001, False, False),
    ],
)
def test_an_aggregator_uses_the_pool_for_large_inputs_and_is_quiet(
    aggregator, length, has_nan, is_pooled, in_session, monkeypatch, caplog
):
    monkeypatch.setattr(pooled_aggregator, "MIN_POOLED_NUMBERS", 1000)
    monkeypatch.setattr(torch, "get_num_threads", lambda: 1)
    rows = list(torch.randn(10, length))
    rows[3][0] = torch.nan if has_nan else 0
    graph = byzpy.make_single_operator_graph(node_name="agg", operator=aggregator, input_keys=("gradients",))
    pool = SubtaskCountingPool([byzpy.ActorPoolConfig(backend="thread", count=4)])

    async def main():
        async with pool:
            if in_session:
                return await byzpy.ExecutionSession(pool=pool).execute(graph, {"gradients": rows})
            return await byzpy.NodeScheduler(graph, pool=pool).run({"gradients": rows})

    _warn_of_unused_pool.cache_clear()
    assert torch.equal(asyncio.run(main())["agg"], aggregator(rows))
    assert pool.calls == (4 if is_pooled else 0)
    assert "pool" not in caplog.text
