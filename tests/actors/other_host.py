"""Use workers on another host: `python -m tests.actors.other_host SCENARIO URL KEYS` prints JSON.

It may use nothing of this host but its network and the keys: see tests/namespaces.py.
"""

import asyncio
import json
import sys
import time
from typing import Any

import torch

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig, Backend, hold, resolve
from byzflow.actors.remote import LinkBackend
from byzflow.errors import WorkerDied
from byzflow.graph import Message

DTYPES = (torch.float32, torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.uint8, torch.bool)
SPECS = ("median", "nnm(f=2) | trimmed_mean(f=2)", "krum(f=2)", "geometric_median", "alie(f=2)")


async def round_trip_tensors(worker: Backend) -> dict[str, Any]:
    """Tensors of every kind to the other host and back."""
    mismatches = []
    for dtype in DTYPES:
        for shape in ((), (0,), (3,), (4, 5), (1000, 1001)):
            sent = torch.randn(shape).mul(50).to(dtype)
            await worker.deliver(Message("tensor", sent, "here"))
            received = (await worker.receive("tensor", 20)).value
            if (received.dtype, received.shape) != (sent.dtype, sent.shape) or not torch.equal(received, sent):
                mismatches.append(f"{dtype} {shape}")
    rows = torch.randn(9, 1000)
    remote_median = await worker.call(byzflow.aggregate, ("median", rows))
    return {"wrong": mismatches, "aggregate": torch.equal(remote_median, byzflow.aggregate("median", rows))}


async def send_large_then_small(worker: Backend) -> dict[str, Any]:
    """80 MB, directly followed by two small messages."""
    start = time.perf_counter()
    sent = [torch.randn(20_000_000), torch.tensor(1), torch.tensor(2)]
    await asyncio.gather(*(worker.deliver(Message("tensor", tensor, "here")) for tensor in sent))
    seconds = time.perf_counter() - start
    received = [(await worker.receive("tensor", 60)).value for _ in sent]
    return {"seconds": seconds, "received": [torch.equal(a, b) for a, b in zip(received, sent, strict=True)]}


async def aggregate_remote_tiles(url: str, keys: str) -> dict[str, Any]:
    """Two thirds of the coordinates are held by the other host, the others by a process of this one."""
    x = torch.randn(9, 300_000)
    x[4, 250_000] = torch.nan  # there alone
    gaps, sent, received = {}, {}, {}
    remote = ActorPoolConfig(url, 1, name="there", options={"keys": keys})
    async with ActorPool([ActorPoolConfig("process:", 1, name="here"), remote]) as pool:
        held = await hold(pool, {"here-0": (x[:, :100_000],), "there-0": (x[:, 100_000:],)})
        backend = pool.workers["there-0"].backend
        assert isinstance(backend, LinkBackend)
        assert backend._rpc is not None
        link = backend._rpc.link
        for spec in SPECS:
            before = (link.bytes_out, link.bytes_in)
            result = await held.explain(spec)
            sent[spec], received[spec] = link.bytes_out - before[0], link.bytes_in - before[1]
            expected = byzflow.parse(spec).explain(x)
            assert result.rejected == expected.rejected == (4,)
            gaps[spec] = float((result.value - expected.value).abs().max())
    return {"gaps": gaps, "sent": sent, "received": received}


async def aggregate_after_host_loss(url: str, keys: str) -> dict[str, Any]:
    """The other host falls silent while both hold tiles; this one says when it may."""
    x = torch.randn(9, 1000)
    remote = ActorPoolConfig(url, 1, name="there", options={"keys": keys})
    async with ActorPool([ActorPoolConfig("thread:", 1, name="here"), remote], max_restarts=0) as pool:
        held = await hold(pool, {"here-0": (x[:, :500],), "there-0": (x[:, 500:],)})
        await held.aggregate("median")
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        start = time.perf_counter()
        try:
            await held.aggregate("krum(f=2)")
        except WorkerDied as death:
            return {"seconds": time.perf_counter() - start, "error": str(death)}
    return {"error": ""}


async def main(scenario: str, url: str, keys: str) -> dict[str, Any]:
    """Run the named scenario."""
    if scenario in ("tiles", "lost"):
        return await (aggregate_remote_tiles if scenario == "tiles" else aggregate_after_host_loss)(url, keys)
    worker = resolve(url, keys=keys)
    await worker.start("guest")
    try:
        return await (round_trip_tensors if scenario == "back_and_forth" else send_large_then_small)(worker)
    finally:
        await worker.close()


if __name__ == "__main__":
    print(json.dumps(asyncio.run(main(*sys.argv[1:]))))
