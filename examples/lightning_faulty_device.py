"""Three ranks train on the CPU, and one device makes small errors: python examples/lightning_faulty_device.py"""

import lightning.pytorch as pl
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader

from byzflow_lightning import RobustDDP


class Sum(pl.LightningModule):
    """Learn the sum of eight numbers."""

    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.GELU(), torch.nn.Linear(32, 1))

    def training_step(self, x, index):
        return (self.net(x) - x.sum(1, keepdim=True)).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)


class FaultyDevice(TorchDispatchMode):
    """Simulate the hardware: on rank 2, from step 25 on, every 32nd value of a matrix product is 1% too large."""

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        if operator == torch.ops.aten.addmm.default and trainer.global_rank == 2 and trainer.global_step >= 25:
            result.view(-1)[::32] *= 1.01
        return result


if __name__ == "__main__":
    torch.manual_seed(0)
    trainer = pl.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=3,
        max_epochs=1,
        enable_checkpointing=False,
        enable_model_summary=False,
        enable_progress_bar=False,
        callbacks=[RobustDDP("auto", f=1, replay_every=20)],  # without replays, no rank stands out
    )
    with FaultyDevice():
        trainer.fit(Sum(), DataLoader(torch.randn(4800, 8), batch_size=32))
