"""A user trains with RobustDDP a model that has BatchNorm, and a causal mask with -inf as a buffer.

The inputs have mean 5 and variance 4.
Right: BatchNorm learns these statistics, as it does without the mask, and the mask stays as it is.
"""

import logging
import warnings

import lightning.pytorch as pl
import torch
from lightning.pytorch.strategies import DDPStrategy
from torch.utils.data import DataLoader

from byzflow_lightning import RobustDDP

logging.disable(logging.INFO)
warnings.simplefilter("ignore")
MASK = torch.full((4, 4), -torch.inf).triu(1)


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.norm = torch.nn.BatchNorm1d(4)
        self.scores = torch.nn.Parameter(torch.zeros(4, 4))
        self.register_buffer("mask", MASK.clone())

    def training_step(self, x, index):
        return (self.norm(x) @ (self.scores + self.mask).softmax(1).T).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


torch.manual_seed(0)
module = Model()
pl.Trainer(
    accelerator="cpu",
    devices=3,
    strategy=DDPStrategy(start_method="fork"),
    callbacks=[RobustDDP(f=1)],
    max_epochs=1,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
).fit(module, DataLoader(5 + 2 * torch.randn(3 * 64 * 40, 4), batch_size=64))
mean, variance = float(module.norm.running_mean.mean()), float(module.norm.running_var.mean())
print(f"running mean {mean:.2f} (right: about 5), running variance {variance:.2f} (right: about 4)")
raise SystemExit(not (abs(mean - 5) < 0.4 and abs(variance - 4) < 0.6 and module.mask.equal(MASK)))
