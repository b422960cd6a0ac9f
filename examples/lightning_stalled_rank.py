"""A rank hangs once, and the job resumes at the same step:

    export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1
    torchrun --standalone --nproc-per-node=3 --max-restarts=1 examples/lightning_stalled_rank.py

With --kill, rank 0 is killed instead. With --validation, that happens in the validation after the last step.
"""

import os
import signal
import sys
import time

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from torch.utils.data import DataLoader, TensorDataset, random_split

from byzflow_lightning import RobustDDP


class Classifier(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(8, 2)

    def on_train_start(self):
        self.print(f"the training starts at step {self.global_step}")

    def fail_at(self, step):
        if self.global_step == step and self.trainer.ckpt_path is None:  # not after the restart
            if "--kill" in sys.argv and self.global_rank == 0:
                os.kill(os.getpid(), signal.SIGKILL)
            if "--kill" not in sys.argv and self.global_rank == 1:
                time.sleep(3600)  # as in a read from a lost mount

    def training_step(self, batch, index):
        if "--validation" not in sys.argv:
            self.fail_at(25)
        return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch, index):
        self.fail_at(60)
        self.log("val_loss", torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


if __name__ == "__main__":
    pl.seed_everything(0)
    features = torch.randn(1200, 8)
    training, validation = random_split(TensorDataset(features, (features[:, 0] > 0).long()), [960, 240])
    best = ModelCheckpoint("checkpoints", monitor="robust/val_loss")  # OnExceptionCheckpoint disables the default
    devices = int(os.environ.get("LOCAL_WORLD_SIZE", "3"))
    trainer = pl.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=devices,
        num_nodes=int(os.environ.get("WORLD_SIZE", devices)) // devices,
        max_steps=60,
        enable_progress_bar=False,
        callbacks=[RobustDDP(stall_timeout=15), OnExceptionCheckpoint("rescue"), best],
    )
    # After a stall, this resumes from the file in rescue/.
    trainer.fit(Classifier(), DataLoader(training, batch_size=16, shuffle=True), DataLoader(validation, batch_size=16))
    if trainer.is_global_zero:
        print(f"the training ends at step {trainer.global_step}, and the best model is {best.best_model_path}")
