"""Modules whose steps can be followed by hand."""

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader


class Slope(pl.LightningModule):
    """Has the loss w * mean(batch), from w = 0. So a step of plain SGD subtracts 0.1 * mean(batch)."""

    def __init__(self, momentum=0.0, size=1):
        super().__init__()
        self.w, self.momentum = torch.nn.Parameter(torch.zeros(size)), momentum

    def forward(self, batch):
        return (self.w * batch.mean(0)).sum()

    def training_step(self, batch, index):
        return self(batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=self.momentum)


class Scheduled(Slope):
    """Halves its step size after each step."""

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5), "interval": "step"}]


def make_loader(values, batch_size=1):
    return DataLoader(torch.tensor(values, dtype=torch.float32).reshape(len(values), -1), batch_size)


def make_trainer(**options):
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    return pl.Trainer(**{"accelerator": "cpu", "devices": 1} | quiet | options)
