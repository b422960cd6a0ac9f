"""Steps that free memory go first, and steps that wait for each other still run."""

import asyncio
import threading
import weakref
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from byzflow.actors import ActorPool, ActorPoolConfig, here, run_blocking
from byzflow.actors.thread import ThreadBackend
from byzflow.graph import CallableOp, GraphBuilder, NodeScheduler

BRANCHES = 100


class Checkpoint:
    pass


class InlineExecutor(ThreadPoolExecutor):
    """With `InlineBackend`, it gives all steps one speed. A real thread may pause while the other goes on loading."""

    def submit(self, fn, *args):
        future = Future()
        future.set_result(fn(*args))
        return future


class InlineBackend(ThreadBackend):
    async def call(self, fn, args=(), kwargs=None):
        await asyncio.sleep(0)
        return fn(*args, **kwargs or {})


def run_graph(graph, threads=2, workers=2, executor=ThreadPoolExecutor, backend="thread:"):
    async def main():
        asyncio.get_running_loop().set_default_executor(executor(threads))
        async with ActorPool(ActorPoolConfig(backend, workers)) as pool:
            return await asyncio.wait_for(NodeScheduler(graph, pool=pool).run(), 300)

    return asyncio.run(main())


@pytest.mark.medium
@pytest.mark.parametrize("options", [{"on_pool": True}, {"on_pool": True, "affinity": "cpu", "require": True}, {}])
@pytest.mark.parametrize("shape", ["one reducer", "two reducers", "two loads", "shared input"])
def test_few_values_are_alive_at_once(shape, options):
    """Half of the workers go on loading, so the others keep pace only with one step for each load."""
    alive = weakref.WeakSet()
    counts = []

    def load(**inputs):
        alive.add(checkpoint := Checkpoint())
        counts.append(len(alive))
        return checkpoint

    builder = GraphBuilder()

    def add_nodes(fn, **inputs):
        op = CallableOp(fn, **{"on_pool": False} | options)
        return [builder.node(op, **{key: nodes[k] for key, nodes in inputs.items()}) for k in range(BRANCHES)]

    shared = {"config": [builder.node(lambda: 0)] * BRANCHES} if shape == "shared input" else {}
    inputs = {"first": add_nodes(load, **shared)}
    if shape == "two loads":
        inputs["second"] = add_nodes(load)
    outputs = add_nodes(lambda **values: 1, **inputs)
    if shape == "two reducers":
        outputs += add_nodes(lambda **values: 1, **inputs)
    results = run_graph(builder.build(*outputs), executor=InlineExecutor, backend=InlineBackend)
    assert sum(results.values()) == len(outputs)
    assert max(counts) <= (0.75 * len(counts) if shape.startswith("two") else BRANCHES / 2)


async def receive_value(value):
    return value + (await here().receive("numbers")).value


@pytest.mark.medium
@pytest.mark.parametrize(
    "receive",
    [receive_value, lambda value: here().receive("numbers"), lambda value: run_blocking(receive_value(value))],
    ids=["coroutine", "awaitable", "blocking"],
)
def test_receivers_do_not_take_the_workers_of_an_earlier_sender(receive):
    async def send_to_all():
        for name in ("thread-0", "thread-1") * 20:
            await here().send(name, "numbers", 1)

    builder = GraphBuilder()
    loads = [builder.node(CallableOp(lambda: 1, on_pool=True)) for _ in range(20)]
    receivers = [builder.node(CallableOp(receive, on_pool=True), value=load) for load in loads]
    sender = builder.node(CallableOp(send_to_all, on_pool=True))
    assert len(run_graph(builder.build(*receivers, sender))) == 21


class Waiting:
    """Steps that wait in plain functions. A deadlock fails the step, so that no thread is left behind.

    A step that wakes others has a successor, because an output without inputs would go first.
    """

    def __init__(self, **options):
        self.builder, self.options, self.event = GraphBuilder(), options, threading.Event()

    def add_chain(self, *functions, **options):
        inputs = {}
        for fn in functions:
            op = CallableOp(lambda fn=fn, **_: fn(), **self.options | options)
            inputs = {"value": self.builder.node(op, **inputs)}
        return inputs["value"]

    def wait(self):
        if not self.event.wait(60):
            self.event.set()
            raise TimeoutError("a deadlock")


@pytest.mark.medium
@pytest.mark.parametrize("on_pool", [True, False])
@pytest.mark.parametrize(("depth", "size"), [(1, 1), (1, 2), (1, 3), (1, 4), (2, 1), (2, 2), (3, 2)])
def test_plain_consumers_wait_for_a_step_that_they_have_passed(depth, size, on_pool):
    steps = Waiting(on_pool=on_pool)
    consumers = [steps.add_chain(*[int] * depth, steps.wait) for _ in range(40)]
    sender = steps.add_chain(*[int] * (depth - 1), steps.event.set, int)
    assert len(run_graph(steps.builder.build(*consumers, sender), size, size)) == 41


@pytest.mark.medium
@pytest.mark.parametrize("on_pool", [True, False])
@pytest.mark.parametrize(("size", "parties", "branches"), [(2, 2, 8), (4, 4, 8), (3, 2, 40), (6, 3, 40)])
def test_steps_meet_on_half_of_the_workers_and_in_a_small_graph_on_all(size, parties, branches, on_pool):
    steps = Waiting(on_pool=on_pool)
    barrier = threading.Barrier(parties, steps.event.set, timeout=60)
    outputs = [steps.add_chain(int, steps.wait) for _ in range(branches)]
    outputs += [steps.add_chain(barrier.wait, int) for _ in range(parties)]
    assert len(run_graph(steps.builder.build(*outputs), size, size)) == len(outputs)


@pytest.mark.medium
@pytest.mark.parametrize("worker", ["thread-0", "thread-1"])
def test_consumers_leave_the_only_worker_that_fits_an_earlier_step(worker):
    steps = Waiting(on_pool=True)
    consumers = [steps.add_chain(int, steps.wait) for _ in range(40)]
    sender = steps.add_chain(steps.event.set, int, affinity=worker, require=True)
    assert len(run_graph(steps.builder.build(*consumers, sender))) == 41


@pytest.mark.medium
def test_as_many_steps_run_at_once_as_there_are_threads():
    barrier = threading.Barrier(50, timeout=300)
    builder = GraphBuilder()
    steps = [builder.node(CallableOp(barrier.wait, on_pool=False)) for _ in range(50)]
    assert sorted(run_graph(builder.build(*steps), threads=50).values()) == list(range(50))


def test_independent_steps_start_in_the_order_of_the_graph():
    order = []
    builder = GraphBuilder()
    steps = [builder.node(CallableOp(lambda k=k: order.append(k), on_pool=False)) for k in range(9)]
    run_graph(builder.build(*reversed(steps)), threads=1)
    assert order == list(range(9))


def test_a_program_may_choose_other_outputs():
    builder = GraphBuilder()
    graph = builder.build(*(builder.node(CallableOp(lambda: 1, on_pool=False), name=name) for name in "ab"))
    graph.outputs = ("a",)
    assert run_graph(graph) == {"a": 1}


def test_unnamed_nodes_are_numbered_in_linear_time():
    class CountingSet(set):
        lookups = 0

        def __contains__(self, name):
            self.lookups += 1
            return super().__contains__(name)

    builder = GraphBuilder()
    builder._names = CountingSet()
    builder.node(abs, name="abs_2")
    assert [builder.node(abs).source for _ in range(300)] == ["abs", *(f"abs_{k}" for k in range(3, 302))]
    assert builder._names.lookups < 1000
