"""Steps run in the order of readiness, until their results exceed the budget of memory."""

import asyncio
import threading
import weakref
from concurrent.futures import Future, ThreadPoolExecutor
from random import Random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image

from byzflow.actors import ActorPool, ActorPoolConfig, here, run_blocking
from byzflow.actors.thread import ThreadBackend
from byzflow.graph import CallableOp, GraphBuilder, NodeScheduler, memory
from tests.virtual_time import run_in_virtual_time

BRANCHES = 100
LOAD_BYTES = 50_000_000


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


def make_large_tensor():
    """Return a tensor that counts as `LOAD_BYTES`, and takes no memory, since nothing writes to it."""
    return torch.empty(LOAD_BYTES, dtype=torch.uint8)


@pytest.mark.medium
@pytest.mark.parametrize("options", [{"on_pool": True}, {"on_pool": True, "affinity": "cpu", "require": True}, {}])
@pytest.mark.parametrize("shape", ["one reducer", "two reducers", "two loads", "shared input"])
def test_few_large_values_are_alive_at_once(shape, options):
    alive = weakref.WeakValueDictionary()
    counts = []

    def load(**inputs):
        alive[len(counts)] = tensor = make_large_tensor()
        counts.append(len(alive))
        return tensor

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
    assert max(counts) * LOAD_BYTES <= 2 * memory.MAX_HELD_BYTES


