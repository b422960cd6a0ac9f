"""Faults of federations: a killed server, a network in pieces, slow workers, and disks that keep half of a checkpoint.

Each campaign repeats its fault `count` times, and returns the violations. `python -m tests.campaigns` runs them all.
"""

from __future__ import annotations

import asyncio
import itertools
import multiprocessing
import os
import signal
import tempfile
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from random import Random
from typing import Any

import torch

from byzflow.aggregation import state as memory
from byzflow.errors import CheckpointError
from byzflow.federation.network.messages import SERVER, NodeId
from byzflow.federation.processes.node_process import NodeProcess
from byzflow.federation.processes.process_roles import DIGEST_TIMEOUT_S, Peer, Server, Worker
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.rounds.node_context import NodeEvent
from byzflow.ledger import hash_array
from tests.campaigns.fuzz import resident
from tests.campaigns.proxy import Proxy
from tests.federation.remote_runs import (
    free_port,
    in_one_process,
    keyring,
    network,
    nodes,
    setup,
)
from tests.namespaces import Host, hosts

ENDLESS = {"rounds": 10**6, "patience": 600.0}
SELDOM = {"every": 10**6, "audit": False}  # no evaluation: rounds are quick
PATIENCE = 300.0  # seconds for what must happen after a fault
HEALING = 5.0  # seconds after which all nodes of a healed network have made a round


@contextmanager
def killed(target: Callable[..., Any], *arguments: Any) -> Iterator[BaseProcess]:
    """A process that calls `target`, until the block ends by kill -9. It is forked, for a new one takes seconds."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    process = context.Process(target=_owned, args=(target, *arguments), daemon=True)
    process.start()
    try:
        yield process
    finally:
        process.kill()
        process.join(PATIENCE)


def _owned(target: Callable[..., Any], *arguments: Any) -> None:
    """Call `target`, and end with the process that wants it, also if that is killed."""

    def watch() -> None:
        multiprocessing.parent_process().join()  # type: ignore[union-attr]
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()
    target(*arguments)


def be(role: type[NodeProcess], plain: dict[str, Any], id: NodeId) -> None:
    """Be one node of a file."""
    asyncio.run(role(setup(plain), id).run())


async def comes(true: Callable[[], Any], seconds: float = PATIENCE) -> bool:
    """Whether it becomes true in time."""
    end = time.monotonic() + seconds
    while not true():
        if time.monotonic() > end:
            return False
        await asyncio.sleep(0.01)
    return True


# ---------------------------------------------------------------------------------------- the coordinator


async def killed_server(count: int, seed: int) -> list[str]:
    """kill -9 of a star's server in any moment: the run ends with the model of a run without a fault, bit by bit."""
    random = Random(seed)
    with tempfile.TemporaryDirectory() as folder:
        given = ENDLESS | {"quorum": 3, "checkpoint": folder, "checkpoint_every": random.choice((1, 3)), "resume": True}
        plain = nodes(free_port(), federation=given, metrics=SELDOM)
        made = setup(plain)
        workers = [Worker(made, id) for id in range(3)]
        running = [asyncio.create_task(worker.run()) for worker in workers]
        try:
            for k in range(count):
                with killed(be, Server, plain, SERVER):
                    goal = workers[0]._rounds + random.randint(1, 20)
                    if not await comes(lambda goal=goal: min(each._rounds for each in workers) >= goal):
                        return [f"kill {k}: the restarted server got no further than round {workers[0]._rounds}"]
                    await asyncio.sleep(random.uniform(0, 0.02))
            total = workers[0]._rounds + 20
            plain["federation"] |= {"rounds": total}
            with killed(be, Server, plain, SERVER):
                async with asyncio.timeout(PATIENCE):
                    ends = await asyncio.gather(*running)
        finally:
            for each in running:
                each.cancel()
            await asyncio.gather(*running, return_exceptions=True)
    plain["federation"] |= {"checkpoint": None, "checkpoint_every": 1, "resume": False}
    right = (total, await asyncio.to_thread(in_one_process, plain))
    return [f"a model after {end.rounds} rounds differs" for end in ends if (end.rounds, end.digest) != right]


# ---------------------------------------------------------------------------------------- slow workers


