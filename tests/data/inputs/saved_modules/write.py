"""Save a module during `fit` under RobustDDP: `python write.py FILE`, with the Python of a release."""

import os
import sys
import tempfile

import lightning.pytorch as pl
import torch
from lightning.pytorch.demos.boring_classes import ManualOptimBoringModel

from byzflow_lightning import RobustDDP


class Save(pl.Callback):
    def on_train_epoch_end(self, trainer, module):
        torch.save({"module": module, "output": module(torch.ones(1, 32)).detach()}, sys.argv[1])


os.environ |= {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "localhost", "MASTER_PORT": "0"}
with tempfile.TemporaryDirectory() as folder:
    torch.distributed.init_process_group("gloo", init_method=f"file://{folder}/store", rank=0, world_size=1)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    callbacks = [RobustDDP("mean"), Save()]
    trainer = pl.Trainer(accelerator="cpu", strategy="ddp", devices=1, max_steps=2, callbacks=callbacks, **quiet)
    trainer.fit(ManualOptimBoringModel())
