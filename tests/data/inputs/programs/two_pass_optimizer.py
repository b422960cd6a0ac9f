"""A user trains with sharpness-aware minimisation under manual optimization, and adds RobustDDP.

Such optimizers have two methods in the place of `step`. The data of the three ranks have the slopes 1, 2 and 3.
Right: the ranks train one model, as with plain DDP, so each rank ends with a slope of about 2.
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


class TwoPass(torch.optim.Optimizer):
    """Climbs a little along the gradient, and descends by the gradient found there."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})
        self.inner = torch.optim.SGD(self.param_groups, lr=lr)

    @torch.no_grad()
    def climb(self):
        for p in self.param_groups[0]["params"]:
            self.state[p]["before"] = p.clone()
            p += 0.01 * p.grad.sign()

    @torch.no_grad()
    def descend(self):
        for p in self.param_groups[0]["params"]:
            p.copy_(self.state[p]["before"])
        self.inner.step()


class Line(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.slope = torch.nn.Parameter(torch.zeros(()))
        self.register_buffer("slopes", torch.zeros(3))
        self.automatic_optimization = False

    def training_step(self, x, index):
        optimizer = self.optimizers()
        for move in (optimizer.climb, optimizer.descend):
            optimizer.zero_grad()
            self.manual_backward((self.slope * x - (self.global_rank + 1) * x).square().mean())
            move()

    def on_train_end(self):
        self.slopes = self.all_gather(self.slope.detach())

    def configure_optimizers(self):
        return TwoPass(self.parameters(), lr=0.1)


module = Line()
pl.Trainer(
    accelerator="cpu",
    devices=3,
    strategy=DDPStrategy(start_method="fork"),
    callbacks=[RobustDDP("mean")],
    max_epochs=1,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
).fit(module, DataLoader(torch.ones(90)))
print("slope on each rank (right: the same, about 2):", module.slopes.tolist())
raise SystemExit(not (len(module.slopes.unique()) == 1 and abs(module.slopes[0] - 2) < 0.05))
