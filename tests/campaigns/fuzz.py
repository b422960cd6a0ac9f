"""Fuzz the frame parser, and an actor server that an honest client uses meanwhile.

python -m tests.campaigns.fuzz --frames 1000000
"""

import argparse
import asyncio
import resource
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import torch

from byzflow.actors.conformance import NAMED, echo
from byzflow.actors.tcp import ActorServer, TcpBackend
from byzflow.errors import ActorError, LinkClosed, WireError, WorkerDied
from byzflow.transport import socket_link
from byzflow.transport.keys import Keys
from byzflow.transport.socket_link import SocketLink
from byzflow.transport.wire import PREFIX
from tests.campaigns.frames import (
    MAGIC,
    SMALL_LIMITS,
    VALID_FRAMES,
    draw_hostile_bytes,
    must_be_refused,
    parse_frame,
    serialize_frame,
)
from tests.campaigns.proxy import FaultInjectingProxy

ALLOWLIST = tuple(NAMED.values())
MAX_GROWTH_MB = 50  # MB of memory that a campaign may cost
MAX_MEDIAN_REFUSAL_S = 200e-6  # seconds that a refusal may take in the middle: four times the aim, for a loaded machine
CONCURRENT_ATTACKERS = 16  # hostile connections
ProgressCallback = Callable[[int], object]


def measure_resident_mb() -> float:
    """MB of memory that this process holds now."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize() / 1e6


@dataclass
class FuzzOutcome:
    """What became of hostile bytes."""

    frames: int = 0
    refused: Counter[str] = field(default_factory=Counter)  # by kind
    read: Counter[str] = field(default_factory=Counter)
    faults: list[str] = field(default_factory=list)  # of byzflow: there must be none
    honest: int = 0  # right answers to the honest client
    median: float = 0.0  # seconds for a refusal, or for an honest answer
    worst: float = 0.0


def fuzz_parser(frames: int, random: Random, on_progress: ProgressCallback = lambda _: None) -> FuzzOutcome:
    """Each frame is a WireError or a value; nothing else is raised, and honest frames between them read as ever."""
    outcome = FuzzOutcome()
    honest = [(frame, serialize_frame(frame)) for frame in VALID_FRAMES]
    durations: list[float] = []
    for k in range(frames):
        item = draw_hostile_bytes(random)
        data = item.data.ljust(PREFIX.size, b"\0")
        began = time.perf_counter()
        try:
            parse_frame(data, SMALL_LIMITS)
            outcome.read[item.kind] += 1
        except WireError:
            durations.append(time.perf_counter() - began)
            outcome.refused[item.kind] += 1
        except Exception as error:
            outcome.faults.append(f"{item.kind}: {error!r} for {data[:80]!r}")
        if k % 1000 == 0:
            sent, text = honest[k // 1000 % len(honest)]
            if repr(parse_frame(text)) != repr(sent):
                outcome.faults.append(f"an honest frame read as {parse_frame(text)}")
            outcome.honest += 1
            del durations[:-100_000]
            on_progress(1000)
    outcome.frames, outcome.median, outcome.worst = frames, statistics.median(durations), max(durations)
    return outcome


@contextmanager
def shorten_silence_timeout(silence: float = 2.0) -> Iterator[None]:
    """Links that bear less silence than they do elsewhere, so that slow and idle peers end within a test's time."""
    originals = socket_link.HEARTBEAT_INTERVAL_S, socket_link.SILENCE_TIMEOUT_S
    socket_link.HEARTBEAT_INTERVAL_S, socket_link.SILENCE_TIMEOUT_S = silence / 4, silence
    try:
        yield
    finally:
        socket_link.HEARTBEAT_INTERVAL_S, socket_link.SILENCE_TIMEOUT_S = originals


