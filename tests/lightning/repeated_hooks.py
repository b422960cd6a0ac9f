"""Run by four ranks: a validation with one hard sample, whose hooks change more than the module's attributes."""

from copy import deepcopy
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader

from byzflow_lightning import RobustDDP
from tests.lightning.rank_training import build_seeded, fit_on_ranks, get_rank, make_shared_folder
from tests.lightning.twins.harness import gather_from_ranks

LOSSES = []


class Regression(pl.LightningModule):
    def __init__(self, folder, liar):
        super().__init__()
        self.net = nn.Linear(1, 1)
        self.path = Path(folder, str(get_rank()))
        self.factor = 30 if get_rank() == liar else 1
        self.history = []

    def training_step(self, batch):
        return self.net(batch).square().mean()

    def validation_step(self, batch, index):
        loss = self.factor * (batch + self.net(batch) / 100).mean()
        self.log("loss", loss, sync_dist=True)
        return loss

    def on_validation_end(self):
        self.history += [float(self.trainer.callback_metrics["loss"]), self.net.bias.item(), *self.read_state()]

    def read_state(self):
        return []

    def train_dataloader(self):
        return DataLoader(torch.ones(8, 1), shuffle=True)

    def val_dataloader(self):
        samples = 1 + torch.arange(32.0)[:, None] / 1000
        samples[1] = 200
        return DataLoader(samples, 4)

    def configure_optimizers(self):
        return torch.optim.SGD(self.net.parameters(), 0.1)


class SwapsValues(Regression):
    def __init__(self, *args):
        super().__init__(*args)
        self.average = deepcopy(self.net).requires_grad_(False)

    def swap(self, first, second):
        kept = first.detach().clone()
        first.data.copy_(second)
        second.data.copy_(kept)

    def on_validation_epoch_start(self):
        for pair in zip(self.net.parameters(), self.average.parameters(), strict=True):
            self.swap(*pair)

    on_validation_epoch_end = on_validation_epoch_start


class SwapsMemory(SwapsValues):
    def swap(self, first, second):
        first.data, second.data = second.data, first.data


class KeepsSums(Regression):
    def __init__(self, *args):
        super().__init__(*args)
        self.sums = {"loss": torch.zeros(())}
        self.predictions = np.zeros(1 << 18)
        LOSSES.clear()

    def on_validation_batch_end(self, loss, batch, index):
        self.sums["loss"] += loss
        LOSSES.append(float(loss))
        self.predictions[index] = loss

    def read_state(self):
        return [float(self.sums["loss"]), sum(LOSSES), self.predictions.sum()]


class WritesText(Regression):
    def validation_step(self, batch, index):
        if index == 0:  # the batch with the hard sample
            self.path.write_text(str(float(batch.sum())))
        super().validation_step(batch, index)

    def read_state(self):
        return [float(self.path.read_text())]


class SavesTensors(Regression):
    def on_validation_batch_end(self, loss, batch, index):
        torch.save(loss, self.path)

    def read_state(self):
        return [float(torch.load(self.path))]


class SavesCheckpoints(Regression):
    def validation_step(self, batch, index):
        self.loss = batch.mean() + (self.loss if index else 0)

    def on_validation_epoch_end(self):
        self.trainer.save_checkpoint(self.path.with_name("last.ckpt"))
        self.log("loss", self.factor * self.loss, sync_dist=True)


def train(name, is_robust, liar=None):
    """Return what each rank has seen after each of two epochs."""
    folder = make_shared_folder()
    module = build_seeded(lambda: globals()[name](folder, liar))
    fit_on_ranks(module, {}, {"max_epochs": 2, "num_sanity_val_steps": 0}, *[RobustDDP()] * is_robust)
    return gather_from_ranks(module.history)
