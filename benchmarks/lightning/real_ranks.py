"""Trains a task on real ranks with gloo: with plain DDP, or through `RobustReducer`."""

import json
import logging
import os
import sys
import tempfile
import warnings
from dataclasses import asdict
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import nn

import byzflow
from benchmarks.lightning.faults import Fault
from benchmarks.lightning.simulation import ORACLE, Outcome, draw_wrong_labels
from benchmarks.lightning.tasks import Task
from byzflow.common.torch_internals import allow_sync_batch_norm_on_cpu
from byzflow_lightning import RobustReducer


def create_reducer(task: Task, spec: str, model: nn.Module) -> RobustReducer | None:
    """Return None for plain DDP. torch has no SyncBatchNorm on CPUs, so such a model gets byzflow's exact one."""
    if spec != "mean":
        return task.create_reducer(spec)
    if any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
        return RobustReducer("mean", audit=False)
    return None


def train_rank(task: Task, spec: str, fault: Fault, seed: int, rank: int) -> Outcome:
    """Train with the data of this rank. Only the group's first rank knows the suspects."""
    model = task.create_model(seed)
    optimizer = task.create_optimizer(model)
    generator = torch.Generator().manual_seed(seed + 10**6)
    if rank >= task.f:
        fault = Fault()
    if fault.change_gradient is not None:
        for parameter in model.parameters():
            parameter.register_hook(lambda gradient: fault.change_gradient(gradient, generator))
    with allow_sync_batch_norm_on_cpu():
        replica = nn.parallel.DistributedDataParallel(model)
    reducer = create_reducer(task, spec, model)
    if reducer is not None:
        reducer.attach(replica, overlap=True)
    scaler = torch.GradScaler("cpu", enabled=task.uses_float16)
    for step, batch in enumerate(task.draw_batches(seed, rank)):
        inputs, targets = draw_wrong_labels(task, batch, generator) if fault.has_wrong_labels else batch
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16, enabled=task.uses_float16):
            outputs = replica(inputs)
        scaler.scale(task.compute_loss(outputs.float(), targets)).backward()
        task.apply_gradient(model, optimizer, step, scaler)
    if reducer is None or dist.get_rank():
        return Outcome(*task.evaluate_model(model), [])
    weights = list(reducer.record.weights.values())
    return Outcome(*task.evaluate_model(model), weights, byzflow.make_verdict(reducer).suspects)


def run_rank(index: int, ranks: range, train: partial[Outcome], folder: str) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo" if sys.platform == "linux" else "lo0"
    os.chdir(folder)
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=index, world_size=len(ranks))
    outcome = train(ranks[index])
    if index == 0:
        Path(folder, "outcome.json").write_text(json.dumps(asdict(outcome)))
    dist.barrier()
    os._exit(0)  # a thread of gloo can abort the process while the interpreter ends


def train_on_ranks(task: Task, spec: str, fault: Fault, seed: int) -> Outcome:
    ranks = range(task.ranks)
    if spec == ORACLE:
        spec = "mean"
        ranks = ranks[task.f :]
    return run_on_ranks(task, partial(train_rank, task, spec, fault, seed), ranks)


def run_on_ranks(task: Task, train: partial[Outcome], ranks: range) -> Outcome:
    task.load_data()
    task.create_optimizer(nn.Linear(1, 1)).step()  # imports what each rank would
    with tempfile.TemporaryDirectory() as folder:
        mp.start_processes(run_rank, (ranks, train, folder), len(ranks), start_method="fork")
        return Outcome(**json.loads(Path(folder, "outcome.json").read_text()))
