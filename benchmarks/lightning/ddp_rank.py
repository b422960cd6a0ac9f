"""One rank of `ddp`: `torchrun -m benchmarks.lightning.ddp_rank FILE D ROUNDS DTYPES [NAME ...]`."""

import ctypes
import gc
import json
import os
import random
import socket
import statistics
import struct
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from byzflow_lightning import RankWatch, RobustReducer
from byzflow_lightning.reducer.host import local_links

BYTES_SENT = 200  # offset of tcpi_bytes_sent in the kernel's struct tcp_info
LAYERS = 10
PLAIN = "DDP all_reduce"
CONTESTANTS: dict[str, dict[str, Any] | None] = {
    PLAIN: None,
    "mean": {"aggregator": "mean", "f": 0},
    "median": {"aggregator": "median"},
    "auto": {"aggregator": "auto"},
    "arc | caf": {},
    "accidents": {"aggregator": "accidents"},
    "nnm | trimmed_mean": {"aggregator": "nnm | trimmed_mean"},
    "arc | caf, after backward": {"overlap": False},
    "layerwise(rule=arc | caf)": {"aggregator": "layerwise(rule=arc | caf)"},
    "arc | caf, trust='gather'": {"trust": "gather"},
    "DDP with RankWatch in each step": {"watch": 1},
    "DDP with RankWatch": {"watch": 10},
    "FSDP reduce_scatter": {"sharded": True, "aggregator": None},
    "FSDP, auto": {"sharded": True, "aggregator": "auto"},
    "FSDP, arc | caf": {"sharded": True},
}


def contestants(ranks: int) -> dict[str, dict[str, Any] | None]:
    """Return those that so many ranks can run: `RankWatch` needs three."""
    return {name: how for name, how in CONTESTANTS.items() if ranks > 2 or "watch" not in (how or {})}


class Layers(nn.Module):
    """d parameters, and a loss whose gradient is noise of this rank's own."""

    def __init__(self, d: int, dtype: torch.dtype) -> None:
        super().__init__()
        sizes = [d // LAYERS + (k < d % LAYERS) for k in range(LAYERS)]
        self.layers = nn.ParameterList([torch.zeros(size, dtype=dtype) for size in sizes])
        self.noise = [torch.randn(size, dtype=dtype) for size in sizes]

    def forward(self) -> Tensor:
        pairs = zip(self.layers, self.noise, strict=True)
        # torch's inner product of bfloat16 takes longer than a whole reduction
        return torch.stack([(p * x).sum() if p.dtype == torch.bfloat16 else p @ x for p, x in pairs]).sum()


def build(d: int, how: dict[str, Any] | None, dtype: torch.dtype) -> Callable[[], None]:
    """A function that makes one step up to the optimizer's."""
    options = dict(how or {})
    every, sharded = options.pop("watch", 0), options.pop("sharded", False)
    robust = how is not None and not every and options.get("aggregator", "") is not None
    model: Any = fully_shard(Layers(d, dtype)) if sharded else None
    if model is None:
        model = DistributedDataParallel(Layers(d, dtype), gradient_as_bucket_view=robust)  # as RobustDDP does
    if every:
        RankWatch(every).attach(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    reducer = None
    if robust:
        options = {"f": (dist.get_world_size() - 1) // 2, **options}
        overlap = options.pop("overlap", True)
        if options.get("aggregator", "auto") == "auto":  # as with shuffled data, whose bias test takes time
            options["exchangeable"] = True
        reducer = RobustReducer(**options)
        reducer.weigh = False
        reducer.attach(model, overlap=overlap)

    def step() -> None:
        model().backward()
        if reducer is not None:
            reducer.reduce(optimizer)

    return step


def timed(step: Callable[[], None]) -> tuple[float, float]:
    """Seconds until the slowest rank is through, and seconds of a processor that all ranks took."""
    dist.barrier()
    start, cpu = time.perf_counter(), time.process_time()
    step()
    spent = torch.tensor(time.process_time() - cpu)
    dist.barrier()
    seconds = time.perf_counter() - start
    dist.all_reduce(spent)
    return seconds, float(spent)


def sent() -> int:
    """Bytes that this process has sent over all its TCP connections."""
    total = 0
    for entry in Path("/proc/self/fd").iterdir():
        try:
            if os.readlink(entry).startswith("socket:"):
                with socket.socket(fileno=os.dup(int(entry.name))) as each:
                    if each.type == socket.SOCK_STREAM and each.family in (socket.AF_INET, socket.AF_INET6):
                        info = each.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
                        total += struct.unpack_from("Q", info, BYTES_SENT)[0]
        except OSError:  # closed meanwhile, or no TCP
            continue
    return total


def resident(peak: bool) -> int:
    """Bytes of this process in memory, now or at the most since the last reset."""
    name = "VmHWM:" if peak else "VmRSS:"
    with open("/proc/self/status") as lines:
        return next(int(line.split()[1]) << 10 for line in lines if line.startswith(name))


def cost(d: int, how: dict[str, Any] | None, dtype: torch.dtype) -> tuple[int, int]:
    """(bytes sent in one step, bytes that the model and two steps of it take at the peak), on this rank."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    before = resident(peak=False)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    step = build(d, how, dtype)
    step()
    step()
    peak = resident(peak=True) - before
    dist.barrier()
    first = sent()
    step()
    return sent() - first, peak


def main() -> None:
    """Costs first, one contestant at a time; then rounds in which all take turns."""
    file, d, rounds = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    torch.set_num_threads(1)
    local_links.MAX_RANKS = 0  # as between machines, so that TCP counts all bytes
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    here, only = contestants(dist.get_world_size()), sys.argv[5:]
    if unknown := sorted(set(only) - here.keys()):
        raise SystemExit(f"unknown contestants {unknown}: choose from {list(here)}")
    here = {name: how for name, how in here.items() if not only or name in (PLAIN, *only)}
    cases = {
        (dtype, name): (d, how, getattr(torch, dtype)) for dtype in sys.argv[4].split(",") for name, how in here.items()
    }
    cost(min(d, 1000), None, torch.float32)  # what is started once
    costs = {case: cost(*arguments) for case, arguments in cases.items()}
    steps = {case: build(*arguments) for case, arguments in cases.items()}
    times: dict[tuple[str, str], list[tuple[float, float]]] = {case: [] for case in steps}
    order = random.Random(0)  # the same on every rank
    for round in range(rounds + 2):
        for case in order.sample(list(steps), len(steps)):
            spent = timed(steps[case])
            if round >= 2:  # DDP rebuilds its buckets after the first step
                times[case].append(spent)
    found: dict[str, dict[str, Any]] = {}
    for case in cases:
        dtype, name = case
        pairs = list(zip(times[case], times[dtype, PLAIN], strict=True))
        ratios = [mine[0] / plain[0] for mine, plain in pairs]
        found.setdefault(dtype, {})[name] = {
            "seconds": statistics.median(seconds for seconds, _ in times[case]),
            "time_ratio": statistics.median(ratios),
            "time_ratios": ratios,
            "cpu_ratio": statistics.median(mine[1] / plain[1] for mine, plain in pairs),
            "bytes": costs[case][0],
            "bytes_ratio": costs[case][0] / costs[dtype, PLAIN][0],
            "memory": costs[case][1],
            "memory_ratio": costs[case][1] / costs[dtype, PLAIN][1],
        }
    if dist.get_rank() == 0:
        file.write_text(json.dumps(found))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
    os._exit(0)  # a thread of gloo can abort the process while the interpreter ends
