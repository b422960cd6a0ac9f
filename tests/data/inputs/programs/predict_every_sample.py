"""A user calls `predict` on a Trainer with RobustDDP: three ranks, batches of 16, and 97 or 98 samples.

Lightning repeats no sample in `predict`, so some ranks have one batch more than others.
Right: each sample is predicted once, as with plain DDP.
"""

import logging
import tempfile
import warnings
from pathlib import Path

import lightning.pytorch as pl
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader

from byzflow_lightning import RobustDDP

logging.disable(logging.WARNING)
warnings.simplefilter("ignore")


class Model(pl.LightningModule):
    def __init__(self, folder):
        super().__init__()
        self.net, self.folder = torch.nn.Linear(1, 1), folder

    def predict_step(self, ids, index):
        for each, value in zip(ids.tolist(), self.net(ids[:, None].float()), strict=True):
            with Path(self.folder, f"{self.global_rank}.csv").open("a") as file:
                print(each, float(value), sep=",", file=file)


def predicted(samples):
    with tempfile.TemporaryDirectory() as folder:
        pl.Trainer(
            accelerator="cpu",
            devices=3,
            strategy=DDPStrategy(start_method="fork"),
            callbacks=[RobustDDP(f=1)],
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
        ).predict(Model(folder), DataLoader(torch.arange(samples), batch_size=16), return_predictions=False)
        return sorted(int(line.split(",")[0]) for file in Path(folder).iterdir() for line in file.read_text().split())


right = True
for samples in (97, 98):
    try:
        found = predicted(samples)
        print(f"{len(found)} of {samples} samples were predicted")
    except Exception as error:
        found = []
        print(f"{samples} samples:", str(error).strip().splitlines()[-1])
    right &= found == list(range(samples))
raise SystemExit(not right)
