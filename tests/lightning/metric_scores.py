"""Run by four ranks: scores under the user's names and under "robust/NAME", with healthy ranks and beside a liar."""

import logging
import math
from collections import Counter
from contextlib import contextmanager
from logging.handlers import BufferingHandler
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import torch
import torchmetrics as tm
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch.utils.data import DataLoader
from torchmetrics.utilities.distributed import gather_all_tensors

import byzflow
from byzflow.errors import SpecError
from byzflow_lightning import RobustDDP
from tests.lightning.metric_parity import Monitor
from tests.lightning.rank_training import QUIET_OPTIONS, fit_on_ranks, get_rank, make_shared_folder
from tests.lightning.twins.harness import gather_from_ranks

RANKS = 4
EPOCHS = 5
BEST_EPOCH = 3
OPTIONS = {"max_epochs": EPOCHS, "enable_checkpointing": True, "use_distributed_sampler": False}
MEANS = ("loss", "forked_epoch", "unsynced", "epoch end", "metric", "computed", "composed", "wrapped")
MEANS += ("own function", "own method")
TOTALS = ("sum", "total")


class OwnSync(tm.MeanAbsoluteError):
    def _sync_dist(self, dist_sync_fn=None, process_group=None):
        for name in ("sum_abs_error", "total"):
            setattr(self, name, sum(gather_all_tensors(getattr(self, name))))


@contextmanager
def capture_log():
    """Yield a list, which finally holds byzflow's warnings."""
    handler, lines = BufferingHandler(1000), []
    logger = logging.getLogger("byzflow_lightning")
    logger.setLevel(logging.WARNING)
    logger.addHandler(handler)
    yield lines
    logger.removeHandler(handler)
    lines += [record.getMessage() for record in handler.buffer]


class Scorer(pl.LightningModule):
    """Logs errors in each way that Lightning has. `errors[epoch]` are this rank's batches."""

    def __init__(self, errors, weight_factor=1):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(()))
        self.errors = errors
        self.weight_factor = weight_factor
        self.calls = Counter()
        self.history = []
        self.total = tm.SumMetric(nan_strategy="disable")
        self.computed = tm.MeanAbsoluteError()
        self.scores = torch.nn.ModuleDict(
            {
                "metric": tm.MeanAbsoluteError(),
                "composed": (tm.MeanAbsoluteError() + tm.MeanSquaredError(squared=False) * 0),
                "wrapped": tm.wrappers.LambdaInputTransformer(tm.MeanAbsoluteError(), torch.abs),
                "own function": tm.MeanAbsoluteError(dist_sync_fn=gather_all_tensors),
                "own method": OwnSync(),
            }
        )

    def training_step(self, batch):
        self.log("train_loss", self.errors[self.current_epoch][0].mean(), on_epoch=True, sync_dist=True, batch_size=1)
        return self.weight.square()

    def on_validation_epoch_start(self):
        self.calls["on_validation_epoch_start"] += 1
        self.means = []

    def validation_step(self, batch, index):
        self.calls["validation_step"] += 1
        errors = self.errors[self.current_epoch][index]
        self.means.append(errors.mean())
        size = len(errors) * self.weight_factor
        self.log("loss", errors.mean(), sync_dist=True, batch_size=size)
        self.log("forked", errors.mean(), on_step=True, on_epoch=True, batch_size=size)
        self.log("unsynced", errors.mean(), batch_size=size)
        self.log(f"of rank {get_rank()}", errors.mean(), batch_size=size)
        self.log("sum", errors.sum(), reduce_fx="sum", sync_dist=True)
        self.log("max", errors.max(), reduce_fx="max", sync_dist=True)
        self.total.update(errors)
        for metric in (self.computed, *self.scores.values()):
            metric.update(errors, torch.zeros(len(errors)))
        self.log_dict({"total": self.total, **self.scores})

    def on_validation_epoch_end(self):
        self.calls["on_validation_epoch_end"] += 1
        self.log("epoch end", torch.stack(self.means).mean(), sync_dist=True)
        self.log("computed", self.computed.compute().item())
        self.computed.reset()
        self.scores["wrapped"].wrapped_metric.reset()

    def on_train_epoch_end(self):
        own_names = ("robust/suspects", "robust/unusual", "robust/rejected", "robust/weight")
        metrics = self.trainer.callback_metrics.items()
        values = {name: float(value) for name, value in metrics if not name.startswith(own_names)}
        self.history.append(values | {"lr": self.optimizers().param_groups[0]["lr"]})

    def train_dataloader(self):
        return DataLoader(range(1))

    def val_dataloader(self):
        return DataLoader(range(len(self.errors[0])))

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.1)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": plateau, "monitor": "loss"}}


