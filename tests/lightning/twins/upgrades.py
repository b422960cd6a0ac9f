"""Run by three ranks: programs whose results differ between versions 0.1 and 0.2, with each option and without one."""

import copy
import io
import logging
import pickle
from contextlib import contextmanager, nullcontext

import lightning.pytorch as pl
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

import byzflow_lightning
from byzflow.errors import SpecError
from byzflow_lightning import RankWatch, RobustDDP, RobustReducer
from tests.lightning.rank_training import QUIET_OPTIONS, get_rank, get_world_size

INPUTS = [[1.0, 0.0], [1.0, 0.0], [0.0, 1000.0]]


@contextmanager
def capture_upgrade_warnings():
    """Collect the lines of this rank that offer a choice of behaviour."""
    lines, handler, logger = [], logging.Handler(), logging.getLogger("byzflow_lightning")
    handler.emit = lambda record: lines.extend(line for line in [record.getMessage()] if "keep this" in line)
    level = logger.level
    logger.setLevel(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield lines
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


def run_and_collect_warnings(program, *arguments, **options):
    """The result of a program on this rank, and the warnings of all ranks."""
    with capture_upgrade_warnings() as lines:
        result = program(*arguments, **options)
    lines_by_rank = [None] * get_world_size()
    torch.distributed.all_gather_object(lines_by_rank, lines)
    return {"result": result, "warnings": [line for lines in lines_by_rank for line in lines]}


def clip_gradient(weight, step, norm=1.0):
    nn.utils.clip_grad_norm_([weight], norm)


def replace_gradient_by_sign(weight, step):
    weight.grad = weight.grad.sign()


def clamp_gradient_data(weight, step):
    weight.grad.data.clamp_(-1, 1)


def shift_one_rank_gradient_late(weight, step):
    if get_rank() == 2 and step == 34:
        weight.grad.add_(3.0)


CHANGES = {
    "clip": {"change": clip_gradient},
    "clip that the aggregate does not reach": {"change": lambda weight, step: clip_gradient(weight, step, 500.0)},
    "replace": {"change": replace_gradient_by_sign},
    "data": {"change": clamp_gradient_data},
    "one rank, late": {"change": shift_one_rank_gradient_late, "steps": 35},
    "unscale and clip": {"change": clip_gradient, "scales": True},
    "accumulate and clip": {"change": clip_gradient, "passes": (False, True)},
}


def train_with_gradient_change(change=None, steps=3, scales=False, passes=(True,), overlap=False, **options):
    """The last gradient of a loop that calls `change` between `backward` and `reduce`."""
    module = nn.Linear(2, 1, bias=False)
    model, optimizer = DistributedDataParallel(module), torch.optim.SGD(module.parameters(), lr=0.0)
    reducer, scaler = RobustReducer("mean", **options), torch.amp.GradScaler("cpu", init_scale=8.0, enabled=scales)
    reducer.attach(model, overlap)
    for step in range(steps):
        optimizer.zero_grad()
        for syncs in passes:
            with nullcontext() if syncs else model.no_sync():
                scaler.scale(model(torch.tensor(INPUTS[get_rank()])).sum()).backward()
        scaler.unscale_(optimizer)
        if change is not None:
            change(module.weight, step)
        reducer.reduce(optimizer)
        scaler.step(optimizer)
        scaler.update()
    return module.weight.grad[0].tolist()


def catch_overlap_error():
    try:
        train_with_gradient_change(overlap=True, aggregate_in="reduce")
    except SpecError as error:
        return str(error)
    return "nothing"


class RankValueModule(pl.LightningModule):
    """The ranks have the values 1, 2 and 2.7, which go where `uses` says."""

    def __init__(self, *uses):
        super().__init__()
        self.net, self.norm, self.uses = nn.Linear(2, 1), nn.BatchNorm1d(2), uses
        self.register_buffer("level", torch.zeros(1))
        self.mean, self.custom = MeanMetric(), MeanMetric(dist_sync_fn=gather_own_value_only)

    def training_step(self, batch, index):
        value = (1.0, 2.0, 2.7)[get_rank()]
        self.log("own", value)
        if "buffer" in self.uses:
            self.level += value
        if "torchmetrics" in self.uses:
            self.mean(value)
            self.log("mean", self.mean, on_step=False, on_epoch=True)
        if "save" in self.uses:
            self.trainer.traces += list_byzflow_leftovers(self)
        return self.net(self.norm(batch * value)).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


def gather_own_value_only(value, group=None):
    return [value]


def fit_one_epoch(module, *callbacks, strategy=None):
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=get_world_size(),
        strategy=strategy or DDPStrategy(),
        callbacks=list(callbacks),
        max_epochs=1,
        use_distributed_sampler=False,
        **QUIET_OPTIONS,
    )
    trainer.traces = []
    trainer.fit(module, DataLoader(torch.arange(16.0).view(8, 2), 4))
    return trainer


def fit_rank_value_module(*uses, **options):
    module = RankValueModule(*uses)
    fit_one_epoch(module, RobustDDP(f=1, **options))
    return float(module.level)


def list_byzflow_leftovers(module):
    """One list for each way to save or copy the module, with all that byzflow has left in the result."""
    file = io.BytesIO()
    torch.save(module, file)
    saved = [file.getvalue(), pickle.dumps(module)]
    traces = [["bytes"] if b"byzflow" in data else [] for data in saved]
    for module_copy in (pickle.loads(saved[1]), copy.deepcopy(module)):
        methods = [
            name for name in vars(module_copy) if callable(getattr(type(module_copy), name, None)) and name != "forward"
        ]
        switches = (
            ["sync_on_compute"] if hasattr(module_copy, "custom") and not module_copy.custom.sync_on_compute else []
        )
        traces.append(methods + switches)
    return traces


class ByzflowLeftoverCollector(pl.Callback):
    def on_train_epoch_end(self, trainer, module):
        trainer.traces += list_byzflow_leftovers(module)


def inspect_saved_modules():
    setups = {
        "callback": ([RobustDDP(f=1)], None),
        "strategy": ([], byzflow_lightning.RobustDDPStrategy(f=1)),
        "watch": ([RankWatch()], None),
        "workers": ([RobustDDP(f=1), RankWatch(), byzflow_lightning.VirtualWorkers(n=2, f=0, aggregator="mean")], None),
    }
    results = {}
    for name, (callbacks, strategy) in setups.items():
        module = RankValueModule("save", "torchmetrics")
        module.norm = nn.Identity()
        traces = fit_one_epoch(module, *callbacks, ByzflowLeftoverCollector(), strategy=strategy).traces
        results[name] = {"copies": len(traces), "traces": sorted(set().union(*traces))}
        results[name]["left"] = [
            key for key in vars(module) if hasattr(type(module), key) and key[:3] in ("on_", "__g")
        ]
    return results


def run_upgrade_scenarios():
    results = {"saved": inspect_saved_modules(), "overlap": catch_overlap_error()}
    for name, case in CHANGES.items():
        results[name] = {
            str(way): train_with_gradient_change(**case, aggregate_in=way) for way in (None, "backward", "reduce")
        }
    results["buffer"] = {
        str(rule): fit_rank_value_module("buffer", buffers=rule) for rule in (None, "select", "median")
    }
    return results
