"""Inject faults into federations: server kills, network partitions, slow workers and damaged checkpoints.

Each campaign repeats its fault `count` times, and returns the violations. `python -m tests.campaigns` runs them all.
"""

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
from byzflow.federation.processes.node_process import NodeProcess
from byzflow.federation.processes.process_roles import DIGEST_TIMEOUT_S, Peer, Server, Worker
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.rounds.node_context import NodeEvent
from byzflow.ledger import hash_array
from byzflow.peers.network.messages import SERVER, NodeId
from tests.campaigns.fuzz import measure_resident_mb
from tests.campaigns.proxy import FaultInjectingProxy
from tests.federation.remote_runs import (
    compute_simulated_digest,
    create_trusted_keys,
    free_port,
    make_deployment_from_settings,
    make_gossip_settings,
    make_star_settings,
)
from tests.namespaces import Host, start_hosts

ENDLESS_RUN = {"rounds": 10**6, "patience": 600.0}
NO_EVALUATION = {"every": 10**6, "audit": False}  # no evaluation: rounds are quick
TIMEOUT_S = 300.0  # seconds for what must happen after a fault
RECOVERY_TIMEOUT_S = 5.0  # seconds after which all nodes of a healed network have made a round


@contextmanager
def run_process_then_kill(target: Callable[..., Any], *arguments: Any) -> Iterator[BaseProcess]:
    """A process that calls `target`, until the block ends by kill -9. It is forked, for a new one takes seconds."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    process = context.Process(target=_call_until_parent_exits, args=(target, *arguments), daemon=True)
    process.start()
    try:
        yield process
    finally:
        process.kill()
        process.join(TIMEOUT_S)


def _call_until_parent_exits(target: Callable[..., Any], *arguments: Any) -> None:
    """Call `target`, and end with the process that wants it, also if that is killed."""

    def exit_with_parent() -> None:
        multiprocessing.parent_process().join()  # type: ignore[union-attr]
        os._exit(1)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    target(*arguments)


def run_node(role: type[NodeProcess], settings: dict[str, Any], id: NodeId) -> None:
    """Be one node of a file."""
    asyncio.run(role(make_deployment_from_settings(settings), id).run())


async def wait_for_condition(condition: Callable[[], Any], seconds: float = TIMEOUT_S) -> bool:
    """Whether it becomes true in time."""
    end = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > end:
            return False
        await asyncio.sleep(0.01)
    return True


# ---------------------------------------------------------------------------------------- the coordinator


async def inject_server_kills(count: int, seed: int) -> list[str]:
    """kill -9 of a star's server in any moment: the run ends with the model of a run without a fault, bit by bit."""
    random = Random(seed)
    with tempfile.TemporaryDirectory() as folder:
        options = ENDLESS_RUN | {
            "quorum": 3,
            "checkpoint": folder,
            "checkpoint_every": random.choice((1, 3)),
            "resume": True,
        }
        settings = make_star_settings(free_port(), federation=options, metrics=NO_EVALUATION)
        deployment = make_deployment_from_settings(settings)
        workers = [Worker(deployment, id) for id in range(3)]
        running = [asyncio.create_task(worker.run()) for worker in workers]
        try:
            for k in range(count):
                with run_process_then_kill(run_node, Server, settings, SERVER):
                    goal = workers[0]._rounds + random.randint(1, 20)
                    if not await wait_for_condition(
                        lambda goal=goal: min(worker._rounds for worker in workers) >= goal
                    ):
                        return [f"kill {k}: the restarted server got no further than round {workers[0]._rounds}"]
                    await asyncio.sleep(random.uniform(0, 0.02))
            total = workers[0]._rounds + 20
            settings["federation"] |= {"rounds": total}
            with run_process_then_kill(run_node, Server, settings, SERVER):
                async with asyncio.timeout(TIMEOUT_S):
                    outcomes = await asyncio.gather(*running)
        finally:
            for task in running:
                task.cancel()
            await asyncio.gather(*running, return_exceptions=True)
    settings["federation"] |= {"checkpoint": None, "checkpoint_every": 1, "resume": False}
    expected = (total, await asyncio.to_thread(compute_simulated_digest, settings))
    return [f"a model after {end.rounds} rounds differs" for end in outcomes if (end.rounds, end.digest) != expected]


# ---------------------------------------------------------------------------------------- slow workers


