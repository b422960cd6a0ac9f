"""A compiled module with manual optimization, whose step calls the backward pass and the optimizer."""

import lightning.pytorch as pl
import torch
import torch.distributed as dist

from byzflow_lightning import RankWatch, RobustDDP


class ManualModule(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.net = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        self.optimizers().zero_grad()
        self.manual_backward(self.net(batch).square().mean())
        self.optimizers().step()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def train_compiled_modules():
    """Return the weights of plain DDP, and those with each callback."""
    weights = []
    for callbacks in ([], [RankWatch()], [RobustDDP("mean")]):
        torch.manual_seed(0)
        module = ManualModule()
        trainer = pl.Trainer(
            accelerator="cpu", devices=dist.get_world_size(), strategy="ddp", max_steps=3, callbacks=callbacks,
            logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
        )  # fmt: skip
        trainer.fit(torch.compile(module, backend="eager"), torch.utils.data.DataLoader(torch.randn(18, 4), 2))
        weights.append(module.net.weight.detach())
    return weights