async def fuzz_server(connections: int, random: Random, on_progress: ProgressCallback = lambda _: None) -> FuzzOutcome:
    """Each connection that must be refused is, once, and no other; the honest client gets every answer, and right."""
    outcome = FuzzOutcome(frames=connections)
    waiting = iter(range(connections))
    durations: list[float] = []
    with shorten_silence_timeout():
        async with ActorServer("tcp://127.0.0.1:0", allow=ALLOWLIST, connections=1000) as server:
            client = TcpBackend(server.host, server.port)
            await client.start("honest")
            await client.call(echo, (0,))  # its process is up

            async def send_honest_calls() -> None:
                while True:
                    x = torch.full((random.randint(0, 2000),), float(outcome.honest))
                    began = time.perf_counter()
                    if not torch.equal(await client.call(echo, (x,)), x):
                        outcome.faults.append("a wrong answer to the honest client")
                    durations.append(time.perf_counter() - began)
                    outcome.honest += 1
                    await asyncio.sleep(0.002)

            async def make_hostile_connections() -> None:
                for k in waiting:
                    try:
                        kind, bad = await _run_hostile_connection(server, random)
                    except ActorError as error:  # of a connection that had done nothing yet
                        outcome.faults.append(f"{error}"[:400])
                        continue
                    (outcome.refused if bad else outcome.read)[kind] += 1
                    if k % 100 == 0:
                        on_progress(100)

            honest = asyncio.create_task(send_honest_calls())
            try:
                async with asyncio.TaskGroup() as group:
                    for _ in range(CONCURRENT_ATTACKERS):
                        group.create_task(make_hostile_connections())
            finally:
                honest.cancel()
                ended = await asyncio.gather(honest, return_exceptions=True)
            outcome.faults += [f"the honest client: {error!r}" for error in ended if isinstance(error, Exception)]
            refusals = await _count_refusals(server)
            if server.serving != 1 or refusals != outcome.refused.total():
                outcome.faults.append(
                    f"{outcome.refused.total()} bad connections, {refusals} counted, {server.serving - 1} still served"
                )
            if "" in server.refused or "unknown" in server.refused:
                outcome.faults.append("a refusal without a peer")
            await client.close()
    outcome.median, outcome.worst = statistics.median(durations), max(durations)
    return outcome


async def _count_refusals(server: ActorServer) -> int:
    """Wait until only the honest client is served. A refusal is counted when its task ends, which is after its link."""
    while len(server._serving) > 1:
        await asyncio.wait(server._serving.values(), return_when=asyncio.FIRST_COMPLETED)
    return sum(sum(reasons.values()) for reasons in server.refused.values())


async def _run_hostile_connection(server: ActorServer, random: Random) -> tuple[str, bool]:
    """One hostile connection: what it did, and if it must be refused for that."""
    match random.randrange(200):
        case 0:
            return "idle, before a handshake", await _send_without_handshake(server, b"")
        case 1:
            return "slow, before a handshake", await _send_without_handshake(server, PREFIX.pack(MAGIC, 4000, 0))
        case 2:
            await _write_raw_bytes(await _open_link(server), b"", end=False)
            return "idle", True
        case 3:
            await _write_raw_bytes(await _open_link(server), PREFIX.pack(MAGIC, 4000, 0), end=False)
            return "slow", True
        case 4 | 5 | 6 | 7:
            return "spoofed sender", await _send_spoofed_requests(server, random)
        case choice if choice < 60:  # strangers
            while not must_be_refused((item := draw_hostile_bytes(random)).data, 0) or item.kind == "changed bytes":
                pass
            return item.kind, await _send_without_handshake(server, item.data, end=True)
    link = await _open_link(server)
    item = draw_hostile_bytes(random, link._sent)
    bad = must_be_refused(item.data, link._sent)
    await _write_raw_bytes(link, item.data)
    return item.kind, bad


async def _send_without_handshake(server: ActorServer, data: bytes, end: bool = False) -> bool:
    reader, writer = await asyncio.open_connection(server.host, server.port)
    with suppress(OSError):
        writer.write(data)
        if end:
            writer.write_eof()
        while await reader.read(1 << 16):
            pass
    writer.close()
    return True


async def _open_link(server: ActorServer) -> SocketLink:
    link: Any = await TcpBackend(server.host, server.port).connect("mallory")
    return link  # type: ignore[no-any-return]


async def _write_raw_bytes(link: SocketLink, data: bytes, end: bool = True) -> None:
    """Write bytes behind the link's back, and wait until the other side has ended it."""
    assert link._transport is not None
    assert link._watch is not None
    link._watch.cancel()  # no further sign of life
    link._transport.write(data)
    if end:
        with suppress(OSError):
            link._transport.write_eof()
    with suppress(LinkClosed):
        while True:
            await link.recv()
    await link.close()


async def _send_spoofed_requests(server: ActorServer, random: Random) -> bool:
    """In another's name: to the honest worker's objects, and to its mailbox. Answered by errors; not a broken link."""
    worker = TcpBackend(server.host, server.port)
    await worker.start("honest")
    for request in (
        worker.invoke(random.randint(0, 9), "add", (1.0,), {}),
        worker._send_request("route", "honest", "news", 1, "honest"),
        worker._send_request("route", "honest", "news", 1),
    ):
        try:
            await request
        except WorkerDied:
            raise
        except ActorError:
            continue
        raise AssertionError("a stranger's call in another's name was served")
    await worker.close()
    return False


