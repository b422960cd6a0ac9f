"""Run by four or two ranks: "auto" with streams, float16, spikes, and a device that aggregates its shard wrongly."""

import json
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.pytorch.plugins import MixedPrecision
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, IterableDataset

import byzflow
from byzflow_lightning import RobustDDP, RobustReducer
from byzflow_lightning.reducer.exchange.collectives import Shards
from tests.lightning.ddp_scenarios import capture_log_lines
from tests.lightning.rank_training import (
    build_seeded,
    fit_on_ranks,
    flatten_parameters,
    get_rank,
    get_world_size,
    is_equal_on_all_ranks,
    make_shared_folder,
)
from tests.lightning.ranks import silence_logs
from tests.lightning.twins.harness import gather_from_ranks

BAD_RANK = 1
REDUCTION_MODES = ("overlap", "after backward", "bfloat16")


def train_linear_model(
    steps, factor=lambda step: 1, way="overlap", aggregator="auto", scaler=None, fault=None, **options
):
    """`factor(step)` multiplies this rank's gradient, and `fault(step)` may return a patch for its backward pass."""
    state = options.pop("state", None)
    lr = options.pop("lr", 0.01)
    dtype = torch.bfloat16 if way == "bfloat16" else torch.float32
    module = build_seeded(lambda: nn.Linear(40, 9, dtype=dtype))
    model = fully_shard(module) if way == "FSDP" else DistributedDataParallel(module)
    reducer = RobustReducer(aggregator, 1, **options)
    reducer.attach(model, overlap=way != "after backward")
    if state is not None:
        reducer.load_state_dict(state)
    optimizer = torch.optim.SGD(model.parameters(), lr)
    scaler = scaler or torch.GradScaler("cpu", enabled=False)
    report = {"weights": [], "scales": [], "skipped": []}
    for step in range(steps):
        x = torch.randn(16, 40, generator=torch.Generator().manual_seed(10 * step + get_rank())).to(dtype)
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16, enabled=scaler.is_enabled()):
            output = model(x)
        with ExitStack() as stack:
            if fault is not None and (patch := fault(step)):
                stack.enter_context(patch)
            scaler.scale(factor(step) * (output.float() - 3).square().mean()).backward()
        scaler.step(optimizer)
        scaler.update()
        report["weights"].append(reducer.audit.weights)
        report["scales"].append(scaler.get_scale())
        report["skipped"] += [step] if reducer.audit.skipped else []
    report["aggregator"] = str(reducer.aggregator)
    report["state"] = gather_from_ranks(reducer.state_dict())[0]
    if way != "FSDP":
        report |= {
            "model": flatten_parameters(module).tolist(),
            "identical": is_equal_on_all_ranks(flatten_parameters(module).float()),
        }
    if get_rank() == 0:
        verdict = byzflow.make_verdict(reducer)
        report |= {"suspects": [int(name.split()[1]) for name in verdict.suspects], "verdict": str(verdict)}
    return report


def make_bad_rank_factor(value, steps=None):
    return lambda step: value if get_rank() == BAD_RANK and (steps is None or step in steps) else 1


def corrupt_received_gradient(value):
    """Return a patch by which this rank reads one wrong number in the gradient of rank 0."""
    exchange = dist.all_to_all_single

    def receive_and_corrupt(received, *args, **kwargs):
        work = exchange(received, *args, **kwargs)
        if received.is_floating_point() and received.numel() > 200:
            if work is not None:
                work.wait()
            received.view(-1)[3] = value
        return work

    return mock.patch.object(dist, "all_to_all_single", receive_and_corrupt)


def corrupt_aggregated_shard(value):
    """Return a patch by which this rank returns one wrong number in its shard of the aggregate, if it has one."""
    start_gather = Shards.start_gather

    def corrupt_and_gather(shards, result):
        shards.view_shard(result, get_rank())[1:2] = value
        return start_gather(shards, result)

    return mock.patch.object(Shards, "start_gather", corrupt_and_gather)


def schedule_fault_from_step_two(make_patch, value):
    return lambda step: make_patch(value) if get_rank() == BAD_RANK and step >= 2 else None


