"""Four uses of workers: an object, data on several workers, a graph of steps, and a step that uses a pool.

    python examples/pipeline.py

`NodeScheduler(graph, mailbox=Mailbox())` lets steps wait for `GraphInput.from_message("gradient", timeout=5)`.
An `ExecutionSession` runs many graphs in the background: see its `submit`.
"""

import asyncio

import torch

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, spawn, spread
from byzflow.graph import GraphBuilder, NodeScheduler, Operator, make_single_operator_graph


class Counter:
    """An ordinary class."""

    def __init__(self, start=0):
        self.count = start

    def add(self, k):
        """Add k, and return the sum."""
        self.count += k
        return self.count


class Norms(Operator):
    """A step that works in one process by `compute`, and on a pool by subtasks."""

    name = "norms"

    def compute(self, inputs, *, context):
        """Return the norm of each row."""
        return [row.norm() for row in inputs["rows"]]

    def create_subtasks(self, inputs, *, context):
        """Cut the work into one call for each row."""
        return (SubTask(torch.linalg.vector_norm, (row,)) for row in inputs["rows"])

    def reduce_subtasks(self, partials, inputs, *, context):
        """Join the results of the calls."""
        return list(partials)


async def count_on_worker():
    """Keep an object on a worker, and call it twice."""
    async with await spawn(Counter, 5, backend="thread:") as counter:
        await counter.add(2)
        return await counter.add(3)


async def aggregate_on_pool(pool, updates):
    """Give each worker some coordinates of all updates. Only small sums and the result travel back."""
    async with await spread(pool, updates) as held:
        return await held.aggregate("nnm | trimmed_mean", f=2)


async def measure_radius(updates):
    """Run a graph of two operators and a function."""
    builder = GraphBuilder()
    mixed = builder.input("updates").apply("nnm(f=2)", name="mixed")
    median = mixed.apply("median", name="median")
    radius = builder.node(lambda rows, at: max((row - at).norm() for row in rows), rows=mixed, at=median, name="radius")
    results = await NodeScheduler(builder.build(median, radius)).run({"updates": updates})
    return results["radius"]


async def measure_norms(pool, updates):
    """Run a step of your own on the pool."""
    graph = make_single_operator_graph(node_name="norms", operator=Norms(), input_keys=("rows",))
    results = await NodeScheduler(graph, pool=pool).run({"rows": updates})
    return results["norms"]


async def main():
    """Print the result of each use, for seven equal updates and two far ones."""
    updates = [torch.full((4,), value) for value in [1.0] * 7 + [50.0] * 2]
    async with ActorPool([ActorPoolConfig("thread:", count=2)]) as pool:
        print("count:", await count_on_worker())
        print("aggregate:", await aggregate_on_pool(pool, updates))
        print(f"radius: {await measure_radius(updates):.0f}")
        print("norms:", *map(float, await measure_norms(pool, updates)))


if __name__ == "__main__":
    asyncio.run(main())