def fit_scorer(module, names, robust, patience=EPOCHS):
    """Return what each rank has seen and decided, with the log and the verdict of rank 0."""
    savers = [ModelCheckpoint(make_shared_folder(), "{epoch}", monitor=name) for name in names]
    callbacks = [*savers, EarlyStopping(names[0], patience=patience), *([robust] if robust else [])]
    with capture_log() as lines:
        trainer = fit_on_ranks(module, {}, OPTIONS | {"num_sanity_val_steps": 0}, *callbacks)
    outcome = {
        "history": module.history,
        "calls": dict(module.calls),
        "epochs": trainer.current_epoch,
        "best": {saver.monitor: Path(saver.best_model_path).stem for saver in savers},
    }
    return gather_from_ranks(outcome), lines, robust and byzflow.make_verdict(robust)


def run_healthy_ranks(seed, is_protected):
    """The ranks differ in their numbers and sizes of batches, and in the scale of their heavy-tailed errors."""
    rng = np.random.default_rng([seed, get_rank()])
    sizes = rng.integers(1, 12, rng.integers(1, 4))
    scale = rng.lognormal(sigma=2)
    errors = [[torch.tensor(scale * rng.pareto(0.7, size)).float() for size in sizes] for _ in range(EPOCHS)]
    names = ["loss", "metric", "unsynced", "sum", "own method", "train_loss_epoch"]
    return fit_scorer(Scorer(errors), names, RobustDDP() if is_protected else None, patience=2)[0]


def get_honest_error(rank, epoch):
    return (1 + rank / 100) * (1 + abs(epoch - BEST_EPOCH) / 10)


def run_with_liar(liar, factors, prefix="robust/", excluded=()):
    """In each epoch, the liar multiplies its errors by a factor. It also claims a thousand times its samples."""
    rank = get_rank()
    own_factors = factors if rank == liar else [1] * EPOCHS
    errors = [[torch.full([2], get_honest_error(rank, epoch) * own_factors[epoch])] for epoch in range(EPOCHS)]
    module = Scorer(errors, 1000 if rank == liar else 1)
    names = [prefix + name for name in (*MEANS, *TOTALS, "train_loss_epoch")]
    return fit_scorer(module, names, RobustDDP(exclude_ranks=excluded))


class Communicating(Scorer):
    def validation_step(self, batch, index):
        self.own = torch.tensor(get_honest_error(get_rank(), self.current_epoch))
        self.computed.update(self.own[None], torch.zeros(1))
        self.log("same data", float(self.current_epoch), sync_dist=True, batch_size=1)
        self.log("loss", self.own, sync_dist=True, batch_size=1)
        if self.errors == "in step":
            self.log("in step", self.all_gather(self.own).mean(), batch_size=1)

    def on_validation_epoch_end(self):
        if self.errors == "derived":
            self.log("derived", self.computed.compute().sqrt())
        else:
            self.log("gathered", self.all_gather(self.own).mean().item(), sync_dist=True)
        self.log_dict({"own": self.own, "constant": 1.0, "robust/loss": -1.0}, sync_dist=True)

    def training_step(self, batch):
        return self.weight.square()

    def val_dataloader(self):
        return DataLoader(range(1))


