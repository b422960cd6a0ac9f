"""Run under torchrun by test_torchrun_restart.py: the last rank dies once, in the third epoch."""

import os
import sys
from pathlib import Path

import lightning.pytorch as pl
from lightning.pytorch.callbacks import ModelCheckpoint

from byzflow_lightning import RobustDDP
from tests.lightning.model import Net


class NetThatCrashesOnce(Net):
    def on_train_epoch_start(self) -> None:
        first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
        if first and self.current_epoch == 2 and self.global_rank == self.trainer.world_size - 1:
            os._exit(1)


if __name__ == "__main__":
    folder = Path(sys.argv[1])
    trainer = pl.Trainer(
        accelerator="cpu", strategy="ddp", devices=int(os.environ["WORLD_SIZE"]), max_epochs=4, logger=False,
        callbacks=[RobustDDP("mean"), ModelCheckpoint(folder, save_last=True)], enable_progress_bar=False,
    )  # fmt: skip
    trainer.fit(NetThatCrashesOnce(), ckpt_path="last")
    if trainer.is_global_zero:
        (folder / "restarts_and_steps").write_text(f"{os.environ['TORCHELASTIC_RESTART_COUNT']} {trainer.global_step}")
