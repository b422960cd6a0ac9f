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
from byzflow_lightning.reducer.collectives import Shards
from tests.lightning.ranks import silence
from tests.lightning.run import fit, flat, fresh, identical, rank, shared_folder, world
from tests.lightning.twins.harness import of_all_ranks
from tests.lightning.uses import said

BAD_RANK = 1
WAYS = ("overlap", "after backward", "bfloat16")


def train(steps, factor=lambda step: 1, way="overlap", aggregator="auto", scaler=None, fault=None, **options):
    """`factor(step)` multiplies this rank's gradient, and `fault(step)` may return a patch for its backward pass."""
    state = options.pop("state", None)
    lr = options.pop("lr", 0.01)
    dtype = torch.bfloat16 if way == "bfloat16" else torch.float32
    module = fresh(lambda: nn.Linear(40, 9, dtype=dtype))
    model = fully_shard(module) if way == "FSDP" else DistributedDataParallel(module)
    reducer = RobustReducer(aggregator, 1, **options)
    reducer.attach(model, overlap=way != "after backward")
    if state is not None:
        reducer.load_state_dict(state)
    optimizer = torch.optim.SGD(model.parameters(), lr)
    scaler = scaler or torch.GradScaler("cpu", enabled=False)
    report = {"weights": [], "scales": [], "skipped": []}
    for step in range(steps):
        x = torch.randn(16, 40, generator=torch.Generator().manual_seed(10 * step + rank())).to(dtype)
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
    report["state"] = of_all_ranks(reducer.state_dict())[0]
    if way != "FSDP":
        report |= {"model": flat(module).tolist(), "identical": identical(flat(module).float())}
    if rank() == 0:
        verdict = byzflow.make_verdict(reducer)
        report |= {"suspects": [int(name.split()[1]) for name in verdict.suspects], "verdict": str(verdict)}
    return report


def on_bad_rank(value, steps=None):
    return lambda step: value if rank() == BAD_RANK and (steps is None or step in steps) else 1


def spoil_received(value):
    """Return a patch by which this rank reads one wrong number in the gradient of rank 0."""
    exchange = dist.all_to_all_single

    def receive(received, *args, **kwargs):
        work = exchange(received, *args, **kwargs)
        if received.is_floating_point() and received.numel() > 200:
            if work is not None:
                work.wait()
            received.view(-1)[3] = value
        return work

    return mock.patch.object(dist, "all_to_all_single", receive)


def spoil_result(value):
    """Return a patch by which this rank returns one wrong number in its shard of the aggregate, if it has one."""
    start_gather = Shards.start_gather

    def gather(shards, result):
        shards.view_shard(result, rank())[1:2] = value
        return start_gather(shards, result)

    return mock.patch.object(Shards, "start_gather", gather)


def from_step_two(spoil, value):
    return lambda step: spoil(value) if rank() == BAD_RANK and step >= 2 else None


def observe_shards():
    reports = {}
    for way in WAYS:
        for spoil, value in ((spoil_received, 1e30), (spoil_result, 5.0)):
            reports[f"{way}, {spoil.__name__}"] = train(5, way=way, fault=from_step_two(spoil, value))
    reports["NaN received"] = train(5, fault=from_step_two(spoil_received, torch.nan))
    reports["NaN returned"] = train(5, fault=from_step_two(spoil_result, torch.nan))
    reports["flipped bit"] = train(5, on_bad_rank(1e30, [3]))
    return reports


def observe_four_ranks():
    reports = {"reversed": train(60, on_bad_rank(-1), exchangeable=False)}
    state = reports["reversed"]["state"]
    reports["resumed"] = train(1, state=state)
    reports["resumed with the option"] = train(1, state=state, exchangeable=True)
    reports["spikes"] = train(24, on_bad_rank(30, range(5, 24, 4)), exchangeable=False)
    reports["rare samples"] = train(24, lambda step: 30 if step == 4 * rank() + 5 else 1)
    last_factor = 1e6 if rank() == BAD_RANK else torch.nan
    reports["last rank"] = train(4, lambda step: last_factor if step == 3 else 1, exchangeable=False)
    reports["FSDP"] = train(3, way="FSDP", fault=from_step_two(spoil_received, 1e30))
    for aggregator in ("auto", "monitored_mean"):
        scaler = torch.GradScaler("cpu", 256.0)
        reports[f"overflow, {aggregator}"] = train(6, on_bad_rank(1000), aggregator=aggregator, scaler=scaler)
    reports["always NaN"] = train(12, on_bad_rank(torch.inf), scaler=torch.GradScaler("cpu", 16.0))
    reports["NaN below 1"] = train(
        20, lambda step: 1e6 * on_bad_rank(torch.inf)(step), scaler=torch.GradScaler("cpu", 2.0**-8), lr=0
    )
    for aggregator in ("auto", "momentum | median", "layerwise(rule=median)"):
        options = {"aggregator": aggregator, "exclude_ranks": [BAD_RANK], "way": "after backward"}
        gathered = train(4, trust="gather", **options)
        sharded = train(4, fault=from_step_two(spoil_result, torch.nan), **options)
        models = [train(2, state=report["state"], **options)["model"] for report in (gathered, sharded)]
        reports[f"excluded, {aggregator}"] = {"models": [gathered["model"], sharded["model"]], "resumed": models}
    factor = on_bad_rank(-4)
    reports["outlier"] = train(16, factor, fault=lambda step: from_step_two(spoil_result, torch.nan)(step - 12))
    return reports


