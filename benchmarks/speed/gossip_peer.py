"""The time, traffic and memory of `GossipPeer.mix` for ResNet-18 on five peers, beside gloo's `all_gather`.

    python -m benchmarks.speed.gossip_peer

Each peer is a process with one thread, on loopback and without TLS. Both calls alternate. It needs Linux.
"""

from __future__ import annotations

import json
import os
import re
import socket
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import torch
import torch.distributed as dist

from byzflow import GossipPeer
from byzflow.learning import make_model

PEERS = 5
REPEATS = 5


def read_memory(field: str) -> int:
    """Return bytes without the pages of libraries, which a forked process maps as it uses them."""
    kilobytes = dict(re.findall(r"(\w+):\s+(\d+) kB", Path("/proc/self/status").read_text()))
    return 1024 * (int(kilobytes[field]) - int(kilobytes["RssFile"]))


def measure_call(call: Callable[[], object]) -> tuple[float, float]:
    """Return the seconds until all peers have finished, and this one's CPU seconds."""
    dist.barrier()
    wall = time.perf_counter()
    cpu = time.process_time()
    call()
    dist.barrier()
    return time.perf_counter() - wall, time.process_time() - cpu


def run_peer(index: int, peers: list[str], folder: Path) -> None:
    dist.init_process_group("gloo", init_method=(folder / "store").as_uri(), rank=index, world_size=PEERS)
    model = make_model("resnet18", (3, 32, 32), 10, seed=index)
    vector = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    gathered = [vector.clone() for _ in peers]
    steps = [0.001 * (1 + torch.randn_like(parameter)) for parameter in model.parameters()]
    baseline = read_memory("VmRSS")
    times = []
    peak = 0
    audit = folder / f"{index}.jsonl"
    with GossipPeer(model, peers, index, audit_file=audit) as peer:
        for _ in range(REPEATS):
            for parameter, step in zip(model.parameters(), steps, strict=True):
                parameter.data += step
            Path("/proc/self/clear_refs").write_text("5")  # resets this process's peak, which gloo has raised
            mixing = measure_call(peer.mix)
            peak = max(peak, read_memory("VmHWM") - baseline)
            times.append([*mixing, *measure_call(lambda: dist.all_gather(gathered, vector))])
    sent = json.loads(audit.read_text().splitlines()[-1])["sent_bytes"]
    figures = torch.cat([torch.tensor(times).median(0).values, torch.tensor([sent / 1e6, peak / vector.nbytes])])
    dist.all_reduce(figures)
    if index == 0:
        wall, cpu, gloo_wall, gloo_cpu, megabytes, copies = (figures / PEERS).tolist()
        print(f"model: {vector.nbytes / 1e6:.1f} MB; means over the peers:")
        print(f"mix: {wall:.2f} s, {cpu:.2f} CPU s, {megabytes:.0f} MB sent, {copies:.1f} further copies at the peak")
        print(f"all_gather: {gloo_wall:.2f} s, {gloo_cpu:.2f} CPU s")
    dist.destroy_process_group()


def main() -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    with ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(PEERS)]
        peers = [f"127.0.0.1:{probe.getsockname()[1]}" for probe in probes]
    with tempfile.TemporaryDirectory() as folder:
        arguments = peers, Path(folder)
        torch.multiprocessing.start_processes(run_peer, arguments, PEERS, start_method="fork")


if __name__ == "__main__":
    main()