IDENTITIES = ("no key", "another key", "a forged certificate", "an expired certificate", "a recording")


async def try_false_identities(count: int) -> FuzzOutcome:
    """Peers with a false identity get no connection, and the honest peer is served."""
    outcome = FuzzOutcome(frames=count)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        keys = {name: Keys.new(name, folder / name) for name in ("server", "client", "stranger")}
        keys["forger"] = Keys.new("client", folder / "forger")  # the trusted name, with a key of its own
        with patch("byzflow.transport.keys.VALIDITY_YEARS", -1 / (365 * 48)):  # half an hour ago
            keys["late"] = Keys.new("late", folder / "late")
        for peer in ("client", "late"):
            keys["server"].trust(peer, keys[peer].certificate)
        for peer in ("client", "stranger", "forger", "late"):
            keys[peer].trust("server", keys["server"].certificate)
        key_names = dict(zip(IDENTITIES, ("", "stranger", "forger", "late"), strict=False))
        async with (
            ActorServer("tcp://127.0.0.1:0", keys=keys["server"].folder, allow=ALLOWLIST) as server,
            FaultInjectingProxy(server.port) as proxy,
        ):
            client = TcpBackend(server.host, proxy.port, keys=keys["client"].folder)
            await client.start("honest")
            for k in range(count):
                kind = IDENTITIES[k % len(IDENTITIES)]
                if kind == "a recording":
                    await _send_without_handshake(server, bytes(proxy.sent), end=True)
                    outcome.refused[kind] += 1
                else:
                    options = {"keys": keys[key_names[kind]].folder} if key_names[kind] else {}
                    worker = TcpBackend(server.host, server.port, timeout=2.0, **options)
                    try:
                        await worker.start("honest")
                        outcome.faults.append(f"{kind}: let in")
                    except ActorError:
                        outcome.refused[kind] += 1
                if await client.call(echo, (k,)) == k:
                    outcome.honest += 1
            refusals = await _count_refusals(server)
            if server.serving != 1 or refusals != count:
                outcome.faults.append(f"{count} without a right key, {refusals} counted, {server.serving - 1} served")
            await client.close()
    return outcome


def format_outcome(name: str, outcome: FuzzOutcome, seconds: float, growth: float) -> str:
    """What is printed of one part."""
    lines = [
        f"{name}: {outcome.frames} in {seconds:.1f} s, {outcome.refused.total()} refused, {outcome.read.total()} read, "
        f"{outcome.honest} honest right, median {outcome.median * 1e6:.0f} us, worst {outcome.worst * 1e3:.1f} ms, "
        f"memory grew by {growth:.1f} MB"
    ]
    for kind in sorted(outcome.refused.keys() | outcome.read.keys()):
        lines.append(f"    {kind:<24} {outcome.refused[kind]:>8} refused {outcome.read[kind]:>8} read")
    return "\n".join([*lines, *(f"    FAULT {fault}" for fault in outcome.faults[:20])])


def main(arguments: list[str] | None = None) -> int:
    """Exit code 1 if byzflow has failed anywhere."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.campaigns.fuzz", description="Hostile bytes, by the million."
    )
    parser.add_argument("--frames", type=int, default=1_000_000, help="in all; one in a thousand is a connection")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args(arguments)
    connections = options.frames // 1000
    random = Random(options.seed)
    from rich.progress import MofNCompleteColumn, Progress, TimeElapsedColumn

    failed = False
    with Progress(*Progress.get_default_columns(), MofNCompleteColumn(), TimeElapsedColumn()) as progress:

        def run_and_print_stage(name: str, total: int, run: Callable[[ProgressCallback], FuzzOutcome]) -> None:
            nonlocal failed
            task = progress.add_task(name, total=total)
            before, began = measure_resident_mb(), time.perf_counter()
            outcome = run(lambda count: progress.advance(task, count))
            growth = measure_resident_mb() - before
            progress.update(task, completed=total)
            progress.console.print(format_outcome(name, outcome, time.perf_counter() - began, growth), highlight=False)
            failed |= bool(outcome.faults) or growth > MAX_GROWTH_MB

        fuzz_parser(2000, random)  # so that what is loaded once is not counted as growth
        asyncio.run(fuzz_server(200, random))
        run_and_print_stage(
            "at the parser",
            options.frames - connections,
            lambda on_progress: fuzz_parser(options.frames - connections, random, on_progress),
        )
        run_and_print_stage(
            "at a server", connections, lambda on_progress: asyncio.run(fuzz_server(connections, random, on_progress))
        )
        run_and_print_stage("without a right key", 200, lambda _: asyncio.run(try_false_identities(200)))
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
