"""Peers over real links in one event loop, whose steps end in the order that a test chooses."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

from byzflow.federation.processes.node_process import NodeProcess
from byzflow.federation.processes.process_roles import make_process
from tests.federation.remote_runs import make_deployment_from_settings, make_gossip_settings, wait_until


def make_async_settings(rounds: int = 1000, byzantine: int = 0, **overrides: Any) -> dict[str, Any]:
    """Return the settings of five asynchronous peers with "auto"."""
    federation = {"rounds": rounds, "staleness": 10, "deadline": None, "patience": 300.0} | overrides.pop(
        "federation", {}
    )
    defaults = {"aggregation": {"aggregator": "auto"}, "training": {"momentum": 0.0}, "metrics": {"every": 10**6}}
    sections = {name: defaults.get(name, {}) | overrides.get(name, {}) for name in {*defaults, *overrides}}
    return make_gossip_settings(5 - byzantine, byzantine, federation=federation, **sections)


class PacedPeers:
    """Each peer stops in its local step until `step_peers` lets it finish the round."""

    def __init__(self, settings: dict[str, Any]) -> None:
        deployment = make_deployment_from_settings(settings)
        self._make_node = deployment.node
        self._deployment = replace(deployment, node=self._make_paced_node)
        self._loop = asyncio.get_running_loop()
        self._gates: dict[int, asyncio.Future[None]] = {}
        self.is_paced = True
        self.nodes: dict[int, Any] = {}
        self.peers: dict[int, NodeProcess] = {}
        self.runs: dict[int, asyncio.Task[Any]] = {}

    def _make_paced_node(self, id: Any) -> Any:
        node = self.nodes[id] = self._make_node(id)
        method = "half_lie" if hasattr(node, "half_lie") else "half_step"
        take_step = getattr(node, method)

        async def step_at_gate(*arguments: Any) -> Any:
            if self.is_paced:
                self._gates[id] = self._loop.create_future()
                await self._gates[id]
            return take_step(*arguments)

        setattr(node, method, step_at_gate)
        return node

    async def start_peers(self, ids: Sequence[int], resume: bool = False, waits_for_step: bool = True) -> None:
        checkpoint = replace(self._deployment.checkpoint, resume=resume)
        for id in ids:
            opened = asyncio.Event()
            self.peers[id] = make_process(replace(self._deployment, checkpoint=checkpoint), id, on_open=opened.set)
            self.runs[id] = asyncio.create_task(self.peers[id].run())
            await wait_until(lambda: opened.is_set() or self.runs[id].done())  # noqa: B023
        await wait_until(lambda: all(len(peer.network.lines) == len(self.peers) - 1 for peer in self.peers.values()))
        await wait_until(self._are_links_idle)
        if waits_for_step:
            await wait_until(lambda: all(map(self.is_in_step, ids)))

    async def kill_peer(self, id: int) -> None:
        del self.peers[id]
        run = self.runs.pop(id)
        run.cancel()
        await asyncio.gather(run, return_exceptions=True)

    def is_in_step(self, id: int) -> bool:
        if self.runs[id].done():
            self.runs[id].result()
        return id in self._gates and not self._gates[id].done()

    async def step_peers(self, *ids: int) -> None:
        """Let these peers finish a round, one after the other, each until all have its messages."""
        for id in ids:
            self.open_gate(id)
            await wait_until(lambda: self.is_in_step(id) and self._are_links_idle())  # noqa: B023

    def open_gate(self, id: int) -> None:
        self._gates[id].set_result(None)

    async def run_with_periods(self, periods: Sequence[int], ticks: int) -> None:
        """Let peer k finish a round every `periods[k]` ticks."""
        for tick in range(1, ticks + 1):
            await self.step_peers(*(id for id, period in enumerate(periods) if (tick + 3 * id) % period == 0))

    def stop_pacing(self) -> None:
        self.is_paced = False
        for id in filter(self.is_in_step, self.runs):
            self.open_gate(id)

    def _are_links_idle(self) -> bool:
        for id, peer in self.peers.items():
            for other, line in peer.network.lines.items():
                far_end = self.peers[other].network.lines.get(id) if other in self.peers else None
                if far_end is None or line.queued_bytes or line.link._frames:
                    return False
                if far_end.link._taken != line.link._sent:
                    return False
        return True


@asynccontextmanager
async def start_paced_peers(settings: dict[str, Any], resume: bool = False) -> AsyncIterator[PacedPeers]:
    paced = PacedPeers(settings)
    try:
        await paced.start_peers(range(settings["nodes"]["count"]), resume)
        yield paced
    finally:
        for id in list(paced.runs):
            await paced.kill_peer(id)
