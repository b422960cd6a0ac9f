"""A user tests with RobustDDP on three sound ranks, and counts with torchmetrics: a confusion matrix, and the errors.

The metrics are called, `metric(...)`, as torchmetrics' manual shows. Of 600 samples, 120 are wrong, 40 on each rank.
Right: the matrix counts 600 samples, and the logged sum is 120, as with plain DDP, and as with `metric.update(...)`.
"""

import logging
import warnings

import lightning.pytorch as pl
import torch
import torchmetrics
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader

from byzflow_lightning import RobustDDP

logging.disable(logging.INFO)
warnings.simplefilter("ignore")


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(1, 1)
        self.matrix, self.errors = torchmetrics.ConfusionMatrix("binary"), torchmetrics.SumMetric()

    def test_step(self, ids, index):
        label = ids % 2
        guess = torch.where(ids % 5 == 0, 1 - label, label)
        self.matrix(guess, label)
        self.errors((guess != label).sum())
        self.log("errors", self.errors)

    def on_test_epoch_end(self):
        self.log("samples", float(self.matrix.compute().sum()))


(found,) = pl.Trainer(
    accelerator="cpu",
    devices=3,
    strategy=DDPStrategy(start_method="fork"),
    callbacks=[RobustDDP(f=1)],
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
).test(Model(), DataLoader(torch.arange(600), batch_size=20), verbose=False)
print(f"samples in the matrix {found['samples']:.0f} (right: 600), errors {found['errors']:.0f} (right: 120)")
raise SystemExit(not (abs(found["samples"] - 600) < 1 and abs(found["errors"] - 120) < 1))