async def inject_worker_slowdowns(count: int, seed: int) -> list[str]:
    """A stopped process, or one behind a slow link, makes no round longer than the deadline, and takes no memory."""
    random, deadline, violations = Random(seed), 0.3, list[str]()
    options, port = ENDLESS_RUN | {"quorum": 3, "deadline": deadline}, free_port()
    deployment = make_deployment_from_settings(make_star_settings(port, 4, federation=options, metrics=NO_EVALUATION))
    server = Server(deployment)
    running = [asyncio.create_task(node.run()) for node in (server, *(Worker(deployment, id) for id in range(3)))]
    try:
        async with FaultInjectingProxy(port) as proxy:
            with run_process_then_kill(
                run_node, Worker, make_star_settings(proxy.port, 4, federation=options, metrics=NO_EVALUATION), 3
            ) as slow:
                before = 0.0
                rounds = server.history.rounds
                for k in range(count):
                    rounds.clear()
                    if not await wait_for_condition(lambda: any(3 in report.weights for report in rounds)):
                        return [*violations, f"fault {k}: the slow worker does not come back"]
                    before = before or measure_resident_mb()
                    rounds.clear()
                    if stopped := random.random() < 0.5:
                        os.kill(slow.pid, signal.SIGSTOP)
                    else:
                        proxy.rate = random.choice((500.0, 5000.0))  # bytes a second; an update has 1320
                    await asyncio.sleep(random.uniform(2, 5))
                    os.kill(slow.pid, signal.SIGCONT)
                    proxy.rate, ended = None, len(rounds)
                    await wait_for_condition(lambda ended=ended: len(rounds) > ended)  # the one that was under way
                    longest = max((report.seconds for report in rounds), default=TIMEOUT_S)
                    if longest > deadline + DIGEST_TIMEOUT_S + 0.5:
                        fault_kind = "stopped" if stopped else "slow"
                        violations.append(f"fault {k}: a round took {longest:.1f} s beside a {fault_kind} worker")
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
    if (growth := measure_resident_mb() - before) > 64:
        violations.append(f"the server grew by {growth:.0f} MB")
    return violations


# ---------------------------------------------------------------------------------------- the network in pieces