async def slow_workers(count: int, seed: int) -> list[str]:
    """A stopped process, or one behind a slow link, makes no round longer than the deadline, and takes no memory."""
    random, deadline, violations = Random(seed), 0.3, list[str]()
    given, port = ENDLESS | {"quorum": 3, "deadline": deadline}, free_port()
    made = setup(nodes(port, 4, federation=given, metrics=SELDOM))
    server = Server(made)
    running = [asyncio.create_task(each.run()) for each in (server, *(Worker(made, id) for id in range(3)))]
    try:
        async with Proxy(port) as proxy:
            with killed(be, Worker, nodes(proxy.port, 4, federation=given, metrics=SELDOM), 3) as slow:
                before = 0.0
                rounds = server.history.rounds
                for k in range(count):
                    rounds.clear()
                    if not await comes(lambda: any(3 in report.weights for report in rounds)):
                        return [*violations, f"fault {k}: the slow worker does not come back"]
                    before = before or resident()
                    rounds.clear()
                    if stopped := random.random() < 0.5:
                        os.kill(slow.pid, signal.SIGSTOP)
                    else:
                        proxy.rate = random.choice((500.0, 5000.0))  # bytes a second; an update has 1320
                    await asyncio.sleep(random.uniform(2, 5))
                    os.kill(slow.pid, signal.SIGCONT)
                    proxy.rate, ended = None, len(rounds)
                    await comes(lambda ended=ended: len(rounds) > ended)  # the one that was under way
                    longest = max((report.seconds for report in rounds), default=PATIENCE)
                    if longest > deadline + DIGEST_TIMEOUT_S + 0.5:
                        how = "stopped" if stopped else "slow"
                        violations.append(f"fault {k}: a round took {longest:.1f} s beside a {how} worker")
    finally:
        for each in running:
            each.cancel()
        await asyncio.gather(*running, return_exceptions=True)
    if (growth := resident() - before) > 64:
        violations.append(f"the server grew by {growth:.0f} MB")
    return violations


# ---------------------------------------------------------------------------------------- the network in pieces


class _Recording(Peer):
    """A peer that remembers the inputs and the output of each aggregation."""

    def __init__(self, *given: Any, **options: Any) -> None:
        super().__init__(*given, **options)
        self.outputs: dict[Any, str] = {}

    def _make_context(self, barrier: Any, aggregator: NodeAggregator) -> Any:
        aggregator.recorded = True
        return super()._make_context(barrier, aggregator)

    def _record_event(self, event: NodeEvent) -> None:
        super()._record_event(event)
        if event.outcome is not None and (made := event.outcome.record) is not None:
            own = self.id if event.outcome.votes else None  # missing nodes then vote for this node's model
            self.outputs[frozenset(map(hash_array, made["inputs"].values())), made["missing"], own] = hash_array(
                event.outcome.value
            )


