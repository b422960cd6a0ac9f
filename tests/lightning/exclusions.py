"""Run by four or six ranks: with "auto", the last rank turns faulty, is excluded, recovers and returns."""

import io
import json
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import byzflow
from byzflow.aggregation import sender_history
from byzflow.common.torch_internals import allow_sync_batch_norm_on_cpu
from byzflow_lightning import RobustReducer
from tests.lightning.ranks import silence
from tests.lightning.run import rank, world
from tests.lightning.twins.harness import differences, of_all_ranks
from tests.lightning.uses import said

FAULTY_STEPS, SAVED_STEP, STEPS = range(2, 20), 18, 28
WAYS = ("overlap", "gather", "accumulation", "loss scale", "two optimizers", "no audit", "FSDP", "SyncBatchNorm")


def wrap_model(model, way, group):
    if way in ("FSDP", "hybrid"):
        mesh = init_device_mesh("cpu", (2, 3), mesh_dim_names=("replica", "shard")) if way == "hybrid" else None
        fully_shard(model[0], mesh=mesh)
        return fully_shard(model, mesh=mesh)
    with allow_sync_batch_norm_on_cpu():
        return DistributedDataParallel(model, process_group=group)


def train(way, steps=range(STEPS), state=None, group=None, aggregator="auto", **options):
    """The learning rate is 0, so a run can resume without the model."""
    torch.manual_seed(0)
    norm = nn.SyncBatchNorm(8) if way == "SyncBatchNorm" else nn.Identity()
    module = nn.Sequential(nn.Linear(8, 8), norm, nn.Linear(8, 8))
    model = wrap_model(module, way, group)
    reducer = RobustReducer(
        aggregator, 1, trust="gather" if way == "gather" else "shard", audit=way != "no audit", **options
    )
    reducer.attach(model, overlap=way != "two optimizers")
    if state is not None:
        reducer.load_state_dict(state)
    parts = module[::2] if way == "two optimizers" else [module]
    optimizers = [torch.optim.SGD(part.parameters(), 0.0) for part in parts]
    scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=3, enabled=way == "loss scale")
    weights, saved = [], None
    for step in steps:
        if step == SAVED_STEP:
            torch.save(reducer.state_dict(), file := io.BytesIO())
            saved = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        x = torch.randn(12, 8, generator=torch.Generator().manual_seed(10 * step + rank()))
        factor = -4 if rank() == world() - 1 and step in FAULTY_STEPS else 1
        model.zero_grad()
        for context in [model.no_sync(), nullcontext()] if way == "accumulation" else [nullcontext()]:
            with context:
                scaler.scale(factor * (model(x) - x - 3).square().mean()).backward()
        for optimizer in optimizers:
            if way == "two optimizers":
                reducer.reduce(optimizer)
            scaler.step(optimizer)
        scaler.update()
        weights.append(reducer.audit.weights)
    return reducer, weights, saved


def observe(way):
    with said() as lines:
        reducer, weights, saved = train(way)
    states = of_all_ranks(saved)
    resumed, resumed_weights, _ = train(way, range(SAVED_STEP, STEPS), states[0])
    return {
        "weights": weights,
        "log": [line for line in lines if line.startswith("step")],
        "verdict": None if rank() else byzflow.make_verdict(reducer).lines(),
        "states differ": [line for state in states for line in differences(saved, state, tolerance=0)],
        "resumed weights": resumed_weights,
        "resumed state differs": differences(reducer.state_dict(), resumed.state_dict(), tolerance=1e-6),
        "overlaps": any(replica.overlap is not None for replica in reducer._replicas),
    }


def resume_in_other_ways():
    state = train("overlap", range(SAVED_STEP + 1))[2]
    old_state = {"format": 2, "aggregator": "arc(f=1) | caf(f=1)", "memories": [], "auto_rule": "arc | caf"}
    group = dist.new_group(range(3))
    without_rank = train("overlap", range(2), state, exclude_ranks=[3])[0]
    return {
        "suspects without it": None if rank() else byzflow.make_verdict(without_rank).suspects,
        "three ranks": rank() < 3 and train("overlap", range(1), state, group)[1][0],
        "median": train("gather", range(1), state, aggregator="median")[0].audit.aggregator,
        "older rule": [train(way, range(1), old_state)[0].audit.aggregator for way in ("overlap", "FSDP")],
    }


def main(arguments):
    silence()
    with mock.patch.object(sender_history, "MIN_EXCLUSION_STEPS", 3):
        reports = {way: observe(way) for way in (WAYS if world() == 4 else ["hybrid"])}
        if world() == 4:
            reports |= resume_in_other_ways()
    if rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports))
