"""Three ranks train on the CPU, and one computes NaN in step 12: python examples/lightning_broken_rank.py"""

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader

from byzflow_lightning import RobustDDP


class Sum(pl.LightningModule):
    """Learn the sum of eight numbers."""

    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(8, 1)

    def training_step(self, x, index):
        loss = (self.net(x) - x.sum(1, keepdim=True)).square().mean()
        is_broken = self.global_rank == 2 and self.global_step == 12
        return loss * torch.nan if is_broken else loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)


if __name__ == "__main__":
    torch.manual_seed(0)
    module, numbers = Sum(), torch.randn(4800, 8)
    trainer = pl.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=3,
        max_epochs=1,
        enable_checkpointing=False,
        enable_model_summary=False,
        enable_progress_bar=False,
        callbacks=[RobustDDP("auto", f=1)],  # without it, the model becomes NaN
    )
    trainer.fit(module, DataLoader(numbers, batch_size=32))
    if trainer.is_global_zero:
        print(f"3 + 4 = {module.net(torch.tensor([3.0, 4, 0, 0, 0, 0, 0, 0])).item():.1f}")
