"""Run by four ranks: the same faults in each exchange of gradients."""

import json
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import byzflow
from byzflow_lightning import RobustReducer
from tests.lightning.ranks import silence_logs

STEPS = 23
NAN_STEPS = range(3)  # the log omits the third one
SKIPPED_STEP = 3


def train(exchange, group=None, factor=1):
    """Rank 1 has NaN, then all ranks have, and rank 3 reads its inputs in another unit."""
    rank = dist.get_rank()
    torch.manual_seed(0)
    net = nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 1))
    model = fully_shard(net) if exchange == "FSDP" else nn.parallel.DistributedDataParallel(net, process_group=group)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.005)
    reducer = RobustReducer(
        aggregate_in="reduce" if exchange == "reduce" else None, exchangeable=None if group else True
    )
    reducer.attach(model, overlap=exchange == "overlapped")
    torch.manual_seed(rank)
    blocked = []
    for step in range(STEPS):
        x = torch.randn(64, 8)
        optimizer.zero_grad()
        loss = (model(255 * x if rank == 3 and factor == 1 else x) - x.sum(1, keepdim=True)).square().mean()
        if step == SKIPPED_STEP or (rank == 1 and step in NAN_STEPS):
            loss = loss * torch.nan
        (factor * loss if rank == 3 else loss).backward()
        reducer.reduce(optimizer)
        if net[1].weight.grad is None:
            blocked.append(step)
        optimizer.step()
    if rank:
        return None
    verdict = byzflow.make_verdict(reducer)
    evidence = {finding.participant[:6]: finding.evidence for finding in verdict.findings}
    return {"blocked": blocked, "evidence": evidence, "text": str(verdict)}


def main(arguments):
    silence_logs()
    reports = {exchange: train(exchange) for exchange in ("overlapped", "deferred", "reduce", "FSDP")}
    reports["reversed"] = train("overlapped", factor=-10)
    pair, _ = dist.new_subgroups(2)
    reports["two ranks"] = train("overlapped", pair)
    if dist.get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports))