class _RecordingPeer(Peer):
    """A peer that remembers the inputs and the output of each aggregation."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.outputs: dict[Any, str] = {}

    def _make_context(self, barrier: Any, aggregator: NodeAggregator) -> Any:
        aggregator.recorded = True
        return super()._make_context(barrier, aggregator)

    def _record_event(self, event: NodeEvent) -> None:
        super()._record_event(event)
        if event.outcome is not None and (record := event.outcome.record) is not None:
            own = self.id if event.outcome.votes else None  # missing nodes then vote for this node's model
            self.outputs[frozenset(map(hash_array, record["inputs"].values())), record["missing"], own] = hash_array(
                event.outcome.value
            )


def _break_network(machines: list[Host], random: Random) -> str:
    """Break the network in one of three ways, and return which."""
    minority = random.sample(machines, random.randint(1, len(machines) // 2))
    others = [machine for machine in machines if machine not in minority]
    match fault_kind := random.choice(("in two parts", "one way", "half open")):
        case "half open":
            minority[0].run(["ip", "link", "set", "eth0", "down"])
        case _:
            for machine in minority:
                machine.deafen(*others)
            for machine in others if fault_kind == "in two parts" else ():
                machine.deafen(*minority)
    return fault_kind


def _restore_network(machines: list[Host]) -> None:
    for machine in machines:
        machine.run(["ip", "link", "set", "eth0", "up"])
        machine.deafen()


async def inject_network_partitions(count: int, seed: int) -> list[str]:
    """Five to seven peers on hosts of their own, whose network breaks and heals again and again.

    All go on within 5 s of healing, and no two make different outputs of the same inputs.
    """
    random, violations = Random(seed), list[str]()
    for done in range(0, count, 10):
        with start_hosts(random.randint(5, 7)) as machines, tempfile.TemporaryDirectory() as folder:
            violations += await _run_partitioned_peers(
                machines, Path(folder), range(done, min(count, done + 10)), random
            )
    return violations


async def _run_partitioned_peers(machines: list[Host], folder: Path, faults: range, random: Random) -> list[str]:
    settings = make_gossip_settings(len(machines), federation=ENDLESS_RUN | {"deadline": 0.5}, metrics=NO_EVALUATION)
    settings["nodes"]["addresses"] = {id: {"host": host.address, "port": 7000} for id, host in enumerate(machines)}
    deployment, keys = (
        make_deployment_from_settings(settings),
        create_trusted_keys(folder, *(f"node-{id}" for id in range(len(machines)))),
    )
    peers = [_RecordingPeer(deployment, id, keys=keys[f"node-{id}"]) for id in range(len(machines))]
    stop_event, violations = threading.Event(), list[str]()

    async def run_peer_until_stopped(peer: Peer) -> None:
        running = asyncio.create_task(peer.run())
        while not stop_event.is_set() and not running.done():
            await asyncio.wait([running], timeout=0.1)
        if running.done():
            violations.append(f"peer {peer.id} ended: {running.exception()!r}")
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)

    def run_peer_on_host(machine: Host, peer: Peer) -> None:
        machine.enter_network()  # this thread alone
        asyncio.run(run_peer_until_stopped(peer))

    async def wait_for_progress(seconds: float) -> bool:
        before = [len(peer.history) for peer in peers]

        def have_all_advanced() -> bool:
            return all(len(peer.history) > start + 1 for peer, start in zip(peers, before, strict=True))

        return (
            await wait_for_condition(lambda: have_all_advanced() or any(future.done() for future in futures), seconds)
            and have_all_advanced()
        )

    with ThreadPoolExecutor(len(peers)) as threads:
        futures = [threads.submit(run_peer_on_host, *pair) for pair in zip(machines, peers, strict=True)]
        try:
            for k in faults:
                began = time.monotonic()
                if not await wait_for_progress(TIMEOUT_S):
                    return [*violations, f"fault {k}: the peers did not go on within {TIMEOUT_S:g} s of the last one"]
                usual_seconds = time.monotonic() - began  # as long as two rounds take here without a fault
                fault_kind = _break_network(machines, random)
                seconds = 20.0 if k % 10 == 9 else random.uniform(0.1, 3.0)  # connections die after 15 s
                await asyncio.sleep(seconds)
                _restore_network(machines)
                if not await wait_for_progress(limit := RECOVERY_TIMEOUT_S + 2 * usual_seconds):
                    violations.append(
                        f"fault {k}: {fault_kind} for {seconds:.1f} s, no round within {limit:.1f} s of healing"
                    )
        finally:
            stop_event.set()
    for future in futures:
        future.result()
    outputs: dict[Any, str] = {}
    for peer in peers:
        for inputs, output in peer.outputs.items():
            if outputs.setdefault(inputs, output) != output:
                violations.append(f"peer {peer.id} has another output for the same inputs")
    if len(outputs) == sum(len(peer.outputs) for peer in peers):
        violations.append("no two peers had the same inputs: nothing was compared")
    return violations


# ---------------------------------------------------------------------------------------- checkpoints


def _save_checkpoints_forever(file: Path, first: int, sender: Connection) -> None:
    for k in itertools.count(first):
        _save_checkpoint(file, k)
        sender.send(k)


def _save_checkpoint(file: Path, k: int) -> None:
    memory.save_state(file, {"k": k, "x": torch.full((20_000,), float(k))})


async def inject_checkpoint_faults(count: int, seed: int) -> list[str]:
    """kill -9 while checkpoints are written, a full disk, and a torn file: a whole checkpoint always loads."""
    random, violations = Random(seed), list[str]()
    with start_hosts(1) as (host,), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # load() tells of each torn file
        host.run(["mount", "-o", "remount,size=400k", "/dev/shm"])  # room for the three files of 80 KB
        file = Path(f"/proc/{host.pid}/root/dev/shm/state")
        last = 0
        _save_checkpoint(file, last)
        for fault in range(count):
            lost = 0
            match fault_kind := random.choice(("killed", "full", "torn")):
                case "killed":
                    receiver, sender = multiprocessing.Pipe(duplex=False)
                    with sender, run_process_then_kill(_save_checkpoints_forever, file, last + 1, sender):
                        receiver.poll(TIMEOUT_S)
                        time.sleep(random.uniform(0, 0.05))
                    with receiver, suppress(EOFError):
                        while True:
                            last = receiver.recv()
                case "full":
                    try:
                        memory.save_state(file, {"k": -1, "x": torch.zeros(10**6)})
                        violations.append(f"fault {fault}: 4 MB were written to 400 KB")
                    except CheckpointError:
                        pass
                case "torn":
                    content, lost = file.read_bytes(), 2
                    offset = random.randrange(len(content))
                    file.write_bytes(
                        random.choice(
                            (content[:offset], content[:offset] + bytes([content[offset] ^ 1]) + content[offset + 1 :])
                        )
                    )
            try:
                state = memory.load_state(file)
            except CheckpointError as error:
                return [*violations, f"fault {fault}, {fault_kind}: {error}"]
            if not last - lost <= state["k"] <= last + 1 or not bool((state["x"] == state["k"]).all()):
                violations.append(
                    f"fault {fault}, {fault_kind}: checkpoint {state['k']} was loaded, {last} was the last one"
                )
            for last in (state["k"] + 1, state["k"] + 2):  # both files are whole again
                _save_checkpoint(file, last)
    return violations
