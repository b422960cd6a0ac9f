"""Scores with a corrupt rank 2: in a test, with false reports in a training, and with a state that fits no other."""

import json
import logging
from logging.handlers import BufferingHandler
from pathlib import Path

import lightning.pytorch as pl
import torch
import torchmetrics as tm
from lightning.pytorch.demos.boring_classes import BoringModel

from byzflow_lightning import RobustDDP
from tests.lightning.rank_training import QUIET_OPTIONS, get_rank


class MisjudgedError(tm.MeanSquaredError):
    """If it `lies`, rank 2 clears itself and blames the rank that it judges."""

    lies = False

    def compute(self):
        error = self.sum_squared_error / self.total
        return 101 - error if self.lies and get_rank() == 2 else error


class Scorer(BoringModel):
    def __init__(self):
        super().__init__()
        self.error = MisjudgedError()
        self.samples = tm.CatMetric(nan_strategy=0.0)
        self.results = {}

    def validation_step(self, batch, index):
        is_corrupt = get_rank() == 2
        self.error.lies = not self.trainer.testing
        self.error.update(torch.tensor([10.0 if is_corrupt else 1.0]), torch.zeros(1))
        self.samples.update(torch.ones(1, 2 + is_corrupt))
        self.results[self.trainer.state.fn.value] = float(self.error.compute())
        self.results["samples"] = self.samples.compute().tolist()
        self.error.reset()
        self.samples.reset()

    test_step = validation_step


def main(arguments):
    handler = BufferingHandler(1000)
    logging.getLogger("byzflow_lightning").addHandler(handler)
    limits = {f"limit_{stage}_batches": 1 for stage in ("train", "val", "test")}
    options = QUIET_OPTIONS | limits | {"max_epochs": 1, "num_sanity_val_steps": 0}
    trainer = pl.Trainer(accelerator="cpu", devices=3, strategy="ddp", callbacks=[RobustDDP("auto", f=1)], **options)
    scorer = Scorer()
    trainer.fit(scorer)
    trainer.test(scorer, verbose=False)
    if get_rank() == 0:
        log = "\n".join(record.getMessage() for record in handler.buffer)
        Path(arguments[0]).write_text(json.dumps(scorer.results | {"log": log}))