def _cut(machines: list[Host], random: Random) -> str:
    """Break the network in one of three ways, and return which."""
    some = random.sample(machines, random.randint(1, len(machines) // 2))
    others = [each for each in machines if each not in some]
    match how := random.choice(("in two parts", "one way", "half open")):
        case "half open":
            some[0].run(["ip", "link", "set", "eth0", "down"])
        case _:
            for each in some:
                each.deafen(*others)
            for each in others if how == "in two parts" else ():
                each.deafen(*some)
    return how


def _healed(machines: list[Host]) -> None:
    for each in machines:
        each.run(["ip", "link", "set", "eth0", "up"])
        each.deafen()


async def partitions(count: int, seed: int) -> list[str]:
    """Five to seven peers on hosts of their own, whose network breaks and heals again and again.

    All go on within 5 s of healing, and no two make different outputs of the same inputs.
    """
    random, violations = Random(seed), list[str]()
    for done in range(0, count, 10):
        with hosts(random.randint(5, 7)) as machines, tempfile.TemporaryDirectory() as folder:
            violations += await _in_pieces(machines, Path(folder), range(done, min(count, done + 10)), random)
    return violations


async def _in_pieces(machines: list[Host], folder: Path, faults: range, random: Random) -> list[str]:
    plain = network(len(machines), federation=ENDLESS | {"deadline": 0.5}, metrics=SELDOM)
    plain["nodes"]["addresses"] = {id: {"host": each.address, "port": 7000} for id, each in enumerate(machines)}
    made, keys = setup(plain), keyring(folder, *(f"node-{id}" for id in range(len(machines))))
    peers = [_Recording(made, id, keys=keys[f"node-{id}"]) for id in range(len(machines))]
    over, violations = threading.Event(), list[str]()

    async def life(peer: Peer) -> None:
        running = asyncio.create_task(peer.run())
        while not over.is_set() and not running.done():
            await asyncio.wait([running], timeout=0.1)
        if running.done():
            violations.append(f"peer {peer.id} ended: {running.exception()!r}")
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    def live(machine: Host, peer: Peer) -> None:
        machine.enter_network()  # this thread alone
        asyncio.run(life(peer))

    async def all_go_on(seconds: float) -> bool:
        before = [len(peer.history) for peer in peers]

        def done() -> bool:
            return all(len(peer.history) > start + 1 for peer, start in zip(peers, before, strict=True))

        return await comes(lambda: done() or any(life.done() for life in lives), seconds) and done()

    with ThreadPoolExecutor(len(peers)) as threads:
        lives = [threads.submit(live, *each) for each in zip(machines, peers, strict=True)]
        try:
            for k in faults:
                began = time.monotonic()
                if not await all_go_on(PATIENCE):
                    return [*violations, f"fault {k}: the peers did not go on within {PATIENCE:g} s of the last one"]
                usual = time.monotonic() - began  # as long as two rounds take here without a fault
                how = _cut(machines, random)
                seconds = 20.0 if k % 10 == 9 else random.uniform(0.1, 3.0)  # connections die after 15 s
                await asyncio.sleep(seconds)
                _healed(machines)
                if not await all_go_on(limit := HEALING + 2 * usual):
                    violations.append(f"fault {k}: {how} for {seconds:.1f} s, no round within {limit:.1f} s of healing")
        finally:
            over.set()
    for each in lives:
        each.result()
    outputs: dict[Any, str] = {}
    for peer in peers:
        for inputs, output in peer.outputs.items():
            if outputs.setdefault(inputs, output) != output:
                violations.append(f"peer {peer.id} has another output for the same inputs")
    if len(outputs) == sum(len(peer.outputs) for peer in peers):
        violations.append("no two peers had the same inputs: nothing was compared")
    return violations


# ---------------------------------------------------------------------------------------- checkpoints


def _saves(file: Path, first: int, told: Connection) -> None:
    for k in itertools.count(first):
        _save(file, k)
        told.send(k)


def _save(file: Path, k: int) -> None:
    memory.save_state(file, {"k": k, "x": torch.full((20_000,), float(k))})


async def checkpoints(count: int, seed: int) -> list[str]:
    """kill -9 while checkpoints are written, a full disk, and a torn file: a whole checkpoint always loads."""
    random, violations = Random(seed), list[str]()
    with hosts(1) as (host,), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # load() tells of each torn file
        host.run(["mount", "-o", "remount,size=400k", "/dev/shm"])  # room for the three files of 80 KB
        file = Path(f"/proc/{host.pid}/root/dev/shm/state")
        last = 0
        _save(file, last)
        for fault in range(count):
            lost = 0
            match how := random.choice(("killed", "full", "torn")):
                case "killed":
                    heard, told = multiprocessing.Pipe(duplex=False)
                    with told, killed(_saves, file, last + 1, told):
                        heard.poll(PATIENCE)
                        time.sleep(random.uniform(0, 0.05))
                    with heard, suppress(EOFError):
                        while True:
                            last = heard.recv()
                case "full":
                    try:
                        memory.save_state(file, {"k": -1, "x": torch.zeros(10**6)})
                        violations.append(f"fault {fault}: 4 MB were written to 400 KB")
                    except CheckpointError:
                        pass
                case "torn":
                    whole, lost = file.read_bytes(), 2
                    at = random.randrange(len(whole))
                    file.write_bytes(random.choice((whole[:at], whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])))
            try:
                found = memory.load_state(file)
            except CheckpointError as error:
                return [*violations, f"fault {fault}, {how}: {error}"]
            if not last - lost <= found["k"] <= last + 1 or not bool((found["x"] == found["k"]).all()):
                violations.append(f"fault {fault}, {how}: checkpoint {found['k']} was loaded, {last} was the last one")
            for last in (found["k"] + 1, found["k"] + 2):  # both files are whole again
                _save(file, last)
    return violations
