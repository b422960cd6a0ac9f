"""2,000 calls among kills, timeouts, cancellations and a server's restart."""

import asyncio
import gc
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random

import pytest
import torch

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask, calls, tcp
from byzflow.actors.tcp import ActorServer
from byzflow.errors import WorkerDied
from tests.campaigns.faults import list_abandoned_shared_memory
from tests.forked import list_forks, start_templates
from tests.transport.hub_links import wait_until

CALLS = 2000
BATCH = 40
OUTAGE = range(20, 24)  # batches
ORDINARY = ["value"] * 6 + ["tensor", "error", "cancel"]


def work(kind, value, folder):
    if kind == "error":
        raise KeyError(value)
    if kind in ("kill", "timeout", "cancelled timeout"):
        program = subprocess.Popen(["sleep", "600"])
        Path(folder, str(program.pid)).touch()
        if kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        program.wait()
    if kind == "cancel":
        time.sleep(0.002)
    return value


async def run_call(pool, kind, number, seed, folder, may_be_down):
    """Return the outcome of a call, and check that it is true."""
    random = Random(seed)
    is_remote = kind != "kill" and random.random() < 0.3
    value = torch.full((random.choice([10, 5000, 100_000]),), number) if kind == "tensor" else number
    timeout = 0.3 if "timeout" in kind else None
    affinity = "remote" if is_remote else "local"
    task = SubTask(work, (kind, value, folder), affinity=affinity, require=True, timeout=timeout)
    call = asyncio.create_task(pool.run_subtask(task))
    if "cancel" in kind:
        await asyncio.wait([call], timeout=random.uniform(0, 0.05))
        call.cancel()
    await asyncio.wait([call])
    if call.cancelled():
        assert "cancel" in kind
        return "cancelled"
    error = call.exception()
    if isinstance(error, WorkerDied) and is_remote and may_be_down and "no answer within" not in str(error):
        return "outage"
    if kind == "kill" or "timeout" in kind:
        assert isinstance(error, WorkerDied)
        assert ("SIGKILL" if kind == "kill" else "no answer within 0.3 s") in str(error)
        return kind
    if kind == "error":
        assert type(error) is KeyError
        return kind
    assert torch.equal(torch.as_tensor(call.result()), torch.as_tensor(value))
    return "result"


async def soak(seed, folder):
    random = Random(seed)
    outcomes = Counter()
    options = {"allow": [work], "data_folders": []}
    async with AsyncExitStack() as servers:
        url = (await servers.enter_async_context(ActorServer("tcp://127.0.0.1:0", **options))).url
        configs = [ActorPoolConfig("process:", 2, ["local"]), ActorPoolConfig(url, 2, ["remote"])]
        async with ActorPool(configs) as pool:
            probes = [SubTask(work, ("value", name, ""), affinity=name, require=True) for name in pool.workers]
            for batch in range(CALLS // BATCH):
                kinds = [
                    random.choice(["kill", "timeout", "cancelled timeout"]),
                    *random.choices(ORDINARY, k=BATCH - 1),
                ]
                random.shuffle(kinds)
                running = asyncio.gather(
                    *(
                        run_call(pool, kind, batch * BATCH + k, random.random(), str(folder), batch in OUTAGE)
                        for k, kind in enumerate(kinds)
                    )
                )
                if batch == OUTAGE.start:
                    await asyncio.sleep(0.005)  # amid the calls
                    await servers.aclose()
                outcomes.update(await running)
                if batch == OUTAGE[-1]:
                    await servers.enter_async_context(ActorServer(url, **options))
                if batch not in OUTAGE[:-1]:  # an answer of each, or failures in a row would retire it
                    assert await pool.run_many(probes) == list(pool.workers)
            assert all(worker.backend is not None for worker in pool.workers.values())
    assert asyncio.all_tasks() == {asyncio.current_task()}
    return outcomes


def count_resources():
    gc.collect()
    return len(os.listdir("/proc/self/fd")), Path("/proc/self/maps").read_text().count("memfd:byzflow")


def is_running(pid):
    return Path(f"/proc/{pid}/exe").exists()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="it counts in /proc")
@pytest.mark.weekly
@pytest.mark.parametrize("seed", range(4))
def test_each_call_ends_truly_and_nothing_leaks(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(calls, "CANCEL_WAIT_S", 0.05)
    monkeypatch.setattr(tcp, "DIAL_ATTEMPTS", 1)
    start_templates()
    forks, names, resources = list_forks(), list_abandoned_shared_memory(), count_resources()
    outcomes = asyncio.run(soak(seed, tmp_path))
    print(outcomes)
    assert outcomes.total() == CALLS
    assert outcomes.keys() >= {"result", "error", "kill", "timeout", "cancelled", "outage"}
    programs = [path.name for path in tmp_path.iterdir()]
    assert programs
    asyncio.run(wait_until(lambda: list_forks() <= forks and not any(map(is_running, programs))))
    assert all(now <= before for now, before in zip(count_resources(), resources, strict=True))
    assert list_abandoned_shared_memory() <= names
