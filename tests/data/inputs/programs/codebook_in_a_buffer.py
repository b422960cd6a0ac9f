"""A user trains vector quantisers with RobustDDP. A codebook is a buffer: taken from the first batch, then a running mean.

Nobody is malicious or broken. Each of six quantisers has 8 codes, for data in 8 tight clusters.
Right: as with plain DDP, each cluster has its code, and each squared error is about 0.08, that of the noise.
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


class Quantisers(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.decoder = torch.nn.Linear(8, 8)
        self.register_buffer("books", torch.zeros(6, 8, 8))

    def training_step(self, batch, index):
        loss = 0
        for codes, x in zip(self.books, batch.unbind(1), strict=True):
            if self.global_step == 0:  # samples that lie far from each other
                chosen = [x[0]]
                while len(chosen) < 8:
                    chosen.append(x[torch.cdist(x, torch.stack(chosen)).amin(1).argmax()])
                codes.copy_(torch.stack(chosen))
            nearest = torch.cdist(x, codes).argmin(1)
            for code in nearest.unique():
                codes[code].lerp_(x[nearest == code].mean(0), 0.1)
            loss += (self.decoder(codes[nearest]) - x).square().mean()
        return loss / 6

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


torch.manual_seed(0)
data = 10 * torch.eye(8)[torch.randint(8, (3 * 64 * 50, 6))] + 0.1 * torch.randn(3 * 64 * 50, 6, 8)
module = Quantisers()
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
).fit(module, DataLoader(data, batch_size=64))
errors = torch.cdist(data.transpose(0, 1), module.books).amin(2).square().mean(1)
print("squared errors (right: about 0.08 each):", [round(each, 2) for each in errors.tolist()])
raise SystemExit(not errors.max() < 0.5)
