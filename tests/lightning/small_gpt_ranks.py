"""Trains the GPT of `benchmarks.lightning.bad_gpu` on real ranks, and compares it with the simulation of these ranks."""

from __future__ import annotations

import json
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

from benchmarks.lightning import bad_gpu, small_gpt
from byzflow_lightning import RobustReducer
from tests.lightning.ranks import silence

STEPS = 8
CASES = {
    "unequal numbers of tokens": "overlap",
    "NaN": "overlap",
    "reversed gradient": "after backward",
    "garbage": "FSDP",
}


def train(scenario, mechanism):
    rank, model = dist.get_rank(), small_gpt.SmallGPT()
    is_sharded = mechanism == "FSDP"
    wrapped = fully_shard(model) if is_sharded else DistributedDataParallel(model)
    reducer = RobustReducer("accidents", f=1)
    reducer.attach(wrapped, overlap=mechanism == "overlap")
    optimizer, schedule = small_gpt.make_optimizer(model, STEPS)
    batches, generator = scenario.draw_batches(0, rank), torch.Generator().manual_seed(0)
    for _ in range(STEPS):
        optimizer.zero_grad()
        loss = wrapped(*next(batches))
        if rank == 0 and scenario.fault is not None:
            loss = 1000 * loss if is_sharded else scenario.fault(loss, generator)  # 1000 stands for garbage
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), small_gpt.MAX_GRAD_NORM)
        optimizer.step()
        schedule.step()
    return parameters_to_vector(p.full_tensor() if is_sharded else p for p in model.parameters()).detach()


def main(arguments):
    silence()
    trained = {name: train(bad_gpu.SCENARIOS[name], mechanism) for name, mechanism in CASES.items()}
    if dist.get_rank() == 0:
        start, errors = parameters_to_vector(small_gpt.SmallGPT().parameters()).detach(), {}
        for name, weights in trained.items():
            model, _ = bad_gpu.train("accidents", bad_gpu.SCENARIOS[name], range(dist.get_world_size()), 0, STEPS)
            simulated = parameters_to_vector(model.parameters()).detach()
            errors[name] = float((weights - simulated).norm() / (simulated - start).norm())
        Path(arguments[0]).write_text(json.dumps(errors))