def train_with_corrupt_shards():
    reports = {}
    for way in REDUCTION_MODES:
        for name, make_patch, value in (
            ("spoil_received", corrupt_received_gradient, 1e30),
            ("spoil_result", corrupt_aggregated_shard, 5.0),
        ):
            reports[f"{way}, {name}"] = train_linear_model(
                5, way=way, fault=schedule_fault_from_step_two(make_patch, value)
            )
    reports["NaN received"] = train_linear_model(
        5, fault=schedule_fault_from_step_two(corrupt_received_gradient, torch.nan)
    )
    reports["NaN returned"] = train_linear_model(
        5, fault=schedule_fault_from_step_two(corrupt_aggregated_shard, torch.nan)
    )
    reports["flipped bit"] = train_linear_model(5, make_bad_rank_factor(1e30, [3]))
    return reports


def run_four_rank_scenarios():
    reports = {"reversed": train_linear_model(60, make_bad_rank_factor(-1), exchangeable=False)}
    state = reports["reversed"]["state"]
    reports["resumed"] = train_linear_model(1, state=state)
    reports["resumed with the option"] = train_linear_model(1, state=state, exchangeable=True)
    reports["spikes"] = train_linear_model(24, make_bad_rank_factor(30, range(5, 24, 4)), exchangeable=False)
    reports["rare samples"] = train_linear_model(24, lambda step: 30 if step == 4 * get_rank() + 5 else 1)
    last_factor = 1e6 if get_rank() == BAD_RANK else torch.nan
    reports["last rank"] = train_linear_model(4, lambda step: last_factor if step == 3 else 1, exchangeable=False)
    reports["FSDP"] = train_linear_model(
        3, way="FSDP", fault=schedule_fault_from_step_two(corrupt_received_gradient, 1e30)
    )
    for aggregator in ("auto", "monitored_mean"):
        scaler = torch.GradScaler("cpu", 256.0)
        reports[f"overflow, {aggregator}"] = train_linear_model(
            6, make_bad_rank_factor(1000), aggregator=aggregator, scaler=scaler
        )
    reports["always NaN"] = train_linear_model(
        12, make_bad_rank_factor(torch.inf), scaler=torch.GradScaler("cpu", 16.0)
    )
    reports["NaN below 1"] = train_linear_model(
        20, lambda step: 1e6 * make_bad_rank_factor(torch.inf)(step), scaler=torch.GradScaler("cpu", 2.0**-8), lr=0
    )
    for aggregator in ("auto", "momentum | median", "layerwise(rule=median)"):
        options = {"aggregator": aggregator, "exclude_ranks": [BAD_RANK], "way": "after backward"}
        gathered = train_linear_model(4, trust="gather", **options)
        sharded = train_linear_model(
            4, fault=schedule_fault_from_step_two(corrupt_aggregated_shard, torch.nan), **options
        )
        models = [train_linear_model(2, state=report["state"], **options)["model"] for report in (gathered, sharded)]
        reports[f"excluded, {aggregator}"] = {"models": [gathered["model"], sharded["model"]], "resumed": models}
    factor = make_bad_rank_factor(-4)
    reports["outlier"] = train_linear_model(
        16,
        factor,
        fault=lambda step: schedule_fault_from_step_two(corrupt_aggregated_shard, torch.nan)(step - 12),
        exchangeable=True,
    )
    return reports


class BatchStream(IterableDataset):
    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        return iter(self.batches)


class RegressionModule(pl.LightningModule):
    def __init__(self, bad_step=None):
        super().__init__()
        self.net = nn.Linear(4, 1)
        self.register_buffer("bank", torch.zeros(4))
        self.bad_step = bad_step
        self.bars = []

    def training_step(self, batch, index):
        self.bank.copy_(batch[0])
        loss = (self.net(batch) - 1).square().mean()
        self.log("loss", loss.detach())
        return loss * torch.nan if (get_rank(), self.global_step) == (BAD_RANK, self.bad_step) else loss

    def on_train_batch_end(self, *_):
        self.bars.append(dict(self.trainer.progress_bar_metrics))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


class ManualRegression(RegressionModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, index):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, index))
        self.optimizers().step()


class ScaledLossRegression(RegressionModule):
    def __init__(self, factor):
        super().__init__()
        self.factor = factor

    def training_step(self, batch, index):
        return self.factor * (self.net(batch).float() - 3).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


