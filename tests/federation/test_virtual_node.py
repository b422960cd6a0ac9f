"""Virtual nodes: cheap until they are needed, built once, here and on workers of their own or shared ones."""

import asyncio
import os
import tracemalloc
from typing import Any

import pytest

from byzflow.actors.thread import ThreadBackend
from byzflow.errors import ActorError, FederationError
from byzflow.federation.runtime.members import VirtualNode, Workers


class InstanceCountingNode:
    instance_count = 0

    def __init__(self, id=None, role=None, start=0):
        type(self).instance_count += 1
        self.id, self.role, self.total, self.builds = id, role, start, []

    def build(self):
        self.builds.append((self.id, self.role))

    def add(self, amount):
        self.total += amount
        return self.total

    def describe_node(self):
        return self.id, self.role, self.builds, os.getpid()


class NodeWithoutArguments:
    def get_pid(self):
        return os.getpid()


class UnbuildableNode:
    def __init__(self):
        raise ValueError("no data")


def test_ten_thousand_virtual_nodes_are_cheap():
    tracemalloc.start()
    nodes = [VirtualNode(InstanceCountingNode, k, kwargs={"start": k}) for k in range(10_000)]
    allocated_bytes = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert allocated_bytes < 200 * 2**20
    assert not any(node.built for node in nodes)


def test_concurrent_callers_build_a_node_once():
    InstanceCountingNode.instance_count = 0

    async def main():
        node = VirtualNode(InstanceCountingNode, "a", "train-eval", args=(), kwargs={"start": 5})
        assert not node.built
        assert node.handle is None
        handles = await asyncio.gather(*(node.build() for _ in range(20)))
        assert node.built
        assert all(handle is node.handle for handle in handles)
        assert node.handle.builds == [("a", "train-eval")]
        assert node.handle.add(1) == 6

    asyncio.run(main())
    assert InstanceCountingNode.instance_count == 1


def test_a_template_takes_what_its_signature_has():
    async def main():
        assert (await VirtualNode(NodeWithoutArguments, 3).build()).get_pid() == os.getpid()
        assert (await VirtualNode(lambda config: config["lr"], 3, config={"lr": 0.5}).build()) == 0.5

    asyncio.run(main())


def test_a_failed_build_can_be_retried():
    async def main():
        node = VirtualNode(UnbuildableNode, 0)
        for _ in range(2):
            with pytest.raises(ValueError, match="no data"):
                await node.build()
            assert not node.built

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["thread:", "process:"])
def test_a_node_can_have_its_own_worker(backend):
    async def main():
        node = VirtualNode(InstanceCountingNode, 7, backend=backend)
        handle = await node.build()
        assert await handle.add(4) == 4
        id, role, builds, pid = await handle.describe_node()
        assert (id, role, builds) == (7, "train", [(7, "train")])
        assert (pid == os.getpid()) == (backend == "thread:")
        await node.aclose()
        await node.aclose()
        assert not node.built

    asyncio.run(main())


@pytest.mark.slow
def test_many_nodes_share_few_workers():
    async def main():
        async with Workers("process:", 2) as workers:
            nodes = [VirtualNode(InstanceCountingNode, k, pool=workers) for k in range(20)]
            handles = await asyncio.gather(*(node.build() for node in nodes))
            descriptions = [await handle.describe_node() for handle in handles]
            assert [description[0] for description in descriptions] == list(range(20))
            assert len({description[3] for description in descriptions}) == 2
            assert workers.nodes == [10, 10]
            assert await handles[3].add(2) == 2
            assert await handles[5].add(2) == 2

    asyncio.run(main())


def test_workers_need_a_count():
    with pytest.raises(FederationError, match="count >= 1, got 0"):
        Workers("thread:", 0)


def test_nodes_share_the_living_workers_when_no_other_starts(caplog: pytest.LogCaptureFixture) -> None:
    class SingleSlotBackend(ThreadBackend):
        """One of two places, as on a full cluster."""

        free_slots, start_attempts = 1, 0

        async def start(self, name: str, route: Any = None) -> None:
            SingleSlotBackend.start_attempts += 1
            await asyncio.sleep(0)
            if not SingleSlotBackend.free_slots:
                raise ActorError("no room")
            SingleSlotBackend.free_slots -= 1
            await super().start(name, route)

    async def main() -> None:
        async with Workers(SingleSlotBackend, 2) as workers:
            nodes = [await workers.spawn(Counter, 0)]
            nodes += await asyncio.gather(*(workers.spawn(Counter, k) for k in range(3)))
            assert sorted(workers.nodes) == [0, 4]
            assert (
                SingleSlotBackend.start_attempts == 2
            )  # all that waited for the second place share the living one after one try
            for node in nodes:
                await workers.end(node)
        async with Workers(SingleSlotBackend, 2) as workers:
            with pytest.raises(ActorError, match="no room"):
                await workers.spawn(Counter, 0)

    asyncio.run(main())
    (warning,) = caplog.messages
    assert "ActorError: no room" in warning


class Counter:
    def __init__(self, start: int) -> None:
        self.count = start

    def add(self) -> None:
        self.count += 1