@pytest.mark.parametrize(
    ("make_result", "size"),
    [
        (lambda: SimpleNamespace(state={"w": [make_large_tensor()]}), LOAD_BYTES),
        (lambda: [make_large_tensor()] * 9, LOAD_BYTES),
        (lambda: torch.nn.Sequential(torch.nn.Linear(1000, 1000, device="meta")), 4e6),
        (lambda: np.zeros(10**6)[::2], 8e6),
        (lambda: make_large_tensor()[:1], LOAD_BYTES),
        (lambda: make_large_tensor().split(LOAD_BYTES // 10), LOAD_BYTES),
        (lambda: make_large_tensor()[:1].numpy(), LOAD_BYTES),
        (lambda: Image.new("RGB", (1000, 1000)), 4e6),
        (lambda: bytearray(10**6), 1e6),
        (lambda: np.arange(1e5).tolist(), 32e5),
        (lambda: (bytes(10**6), lambda: torch), 1e6),
    ],
)
def test_the_size_of_a_result_includes_its_parts(make_result, size):
    assert memory._estimate_blocks(make_result()).total() == pytest.approx(size, rel=0.05)


@pytest.mark.parametrize("make_result", [lambda: torch.nn.LazyLinear(2), lambda: [weakref.proxy(threading.Event())]])
def test_a_result_without_a_size_reaches_its_consumer(make_result):
    builder = GraphBuilder()
    consumer = builder.node(lambda value: 1, value=builder.node(make_result))
    assert list(asyncio.run(NodeScheduler(builder.build(consumer)).run()).values()) == [1]


class RandomGraph:
    """Steps that meet at a barrier, send on a channel, or wait for a message. Each blocks its worker meanwhile."""

    def __init__(self, seed):
        random = Random(seed)
        self.workers = random.randint(2, 5)
        self.parties = random.randint(2, self.workers)
        self.width = width = random.randint(4, 30)
        self.steps = [("load", None)] * width
        self.steps += [("receive", k) for k in range(width) if random.random() < 0.7]
        receivers = len(self.steps) - width
        self.steps += [("meet", random.choice([None, None, None, width - 1])) for _ in range(self.parties)]
        self.messages = receivers - (random.random() < 0.1)
        self.durations = [random.random() for _ in self.steps]

    def make_functions(self):
        barrier, channel = asyncio.Barrier(self.parties), asyncio.Queue()

        async def run_step(index):
            await asyncio.sleep(self.durations[index])
            kind = self.steps[index][0]
            if kind == "receive":
                await channel.get()
            elif kind == "meet" and await barrier.wait() == 0:
                for _ in range(self.messages):
                    channel.put_nowait(None)

        return [lambda index=index, **_: run_step(index) for index in range(len(self.steps))]

    async def run_by_readiness(self):
        """The reference: a semaphore serves by arrival."""
        functions, workers = self.make_functions(), asyncio.Semaphore(self.workers)

        async def run_step(index):
            if (source := self.steps[index][1]) is not None:
                await tasks[source]
            async with workers:
                await functions[index]()

        tasks = [asyncio.create_task(run_step(index)) for index in range(len(self.steps))]
        await asyncio.gather(*tasks)

    async def run_by_scheduler(self):
        builder, nodes = GraphBuilder(), []
        for fn, (_, source) in zip(self.make_functions(), self.steps, strict=True):
            inputs = {} if source is None else {"value": nodes[source]}
            nodes.append(builder.node(CallableOp(fn, on_pool=True), **inputs))
        async with ActorPool(ActorPoolConfig(AwaitingBackend, self.workers)) as pool:
            await NodeScheduler(builder.build(*nodes), pool=pool).run()


class AwaitingBackend(ThreadBackend):
    """Runs without a thread, so that virtual time finds a deadlock at once."""

    async def call(self, fn, args=(), kwargs=None):
        return await fn(*args, **kwargs or {})


def finishes(run):
    try:
        run_in_virtual_time(asyncio.wait_for(run, 10_000))
    except TimeoutError:
        return False
    return True


@pytest.mark.medium
def test_a_graph_ends_as_in_the_order_of_readiness():
    graphs = [RandomGraph(seed) for seed in range(150)]
    expected = [finishes(graph.run_by_readiness()) for graph in graphs]
    assert [finishes(graph.run_by_scheduler()) for graph in graphs] == expected
    assert 15 < sum(expected) < 135


@pytest.mark.parametrize(("loads", "is_shared", "hangs"), [(9, False, False), (20, True, False), (20, False, True)])
def test_only_beyond_the_budget_can_a_graph_hang_and_the_log_then_names_the_waiting_steps(
    loads, is_shared, hangs, caplog
):
    shared = make_large_tensor()

    async def load():
        await asyncio.sleep(1)
        return {"data": shared[1:] if is_shared else make_large_tensor()}

    async def send():
        has_sent.set()

    async def main():
        async with ActorPool(ActorPoolConfig(AwaitingBackend, 2)) as pool:
            await NodeScheduler(builder.build(*outputs), pool=pool).run()

    builder, has_sent = GraphBuilder(), asyncio.Event()
    consumer = CallableOp(lambda value: has_sent.wait(), on_pool=True)
    outputs = [builder.node(consumer, value=builder.node(CallableOp(load, on_pool=True))) for _ in range(loads)]
    outputs.append(builder.node(CallableOp(send, on_pool=True), name="sender"))
    assert finishes(main()) != hangs
    assert [message.count("'sender'") for message in caplog.messages] == ([1] if hangs else [])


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
    """Steps that wait in plain functions. A deadlock fails the step, so that no thread is left behind."""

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
@pytest.mark.parametrize(("depth", "size"), [(1, 1), (1, 2), (1, 3), (1, 4), (2, 1), (3, 1)])
def test_plain_consumers_wait_for_a_step_that_they_have_passed(depth, size, on_pool):
    """Longer chains have one worker: a second one could pause in the sender's chain, until all consumers are ready."""
    steps = Waiting(on_pool=on_pool)
    consumers = [steps.add_chain(*[int] * depth, steps.wait) for _ in range(40)]
    sender = steps.add_chain(*[int] * (depth - 1), steps.event.set, int)
    assert len(run_graph(steps.builder.build(*consumers, sender), size, size)) == 41


@pytest.mark.medium
@pytest.mark.parametrize("on_pool", [True, False])
@pytest.mark.parametrize(("size", "parties"), [(2, 2), (4, 3), (4, 4)])
def test_steps_meet_on_all_workers_before_blocking_consumers(size, parties, on_pool):
    steps = Waiting(on_pool=on_pool)
    barrier = threading.Barrier(parties, steps.event.set, timeout=60)
    outputs = [steps.add_chain(int, steps.wait) for _ in range(40)]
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


@pytest.mark.medium
def test_coroutines_keep_their_turn_beyond_the_budget():
    async def receive(value):
        await has_sent.wait()

    async def send():
        has_sent.set()

    builder, has_sent = GraphBuilder(), asyncio.Event()
    loads = [builder.node(CallableOp(make_large_tensor, on_pool=True)) for _ in range(30)]
    receivers = [builder.node(CallableOp(receive, on_pool=True), value=load) for load in loads]
    assert len(run_graph(builder.build(*receivers, builder.node(CallableOp(send, on_pool=True))))) == 31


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
