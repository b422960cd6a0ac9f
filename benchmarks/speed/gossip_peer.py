"""The time, traffic and memory of `GossipPeer.mix` for ResNet-18, beside gloo's `all_gather`.

    python -m benchmarks.speed.gossip_peer [--peers 5] [--compression int4] [--model resnet18]

Each peer is a process with one thread, on loopback and without TLS. Both calls alternate. It needs Linux.
"""

import argparse
import json
import os
import re
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import fmean

import torch
import torch.distributed as dist

from byzflow import GossipPeer
from byzflow.learning import make_model

REPEATS = 3
SAMPLE_INTERVAL_S = 0.01


def read_private_memory() -> int:
    """Return the resident bytes without those of mapped files, which the system can drop."""
    kilobytes = dict(re.findall(r"(\w+):\s+(\d+) kB", Path("/proc/self/status").read_text()))
    return 1024 * (int(kilobytes["VmRSS"]) - int(kilobytes["RssFile"]))


@contextmanager
def sample_memory(samples: list[int]) -> Iterator[None]:
    """The system's own peak includes mapped files."""
    has_ended = threading.Event()

    def sample() -> None:
        while not has_ended.wait(SAMPLE_INTERVAL_S):
            samples.append(read_private_memory())

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def measure_call(call: Callable[[], object]) -> tuple[float, float]:
    """Return the seconds until all peers have finished, and this one's CPU seconds."""
    dist.barrier()
    wall = time.perf_counter()
    cpu = time.process_time()
    call()
    dist.barrier()
    return time.perf_counter() - wall, time.process_time() - cpu


def run_peer(index: int, peers: list[str], folder: Path, options: argparse.Namespace) -> None:
    dist.init_process_group("gloo", init_method=(folder / "store").as_uri(), rank=index, world_size=len(peers))
    model = make_model(options.model, (3, 32, 32), 10, seed=0)
    vector = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    gathered = [vector.clone() for _ in peers]
    steps = [0.001 * (1 + torch.randn_like(parameter)) for parameter in model.parameters()]
    baseline = read_private_memory()
    times = []
    samples = [baseline]
    audit = folder / f"{index}.jsonl"
    with GossipPeer(model, peers, index, audit_file=audit, compression=options.compression) as peer:
        for _ in range(REPEATS):
            for parameter, step in zip(model.parameters(), steps, strict=True):
                parameter.data += step
            times.append([*measure_call(peer.mix), *measure_call(lambda: dist.all_gather(gathered, vector))])
        for parameter, step in zip(model.parameters(), steps, strict=True):
            parameter.data += step
        with sample_memory(samples):  # in a mix of its own, because it takes CPU time
            peer.mix()
    lines = [json.loads(line) for line in audit.read_text().splitlines()]
    sent = fmean(line["sent_bytes"] for line in lines[1:])
    peak = max(samples) - baseline
    figures = torch.cat([torch.tensor(times).median(0).values, torch.tensor([sent / 1e6, peak / vector.nbytes])])
    dist.all_reduce(figures)
    if index == 0:
        wall, cpu, gloo_wall, gloo_cpu, megabytes, copies = (figures / len(peers)).tolist()
        print(f"model: {vector.nbytes / 1e6:.2f} MB; means over the peers:")
        print(f"mix: {wall:.2f} s, {cpu:.2f} CPU s, {megabytes:.1f} MB sent, {copies:.1f} private copies at the peak")
        print(f"all_gather: {gloo_wall:.2f} s, {gloo_cpu:.2f} CPU s")
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--peers", type=int, default=5)
    parser.add_argument("--compression", choices=["int8", "int4"])
    parser.add_argument("--model", default="resnet18")
    options = parser.parse_args()
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    with ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(options.peers)]
        peers = [f"127.0.0.1:{probe.getsockname()[1]}" for probe in probes]
    with tempfile.TemporaryDirectory() as folder:
        arguments = peers, Path(folder), options
        torch.multiprocessing.start_processes(run_peer, arguments, options.peers, start_method="fork")


if __name__ == "__main__":
    main()
