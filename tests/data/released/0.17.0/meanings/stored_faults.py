"""Fault logs of four ranks, one for each of these fault types. Rank 1 has the fault."""

from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import byzflow
from byzflow_lightning import RobustReducer

from .slow_ranks import FaultyDevice
from .tools import program, read_json, run_on_ranks


def corrupt_received_shard():
    exchange = dist.all_to_all_single

    def receive(received, *args, **kwargs):
        work = exchange(received, *args, **kwargs)
        if received.is_floating_point() and received.numel() > 200:  # smaller messages are no gradients
            if work is not None:
                work.wait()
            received.view(-1)[3] = 1e30
        return work

    return mock.patch.object(dist, "all_to_all_single", receive)


def train(rank, kind, factors, fault=nullcontext, **options):
    """Each factor multiplies the loss of rank 1 in one step. From its third step, that rank runs within `fault()`."""
    torch.manual_seed(rank)
    model = DistributedDataParallel(torch.nn.Linear(40, 9))
    file = Path(f"{kind.replace(' ', '_')}.jsonl")
    reducer = RobustReducer("auto", f=1, audit_file=file, **options)
    reducer.attach(model, overlap=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.001)
    for step, factor in enumerate(factors):
        model.zero_grad()
        with fault() if rank == 1 and step >= 2 else nullcontext():
            loss = (model(torch.randn(16, 40)) - 3).square().mean()
            (factor * loss if rank == 1 else loss).backward()
        optimizer.step()
    if rank == 0:
        assert f'"kind":"{kind}"' in file.read_text()


def store():
    def write_logs(rank):
        train(rank, "clipped", [1] * 4 + [1, 30, 1, 1] * 6, exchangeable=False)
        train(rank, "differs", [-1] * 70, exchangeable=False)
        train(rank, "shard", [1] * 5, corrupt_received_shard)
        train(rank, "replay", [1] * 5, lambda: FaultyDevice(1.01), replay_every=1)
        train(rank, "replay bits", [1] * 5, lambda: FaultyDevice(1.000001), replay_every=1)

    run_on_ranks(write_logs, 4)


@program
def each_fault_type_keeps_its_finding():
    verdicts = {file.stem: byzflow.make_verdict(file) for file in sorted(Path().glob("*.jsonl"))}
    return {kind: [(f.participant, f.kind) for f in verdict.findings] for kind, verdict in verdicts.items()}


@program
def audit_lists_each_fault():
    keys = ("rank", "host", "device", "kind", "first_step", "last_step", "count_at_least")
    figures = {}
    for file in sorted(Path().glob("*.jsonl")):
        figures[file.stem] = [{key: fault[key] for key in keys} for fault in read_json("audit", file.name)["faults"]]
    return figures