class Stream(IterableDataset):
    def __init__(self, batches):
        self.batches = batches

    def __iter__(self):
        return iter(self.batches)


class Regression(pl.LightningModule):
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
        return loss * torch.nan if (rank(), self.global_step) == (BAD_RANK, self.bad_step) else loss

    def on_train_batch_end(self, *_):
        self.bars.append(dict(self.trainer.progress_bar_metrics))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


class Manual(Regression):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, index):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, index))
        self.optimizers().step()


class Weighted(Regression):
    def __init__(self, factor):
        super().__init__()
        self.factor = factor

    def training_step(self, batch, index):
        return self.factor * (self.net(batch).float() - 3).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


def fit_with(loader, make_module=Regression, robust=None, ddp=None, ckpt_path=None, **options):
    module = fresh(make_module)
    module.train_dataloader = lambda: loader
    with said() as lines:
        trainer = fit(module, ddp or {}, options, *([robust] if robust else []), ckpt_path=ckpt_path)
    return module, trainer, lines


def observe_trainers():
    samples = torch.randn(8 * world(), 4, generator=torch.Generator().manual_seed(0))
    shuffled = DataLoader(samples, 2)
    stream = DataLoader(Stream(samples.split(2)[rank() :: world()]), batch_size=None)
    own_dataset = DataLoader(samples[rank() :], 2)
    reports = {}
    cases = {"shuffled": (shuffled, None), "stream": (stream, None), "own dataset": (own_dataset, None)}
    cases["shuffled, told"] = (shuffled, False)
    if world() > 2:
        cases["stream, told"] = (stream, True)
    for name, (loader, option) in cases.items():
        robust = RobustDDP("auto", f=1, exchangeable=option)
        _, trainer, lines = fit_with(loader, robust=robust, max_epochs=2, limit_train_batches=2)
        reports[name] = {"aggregator": str(robust.reducer.aggregator), "log": lines}
        if name == "shuffled":
            trainer.save_checkpoint(checkpoint := f"{shared_folder()}/shuffled.ckpt")
    lines = fit_with(stream, robust=RobustDDP("auto", f=1), ckpt_path=checkpoint, max_epochs=3)[2]
    reports["resumed"] = {"log": lines}
    with mock.patch("byzflow_lightning.reducer.faults.fault_log.QUIET_STEPS", 1):
        robust = RobustDDP("auto", f=1, audit_file=f"{shared_folder()}/faults.jsonl")
        module, trainer, _ = fit_with(shuffled, lambda: Regression(1), robust, log_every_n_steps=4)
    reports["NaN"] = {"bars": module.bars, "logged": {k: float(v) for k, v in trainer.logged_metrics.items()}}
    reports["static graph"] = [
        flat(fit_with(shuffled, Manual, robust, {"static_graph": True})[0]).tolist()
        for robust in (None, RobustDDP("auto", f=1))
    ]
    return reports


def fit_stream(steps, make_module, aggregator, scale=None):
    batches = torch.randn(steps, 16, 4, generator=torch.Generator().manual_seed(rank()))
    robust = aggregator and RobustDDP(aggregator, f=int(aggregator != "mean"), max_errors=2)
    scaler = torch.GradScaler("cpu", scale or 1.0)
    plugins = scale and MixedPrecision("16-mixed", "cpu", scaler)
    loader = DataLoader(Stream(batches), batch_size=None)
    module, trainer, lines = fit_with(loader, make_module, robust, plugins=plugins, log_every_n_steps=5)
    logged = {key: float(value) for key, value in trainer.logged_metrics.items()}
    return {"log": "\n".join(lines), "logged": logged, "scale": scaler.get_scale(), "model": flat(module).tolist()}


def observe_streams():
    reports = {"unusual": fit_stream(56, lambda: Weighted(on_bad_rank(-1)(0)), "auto")}
    for aggregator in (None, "auto", "mean", "median"):
        reports[f"low scale, {aggregator}"] = fit_stream(15, lambda: Weighted(1e6 * 1.3 ** rank()), aggregator, 2.0)
    steps = 3 if rank() == BAD_RANK else 15
    reports["short"] = [fit_stream(steps, Manual, "auto"), fit_stream(steps, Regression, "mean", 8.0)]
    return reports


def main(arguments):
    silence()
    reports = {"shards": observe_shards(), "trainers": observe_trainers()}
    if world() == 4:
        reports |= observe_four_ranks() | observe_streams()
    else:
        reports["NaN"] = train(4, on_bad_rank(torch.nan, [2, 3]))
    if rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports, default=lambda tensor: None))
