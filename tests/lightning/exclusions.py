"""Run by four or six ranks: with "auto", the last rank turns faulty, is excluded, recovers and returns."""

import io
import json
from contextlib import nullcontext
from dataclasses import dataclass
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
from byzflow.errors import SpecError
from byzflow.operators import Exclusion
from byzflow_lightning import RobustReducer
from tests.lightning.ddp_scenarios import capture_log_lines
from tests.lightning.rank_training import get_rank, get_world_size
from tests.lightning.ranks import silence_logs
from tests.lightning.twins.harness import gather_from_ranks, list_differences

FAULTY_STEPS, SAVED_STEP, STEPS = range(2, 20), 18, 28
SETUPS = ("overlap", "gather", "accumulation", "loss scale", "two optimizers", "no audit", "FSDP", "SyncBatchNorm")
PLUGIN_SETUPS = ("overlap", "two optimizers", "no audit", "FSDP")


@dataclass(frozen=True)
class LargeUpdateExcluder(byzflow.Mixing):
    """Exclude a sender until three steps after its last large update."""

    name = "probation"
    calm_steps = byzflow.sender_state(3.0)
    calls = byzflow.shared_state(0)
    f: int = 1
    is_strong: bool = True

    def weights(self, gram, state):
        state.calls += 1
        is_large = gram.squared_norms > 5 * gram.squared_norms.median()
        state.calm_steps = torch.where(is_large, 0, state.calm_steps + 1).clamp(max=3)
        kept = (state.calm_steps == 3).double()
        return kept / kept.sum()

    def explain_exclusion(self, state):
        return Exclusion(f"call {state.calls} found it large", self.is_strong) if state.calm_steps < 3 else None


def wrap_model(model, way, group):
    if way in ("FSDP", "hybrid"):
        mesh = init_device_mesh("cpu", (2, 3), mesh_dim_names=("replica", "shard")) if way == "hybrid" else None
        fully_shard(model[0], mesh=mesh)
        return fully_shard(model, mesh=mesh)
    with allow_sync_batch_norm_on_cpu():
        return DistributedDataParallel(model, process_group=group)


def train_with_faulty_rank(way, steps=range(STEPS), state=None, group=None, aggregator="auto", **options):
    """The learning rate is 0, so a run can resume without the model."""
    torch.manual_seed(0)
    norm = nn.SyncBatchNorm(8) if way == "SyncBatchNorm" else nn.Identity()
    module = nn.Sequential(nn.Linear(8, 8), norm, nn.Linear(8, 8))
    model = wrap_model(module, way, group)
    if aggregator == "auto":
        options["exchangeable"] = True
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
        x = torch.randn(12, 8, generator=torch.Generator().manual_seed(10 * step + get_rank()))
        factor = -4 if get_rank() == get_world_size() - 1 and step in FAULTY_STEPS else 1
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


def list_rule_differences(state, other, tolerance):
    """Compare two states without the verdict's evidence, which only rank 0 has, with the times of its reports."""
    return list_differences(state | {"evidence": None}, other | {"evidence": None}, tolerance=tolerance)


def train_and_resume(way, aggregator="auto"):
    with capture_log_lines() as lines:
        reducer, weights, saved = train_with_faulty_rank(way, aggregator=aggregator)
    states = gather_from_ranks(saved)
    with capture_log_lines() as resumed_lines:
        resumed, resumed_weights, _ = train_with_faulty_rank(
            way, range(SAVED_STEP, STEPS), states[0], aggregator=aggregator
        )
    return {
        "weights": weights,
        "log": [line for line in lines if line.startswith("step")],
        "verdict": None if get_rank() else byzflow.make_verdict(reducer).lines(),
        "states differ": [line for state in states for line in list_rule_differences(saved, state, 0)],
        "resumed verdict": str(byzflow.make_verdict(resumed)),
        "resumed log": "\n".join(resumed_lines),
        "resumed weights": resumed_weights,
        "resumed state differs": list_rule_differences(reducer.state_dict(), resumed.state_dict(), 1e-6),
        "overlaps": any(replica.overlap is not None for replica in reducer._replicas),
    }


def resume_with_other_settings():
    state = train_with_faulty_rank("overlap", range(SAVED_STEP + 1))[2]
    old_state = {"format": 2, "aggregator": "arc(f=1) | caf(f=1)", "memories": [], "auto_rule": "arc | caf"}
    group = dist.new_group(range(3))
    without_rank = train_with_faulty_rank("overlap", range(2), state, exclude_ranks=[3])[0]
    return {
        "suspects without it": None if get_rank() else byzflow.make_verdict(without_rank).suspects,
        "three ranks": get_rank() < 3 and train_with_faulty_rank("overlap", range(1), state, group)[1][0],
        "median": train_with_faulty_rank("gather", range(1), state, aggregator="median")[0].audit.aggregator,
        "older rule": [
            train_with_faulty_rank(way, range(1), old_state)[0].audit.aggregator for way in ("overlap", "FSDP")
        ],
    }


def resume_on_other_hosts(way, aggregator, identity="socket.gethostname"):
    """The hosts are "abcd" at first, and d is faulty. After the resume, all compute correctly."""

    def train_on_hosts(hosts, steps, state=None):
        with mock.patch(identity, return_value=hosts[get_rank()]), capture_log_lines() as lines:
            reducer = train_with_faulty_rank(way, steps, state, aggregator=aggregator)[0]
        return reducer, [line for line in lines if "afresh" in line]

    state = train_on_hosts("abcd", range(SAVED_STEP))[0].state_dict()
    unnamed = {key: value for key, value in state.items() if key not in ("devices", "evidence")}
    cases = {hosts: (hosts, state) for hosts in ("abcd", "abcx", "xbcd", "adcb")} | {"unnamed": ("abcx", unnamed)}
    reports = {}
    for name, (hosts, saved) in cases.items():
        reducer, lines = train_on_hosts(hosts, range(1), saved)
        suspects = None if get_rank() else byzflow.make_verdict(reducer).suspects
        reports[name] = {"suspects": suspects, "weights": reducer.audit.weights, "log": lines}
    return reports


def run_plugin_scenarios():
    reports = {f"plugin, {way}": train_and_resume(way, LargeUpdateExcluder()) for way in PLUGIN_SETUPS}
    reports["weak"] = train_and_resume("no audit", LargeUpdateExcluder(is_strong=False))
    with_momentum = byzflow.parse("momentum(beta=0.1)") >> LargeUpdateExcluder()
    reports["momentum"] = train_with_faulty_rank("overlap", range(6), aggregator=with_momentum)[1]
    try:
        train_with_faulty_rank("FSDP", aggregator=with_momentum)
    except SpecError as error:
        reports["refusal"] = str(error)
    read_uuid = "byzflow_lightning.reducer.faults.fault_log.read_device_uuid"
    reports["GPUs"] = resume_on_other_hosts("overlap", LargeUpdateExcluder(), read_uuid)
    for way in ("overlap", "gather", "FSDP"):
        reports[f"hosts, {way}"] = [
            resume_on_other_hosts(way, aggregator) for aggregator in ("auto", LargeUpdateExcluder())
        ]
    return reports


def main(arguments):
    silence_logs()
    with mock.patch.object(sender_history, "MIN_EXCLUSION_STEPS", 3):
        reports = {way: train_and_resume(way) for way in (SETUPS if get_world_size() == 4 else ["hybrid"])}
        if get_world_size() == 4:
            reports |= resume_with_other_settings() | run_plugin_scenarios()
        else:
            reports["plugin, hybrid"] = train_and_resume("hybrid", LargeUpdateExcluder())
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports))