def fit_with_loader(loader, make_module=RegressionModule, robust=None, ddp=None, ckpt_path=None, **options):
    module = build_seeded(make_module)
    module.train_dataloader = lambda: loader
    with capture_log_lines() as lines:
        trainer = fit_on_ranks(module, ddp or {}, options, *([robust] if robust else []), ckpt_path=ckpt_path)
    return module, trainer, lines


def run_trainer_scenarios():
    samples = torch.randn(8 * get_world_size(), 4, generator=torch.Generator().manual_seed(0))
    shuffled = DataLoader(samples, 2)
    stream = DataLoader(BatchStream(samples.split(2)[get_rank() :: get_world_size()]), batch_size=None)
    own_dataset = DataLoader(samples[get_rank() :], 2)
    reports = {}
    cases = {"shuffled": (shuffled, None), "stream": (stream, None), "own dataset": (own_dataset, None)}
    cases["shuffled, told"] = (shuffled, False)
    if get_world_size() > 2:
        cases["stream, told"] = (stream, True)
    for name, (loader, option) in cases.items():
        robust = RobustDDP("auto", f=1, exchangeable=option)
        _, trainer, lines = fit_with_loader(loader, robust=robust, max_epochs=2, limit_train_batches=2)
        reports[name] = {"aggregator": str(robust.reducer.aggregator), "log": lines}
        if name == "shuffled":
            trainer.save_checkpoint(checkpoint := f"{make_shared_folder()}/shuffled.ckpt")
    lines = fit_with_loader(stream, robust=RobustDDP("auto", f=1), ckpt_path=checkpoint, max_epochs=3)[2]
    reports["resumed"] = {"log": lines}
    with mock.patch("byzflow_lightning.reducer.faults.fault_log.QUIET_STEPS", 1):
        robust = RobustDDP("auto", f=1, audit_file=f"{make_shared_folder()}/faults.jsonl")
        module, trainer, _ = fit_with_loader(shuffled, lambda: RegressionModule(1), robust, log_every_n_steps=4)
    reports["NaN"] = {"bars": module.bars, "logged": {k: float(v) for k, v in trainer.logged_metrics.items()}}
    reports["static graph"] = [
        flatten_parameters(fit_with_loader(shuffled, ManualRegression, robust, {"static_graph": True})[0]).tolist()
        for robust in (None, RobustDDP("auto", f=1))
    ]
    return reports


def fit_stream(steps, make_module, aggregator, scale=None):
    batches = torch.randn(steps, 16, 4, generator=torch.Generator().manual_seed(get_rank()))
    robust = aggregator and RobustDDP(aggregator, f=int(aggregator != "mean"), max_errors=2)
    scaler = torch.GradScaler("cpu", scale or 1.0)
    plugins = scale and MixedPrecision("16-mixed", "cpu", scaler)
    loader = DataLoader(BatchStream(batches), batch_size=None)
    module, trainer, lines = fit_with_loader(loader, make_module, robust, plugins=plugins, log_every_n_steps=5)
    logged = {key: float(value) for key, value in trainer.logged_metrics.items()}
    return {
        "log": "\n".join(lines),
        "logged": logged,
        "scale": scaler.get_scale(),
        "model": flatten_parameters(module).tolist(),
    }


def run_stream_scenarios():
    reports = {"unusual": fit_stream(56, lambda: ScaledLossRegression(make_bad_rank_factor(-1)(0)), "auto")}
    for aggregator in (None, "auto", "mean", "median"):
        reports[f"low scale, {aggregator}"] = fit_stream(
            15, lambda: ScaledLossRegression(1e6 * 1.3 ** get_rank()), aggregator, 2.0
        )
    steps = 3 if get_rank() == BAD_RANK else 15
    reports["short"] = [fit_stream(steps, ManualRegression, "auto"), fit_stream(steps, RegressionModule, "mean", 8.0)]
    return reports


def main(arguments):
    silence_logs()
    reports = {"shards": train_with_corrupt_shards(), "trainers": run_trainer_scenarios()}
    if get_world_size() == 4:
        reports |= run_four_rank_scenarios() | run_stream_scenarios()
    else:
        reports["NaN"] = train_linear_model(4, make_bad_rank_factor(torch.nan, [2, 3]))
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports, default=lambda tensor: None))
