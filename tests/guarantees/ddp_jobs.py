"""Drawn jobs of four healthy ranks, with `RobustDDP()` and in plain DDP."""

from itertools import combinations, cycle, islice, product
from pathlib import Path
from typing import NamedTuple

import lightning.pytorch as pl
import torch
import torch.distributed as dist
import torchmetrics as tm
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import Logger
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from byzflow_lightning import RobustDDP
from tests.lightning.devices_and_streams import BatchStream
from tests.lightning.rank_training import build_seeded, fit_on_ranks, get_rank, make_shared_folder
from tests.lightning.twins.harness import gather_from_ranks

RANKS = 4
EPOCHS = 4
STEPS = 10
BATCH = 8
AXES = {
    "data": ("shuffled", "own files", "own datasets", "uneven streams"),
    "validation": ("even", "hard samples", "own hard samples"),
    "keys": ("all", "not on rank 0", "on one rank"),
    "buffers": ("none", "pooled", "kept", "BatchNorm"),
    "optimization": ("automatic", "manual"),
}
DIFFERENCES = {
    "uneven streams": "plain DDP would hang, so its longest stream is cut into the epochs that byzflow makes",
    "own files": "a rank whose gradients are far larger than the others' is clipped, so these have a usual norm",
    "not on rank 0": "plain DDP would hang, so all its ranks log the value of those that have it",
    "on one rank": "likewise; only loggers get such a value, because its rank may have invented it",
    "BatchNorm": "its running statistics are the ranks' mean and not rank 0's, so this job does not evaluate with them",
}
"""Where a job cannot equal the same program in plain DDP, and why."""


class Job(NamedTuple):
    data: str
    validation: str
    keys: str
    buffers: str
    optimization: str

    def __str__(self):
        return ",".join(self)


def draw_jobs():
    """Return a few jobs that have each pair of values."""
    candidates = {Job(*values): set(combinations(values, 2)) for values in product(*AXES.values())}
    uncovered = set().union(*candidates.values())
    jobs = []
    while uncovered:
        jobs.append(max(candidates, key=lambda job: len(candidates[job] & uncovered)))
        uncovered -= candidates[jobs[-1]]
    return jobs


def make_samples(count, seed, slope=1.0):
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
    return x, slope * x[:, 0]


class Recorder(Logger):
    name = version = "recorder"

    def __init__(self):
        super().__init__()
        self.values = {}

    def log_hyperparams(self, *_):
        pass

    def log_metrics(self, metrics, step=None):
        for name, value in metrics.items():
            if not name.startswith("robust/"):
                self.values.setdefault(name, []).append(value)


class Regression(pl.LightningModule):
    def __init__(self, job, is_plain):
        super().__init__()
        self.job = job
        self.is_plain = is_plain
        self.automatic_optimization = job.optimization == "automatic"
        self.net = nn.Linear(4, 1)
        nn.init.zeros_(self.net.weight)
        nn.init.zeros_(self.net.bias)
        self.norm = nn.BatchNorm1d(4) if job.buffers == "BatchNorm" else nn.Identity()
        if job.buffers in ("pooled", "kept"):
            self.register_buffer("total", torch.zeros(4))
        self.error = tm.MeanSquaredError()
        self.totals = []

    def log_group_value(self, name, **options):
        """Log a number that changes in each step. Some ranks lack it, and rank 0 has it only in its first step."""
        holders = {"all": range(RANKS), "not on rank 0": range(1, RANKS), "on one rank": [2]}[self.job.keys]
        if self.training and self.global_step == 0:
            holders = range(RANKS)
        if self.is_plain:
            self.log(name, self.global_step + sum(holders) / len(holders), sync_dist=True, **options)
        elif get_rank() in holders:
            self.log(name, float(self.global_step + get_rank()), sync_dist=True, **options)

    def training_step(self, batch, index):
        loss = (self.net(self.norm(batch[0]))[:, 0] - batch[1]).square().mean()
        if hasattr(self, "total"):
            self.total += batch[0].mean(0)
        self.log("loss", loss, sync_dist=True, on_step=True, on_epoch=True)
        self.log_group_value("group")
        if not self.automatic_optimization:
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
        return loss

    def on_train_batch_end(self, *_):
        if self.job.buffers == "pooled":
            dist.all_reduce(self.total)
        if hasattr(self, "total"):
            self.totals += self.total.tolist()
        if self.job.buffers == "pooled":
            self.total.zero_()

    def validation_step(self, batch, index):
        predictions = self.net(batch[0])[:, 0]
        self.error.update(predictions, batch[1])
        self.log_dict({"val_loss": (predictions - batch[1]).square().mean(), "error": self.error}, sync_dist=True)
        self.log_group_value("val_group")

    def train_dataloader(self):
        """With own data, the last rank's targets are reversed, so its gradient opposes the others'."""
        if self.job.data == "shuffled":
            return shuffle_over_ranks(make_samples(RANKS * STEPS * BATCH, 0))
        slope = -1.0 if get_rank() == RANKS - 1 else 1.0
        if self.job.data == "own datasets":
            return shuffle_over_ranks(make_samples(RANKS * STEPS * BATCH, get_rank(), slope))
        steps = STEPS + 3 if (self.job.data, get_rank()) == ("uneven streams", 1) else STEPS
        batches = list(
            zip(*(part.split(BATCH) for part in make_samples(steps * BATCH, get_rank(), slope)), strict=True)
        )
        return DataLoader(Epochs(batches) if self.is_plain else BatchStream(batches), None)

    def val_dataloader(self):
        """The hard sample prefers the last epoch, and the others an earlier one."""
        x, targets = make_samples(64, 99, slope=-1.0)
        if self.job.validation != "even":
            x[5, 0] = targets[5] = 100.0
        if self.job.validation == "own hard samples":
            return DataLoader(TensorDataset(x[get_rank() :: RANKS] / 4, targets[get_rank() :: RANKS] / 4), BATCH)
        dataset = TensorDataset(x, targets)
        return DataLoader(dataset, BATCH, sampler=torch.utils.data.DistributedSampler(dataset, shuffle=False))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.005)


class Epochs(BatchStream):
    def __init__(self, batches):
        super().__init__(cycle(batches))

    def __iter__(self):
        return islice(self.batches, STEPS)


def shuffle_over_ranks(samples):
    dataset = TensorDataset(*samples)
    return DataLoader(dataset, BATCH, sampler=torch.utils.data.DistributedSampler(dataset))


def run_job(job, is_plain):
    """Return lists of numbers by name: each rank's weights and buffers, the logged values, and the checkpoint."""
    module = build_seeded(lambda: Regression(job, is_plain))
    logger = Recorder()
    best = ModelCheckpoint(make_shared_folder(), "{epoch}", monitor="val_loss", auto_insert_metric_name=False)
    options = {"max_epochs": EPOCHS, "enable_checkpointing": True, "logger": logger, "log_every_n_steps": 1}
    options |= {"use_distributed_sampler": False, "num_sanity_val_steps": 0}
    fit_on_ranks(module, {}, options, best, *([] if is_plain else [RobustDDP()]))
    numbers = {f"logged {name}": values for name, values in logger.values.items()}
    numbers["best epoch"] = [int(Path(best.best_model_path).stem)]
    saved = torch.load(best.best_model_path, weights_only=True)["state_dict"]
    states = [*gather_from_ranks(dict(module.state_dict(), totals=torch.tensor(module.totals))), saved]
    for owner, state in zip([*range(RANKS), "checkpoint"], states, strict=True):
        numbers |= {
            f"{owner} {name}": value.flatten().tolist() for name, value in state.items() if "running" not in name
        }
    return numbers