def monitor_beside_collectives(name):
    """Return the last value of "robust/NAME", or the refusal."""
    module = Communicating(name)
    try:
        options = {"max_epochs": 3, "use_distributed_sampler": False}
        fit_on_ranks(module, {}, options, RobustDDP(), Monitor(f"robust/{name}"))
    except SpecError as error:
        return str(error)
    return module.history[-1][f"robust/{name}"]


class NegativeSquares(Communicating):
    """The last rank's state makes the pooled root NaN."""

    def validation_step(self, batch, index):
        super().validation_step(batch, index)
        self.root.update(self.own[None], torch.zeros(1))
        if get_rank() == RANKS - 1:
            self.root.sum_squared_error -= 100

    def on_validation_epoch_end(self):
        self.log("root", self.root.compute())
        self.root.reset()


def trim_undefined_root():
    module = NegativeSquares("root")
    module.root = tm.MeanSquaredError(squared=False)
    fit_on_ranks(module, {}, {"use_distributed_sampler": False}, RobustDDP(), Monitor("robust/root"))
    return module.history[-1]


class Tested(pl.LightningModule):
    __test__ = False

    def __init__(self):
        super().__init__()
        self.error = tm.MeanAbsoluteError()
        self.samples = tm.CatMetric(nan_strategy=0.0)

    def test_step(self, batch):
        if (batch < 0).any():
            raise IndexError("no such class")
        self.error.update(batch, 0 * batch)
        self.log_dict({"metric": self.error, "value": batch.mean()}, sync_dist=True)
        if (batch == 2).any():  # its state fits no other
            self.samples.update(torch.ones(1, 3))
        elif not self.samples.update_called:
            self.samples.update(torch.ones(1, 2))

    def on_test_epoch_end(self):
        self.samples.compute()

    validation_step = test_step


class Unreadable(list):
    def __getitem__(self, index):
        if index == 1:
            raise OSError("no such file")
        return super().__getitem__(index)


def evaluate(stage, aggregator, fault):
    """Return each rank's scores or the type of its error, and the log. A sample of rank 1 is bad."""
    samples = torch.ones(16)
    samples[1] = {"NaN": math.nan, "hard": 161.0, "shape": 2.0}.get(fault, -1.0)
    loader = DataLoader(Unreadable(samples) if fault == "loader" else samples, 4)
    callbacks = [RobustDDP(aggregator)]
    trainer = pl.Trainer(accelerator="cpu", devices=RANKS, strategy="ddp", callbacks=callbacks, **QUIET_OPTIONS)
    with capture_log() as lines:
        try:
            (outcome,) = getattr(trainer, stage)(Tested(), loader, verbose=False)
        except Exception as error:
            outcome = type(error).__name__
    return gather_from_ranks(outcome), "\n".join(lines)


class Reader(pl.Callback):
    monitor = "robust/loss"

    def __init__(self):
        self.seen = {"loss": [], "robust/loss": [], "train_loss_epoch": []}

    def on_validation_epoch_end(self, trainer, module):
        for name in ("loss", "robust/loss"):
            self.seen[name].append(float(trainer.callback_metrics[name]))

    def on_train_epoch_end(self, trainer, module):
        self.seen["train_loss_epoch"].append(float(trainer.callback_metrics["train_loss_epoch"]))


def read_in_callback():
    """All ranks improve by 0.01 an epoch. Those after the first two are not finite."""
    error = get_rank() + 1 if get_rank() < 2 else math.nan
    reader = Reader()
    module = Scorer([[torch.full([2], error - epoch / 100)] for epoch in range(3)])
    options = {"max_epochs": 3, "use_distributed_sampler": False, "num_sanity_val_steps": 0}
    fit_on_ranks(module, {}, options, reader, RobustDDP())
    return reader.seen
