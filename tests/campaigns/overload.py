"""Overload an actor server with idle connections, floods and endless calls, while an honest peer works.

python -m tests.campaigns.overload --seconds 30
"""

import argparse
import asyncio
import os
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch

import byzflow
from byzflow.actors import resolve
from byzflow.errors import ActorError
from byzflow.transport.hub import Hub
from byzflow.transport.keys import Keys
from byzflow.transport.link import Frame

PEERS = ("honest", "flooding", "silent", "endless")
ENDLESS_SPEC = "mva(f=10, limit=1000000000)"  # of 30 rows: 30 million subsets
MAX_GROWTH_MB = 100.0  # MB that the server's own process may grow by
MAX_SHUTDOWN_S = 5.0  # seconds in which SIGTERM ends it


@dataclass
class OverloadReport:
    """What became of the honest peer and the server."""

    before: float = 0.0  # rounds a second of the honest peer, alone
    during: float = 0.0
    cpu: float = 0.0  # seconds of the processor that the server itself takes in one second
    growth: float = 0.0  # MB
    ending: float = 0.0  # seconds from SIGTERM to the end
    faults: list[str] = field(default_factory=list)


@asynccontextmanager
async def _run_server_process(keys: Path) -> AsyncIterator[tuple[str, asyncio.subprocess.Process]]:
    program = "from byzflow.cli import main; main()"
    arguments = ("actor-server", "--listen", "tcp://127.0.0.1:0", "--keys", str(keys))
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "OMP_NUM_THREADS": "1"}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", program, *arguments),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.DEVNULL,
        env=environment,
    )
    assert process.stdout is not None
    try:
        yield (await process.stdout.readline()).split()[2].decode().rstrip(","), process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def _measure_round_rate(worker: Any, seconds: float, faults: list[str]) -> float:
    """How many rounds a second an honest peer gets, each checked."""
    rows = torch.randn(10, 1000)
    expected = byzflow.aggregate("median", rows)
    count, began = 0, time.perf_counter()
    while time.perf_counter() - began < seconds or not count:
        if not torch.equal(await worker.call(byzflow.aggregate, ("median", rows)), expected):
            faults.append("a wrong answer to the honest peer")
        count += 1
    return count / (time.perf_counter() - began)


async def _hold_idle_connection(host: str, port: int) -> None:
    """Hold a connection, and make another when it is closed."""
    while True:
        with suppress(OSError):
            reader, writer = await asyncio.open_connection(host, port)
            try:
                with suppress(OSError):
                    await reader.read()
            finally:
                writer.close()
        await asyncio.sleep(1.0)


async def _flood_with_calls(worker: Any) -> None:
    """Ask for ever, and read nothing."""
    worker._rpc.link._transport.pause_reading()
    array = torch.zeros(100_000)
    for number in range(10**9):
        await worker._rpc.link.send(Frame("call", 10_000 + number, ["byzflow.api:aggregate", ["mean", [array]], {}]))


async def run_all_attackers(url: str, keys: Path, strangers: int) -> None:
    """All that is hostile, until this process is killed: it shares nothing with the honest peer but the machine."""
    host, port = url.removeprefix("tcp://").split(":")
    workers: dict[str, Any] = {}
    for name in ("flooding", "endless"):
        workers[name] = resolve(url, keys=keys / name)
        await workers[name].start(name)
        await workers[name].call(byzflow.aggregate, ("mean", torch.ones(2, 2)))  # its process is up
    async with Hub(keys=keys / "silent", purpose="actors") as silent:
        await silent.dial(url, "silent")
        print("attacking", flush=True)
        await asyncio.gather(
            *(_hold_idle_connection(host, int(port)) for _ in range(strangers)),
            _flood_with_calls(workers["flooding"]),
            workers["endless"].call(byzflow.aggregate, (ENDLESS_SPEC, torch.randn(30, 3))),
            return_exceptions=True,
        )


def _measure_resident_mb(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6


def _measure_cpu_seconds(pid: int) -> float:
    """Seconds of the processor that a process has taken."""
    user, system = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


async def measure_server_under_attack(seconds: float, strangers: int) -> OverloadReport:
    """`strangers` connections without a key, and a flooding, a silent and an endless peer, for so many seconds."""
    report = OverloadReport()
    with tempfile.TemporaryDirectory() as folder:
        keys = {name: Keys.new(name, Path(folder) / name) for name in ("server", *PEERS)}
        for name in PEERS:
            keys["server"].trust(name, keys[name].certificate)
            keys[name].trust("server", keys["server"].certificate)
        async with _run_server_process(keys["server"].folder) as (url, process):
            honest: Any = resolve(url, keys=keys["honest"].folder)
            await honest.start("honest")
            await _measure_round_rate(honest, 0, report.faults)  # its process is up
            report.before = await _measure_round_rate(honest, seconds / 3, report.faults)
            resident_before = _measure_resident_mb(process.pid)
            arguments = ("-m", "tests.campaigns.overload", "--strangers", str(strangers), "--attack", url, folder)
            attacker = await asyncio.create_subprocess_exec(
                sys.executable, *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.DEVNULL
            )
            try:
                assert attacker.stdout is not None
                assert await attacker.stdout.readline() == b"attacking\n"
                await asyncio.sleep(1.0)
                cpu = _measure_cpu_seconds(process.pid)
                report.during = await _measure_round_rate(honest, seconds, report.faults)
                report.cpu = (_measure_cpu_seconds(process.pid) - cpu) / seconds
                report.growth = _measure_resident_mb(process.pid) - resident_before
                process.send_signal(signal.SIGTERM)
                began = time.perf_counter()
                await process.wait()
                report.ending = time.perf_counter() - began
            finally:
                with suppress(ProcessLookupError):  # it ends with the server
                    attacker.kill()
                await attacker.communicate()
            with suppress(ActorError):
                await honest.close()
    if process.returncode:
        report.faults.append(f"the server ended with code {process.returncode}")
    if report.growth > MAX_GROWTH_MB:
        report.faults.append(f"the server grew by {report.growth:.0f} MB")
    return report


def main(arguments: list[str] | None = None) -> int:
    """Exit code 1 if anything failed; times count here, so nothing else may run on the machine."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaigns.overload", description="Everything at once.")
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--strangers", type=int, default=1000)
    parser.add_argument("--attack", nargs=2, metavar=("URL", "KEYS"), help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.attack is not None:
        asyncio.run(run_all_attackers(options.attack[0], Path(options.attack[1]), options.strangers))
        return 0
    report = asyncio.run(measure_server_under_attack(options.seconds, options.strangers))
    if report.during < report.before / 2:
        report.faults.append("the honest peer lost more than half of its rounds")
    if report.ending > MAX_SHUTDOWN_S:
        report.faults.append(f"SIGTERM took {report.ending:.1f} s")
    print(
        f"{report.before:.0f} rounds a second before, {report.during:.0f} during; the server took {report.cpu:.2f} "
        f"of a core, grew by {report.growth:.0f} MB, and ended in {report.ending:.2f} s"
    )
    for fault in report.faults:
        print(f"    FAULT {fault}")
    return int(bool(report.faults))


if __name__ == "__main__":
    sys.exit(main())
