"""Four ranks learn handwritten digits, and one of them is malicious: python examples/lightning_ddp.py"""

import lightning.pytorch as pl
import torch
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, TensorDataset

from byzflow_lightning import AttackedDDP, RobustDDP


class Digits(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 10))

    def training_step(self, batch, index):
        return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


if __name__ == "__main__":
    digits = load_digits()
    pictures, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)
    module = Digits()
    callbacks = [AttackedDDP("ipm(tau=10)", ranks=[3]), RobustDDP()]
    trainer = pl.Trainer(accelerator="cpu", strategy="ddp", devices=4, max_epochs=5, callbacks=callbacks)
    trainer.fit(module, DataLoader(TensorDataset(pictures[:1400], labels[:1400]), batch_size=16, shuffle=True))
    if trainer.is_global_zero:
        right = module.net(pictures[1400:]).argmax(1) == labels[1400:]
        print(f"accuracy {right.float().mean():.0%}")
