"""Run by four ranks: a validation in which one rank has a hard sample, and one may lie."""

from pathlib import Path
from unittest import mock

import lightning.pytorch as pl
import torch
import torchmetrics as tm
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from byzflow_lightning import RobustDDP
from byzflow_lightning.ddp import metric_outliers
from tests.lightning.rank_training import QUIET_OPTIONS, build_seeded, fit_on_ranks, get_rank, make_shared_folder
from tests.lightning.twins.harness import gather_from_ranks

EPOCHS = 3
HARD_RANK = 1
NAMES = ("loss", "forked", "metric", "computed", "total", "group/first", "group/second", "batch end", "epoch end")


def make_errors(hard_error):
    errors = 1 + torch.rand(64, generator=torch.Generator().manual_seed(0)) / 10
    if hard_error:
        errors[8 + HARD_RANK] = hard_error
    return errors


class Validator(pl.LightningModule):
    """Its errors fall in each epoch. In the last one, `liar` multiplies them in the hook `lies_in`."""

    def __init__(self, hard_error=0, liar=None, lies_in="step", factor=30, loader="shared"):
        super().__init__()
        self.net = nn.Linear(1, 1)
        self.register_buffer("seen", torch.zeros(()))
        self.errors = make_errors(hard_error)
        self.loader = loader
        self.lie = (lies_in, factor) if get_rank() == liar else ("", 1)
        self.metric, self.computed, self.total = tm.MeanMetric(), tm.MeanAbsoluteError(), tm.SumMetric()
        self.group = tm.MetricCollection({"first": tm.MeanSquaredError(), "second": tm.MeanSquaredError(False)})
        self.outputs = []
        self.history = []

    def falsify(self, errors, hook):
        return errors * self.lie[1] if (hook, self.current_epoch) == (self.lie[0], EPOCHS - 1) else errors

    def training_step(self, batch):
        return self.net(batch).square().mean()

    def validation_step(self, batch, index, dataloader_idx=0):
        errors = self.falsify(batch[0] / (1 + self.current_epoch / 10), "step")
        self.seen += torch.rand(())
        self.outputs.append(errors.mean())
        self.metric.update(errors)
        self.total.update(errors)
        for metric in (self.computed, self.group):
            metric.update(errors, 0 * errors)
        self.log("loss", errors.mean(), sync_dist=True)
        self.log("forked", errors.mean(), on_step=True, on_epoch=True, sync_dist=True)
        self.log("weighted", 1.0 + get_rank(), batch_size=self.falsify(8, "batch size"), sync_dist=True)
        if not dataloader_idx:
            self.log_dict({"metric": self.metric, "total": self.total}, add_dataloader_idx=False)
        return errors.mean()

    def on_validation_batch_end(self, output, *_, dataloader_idx=0):
        self.log("batch end", output, sync_dist=True)

    def on_validation_epoch_end(self):
        self.log("computed", self.computed.compute())
        self.log_dict({f"group/{name}": value for name, value in self.group.compute().items()})
        self.log("epoch end", self.falsify(torch.stack(self.outputs).mean(), "epoch end"), sync_dist=True)
        self.lr_schedulers().step()
        for resettable in (self.computed, self.group):
            resettable.reset()
        self.outputs.clear()

    def on_validation_end(self):
        metrics = {name: float(value) for name, value in self.trainer.callback_metrics.items() if "robust" not in name}
        self.history.append(metrics | {"lr": self.optimizers().param_groups[0]["lr"], "seen": float(self.seen)})

    def train_dataloader(self):
        return DataLoader(torch.ones(8, 1), shuffle=True)

    def val_dataloader(self):
        if self.loader == "own":  # no other rank can read these samples
            return DataLoader([(part,) for part in self.errors[get_rank() :: 4].split(8)], None, sampler=range(2))
        loader = DataLoader(TensorDataset(self.errors), 8)
        return [loader, DataLoader(TensorDataset(self.errors.flip(0)), 4)] if self.loader == "two" else loader

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]


def validate(protection, settings, suspects=()):
    """Return each rank's values after each epoch, and the epoch of the best checkpoint for each name."""
    module = build_seeded(lambda: Validator(**settings))
    names = NAMES if module.loader != "two" else ("loss/dataloader_idx_1",)
    savers = [ModelCheckpoint(make_shared_folder(), "{epoch}", monitor=name) for name in names]
    callbacks = [] if protection is None else [RobustDDP(protection, f=1)]
    options = {"max_epochs": EPOCHS, "enable_checkpointing": True, "num_sanity_val_steps": 0}
    options["use_distributed_sampler"] = module.loader != "own"
    with mock.patch.object(metric_outliers, "list_suspects", return_value=suspects):
        fit_on_ranks(module, {}, options, *savers, *callbacks)
    return gather_from_ranks(module.history), {one.monitor: Path(one.best_model_path).stem for one in savers}


def count_progress(hard_error):
    """Return the progress that the watch for stalls has seen, without the Trainer's own validation steps."""
    counts = []

    def read_progress(trainer, module):
        counts.append(trainer.strategy._stall_watch.timer.progress)

    reader = pl.callbacks.LambdaCallback(on_validation_end=read_progress)
    fit_on_ranks(build_seeded(lambda: Validator(hard_error)), {}, {"num_sanity_val_steps": 0}, reader, RobustDDP())
    return counts[0]


class BadLabels(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.error = tm.MeanAbsoluteError()

    def test_step(self, batch):
        if (batch < 0).any():
            raise IndexError("no such class")
        self.error.update(batch, 0 * batch)
        self.log_dict({"metric": self.error, "value": batch.mean()}, sync_dist=True)

    validation_step = test_step


class Unreadable(list):
    def __getitem__(self, index):
        if index == 5:
            raise OSError("no such file")
        return super().__getitem__(index)


def evaluate(stage, aggregator, fault):
    """Return each rank's scores, or the type of its error. The sample 5 is bad."""
    samples = torch.ones(16)
    samples[5] = torch.nan if fault == "NaN" else -1
    loader = DataLoader(Unreadable(samples) if fault == "loader" else samples, 2)
    callbacks = [RobustDDP(aggregator)]
    trainer = pl.Trainer(accelerator="cpu", devices=4, strategy="ddp", callbacks=callbacks, **QUIET_OPTIONS)
    try:
        (outcome,) = getattr(trainer, stage)(BadLabels(), loader, verbose=False)
    except Exception as error:
        outcome = type(error).__name__
    return gather_from_ranks(outcome)
