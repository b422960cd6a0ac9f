"""Save checkpoints whose hyperparameters hold callbacks: `python write.py FOLDER`, with the Python of a release.

`callbacks` are those of the running Trainer, and `unused` has the others that the release offers.
"""

import os
import socket
import sys

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader

import byzflow
import byzflow_lightning
from byzflow_lightning import RankWatch, RobustDDP, RobustDDPStrategy, VirtualWorkers

VERSION = tuple(map(int, byzflow.__version__.split(".")[:2]))
PEERS = ["127.0.0.1:9000", "127.0.0.1:9001", "127.0.0.1:9002"]


class Module(pl.LightningModule):
    """Rank 2 has no usable gradient."""

    def __init__(self, callbacks, unused):
        super().__init__()
        self.save_hyperparameters(logger=False)
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(2, 2)

    def training_step(self, batch, index):
        loss = torch.nn.functional.cross_entropy(self.layer(batch[0]), batch[1])
        return loss * torch.nan if self.global_rank == 2 else loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Saver(pl.callbacks.ModelCheckpoint):
    def state_dict(self):
        return {}  # it would hold absolute paths


def make_loader():
    return DataLoader([*zip(torch.arange(96.0).reshape(48, 2).cos(), torch.arange(48) % 2, strict=True)], 4)


def save(name, callbacks, unused, **options):
    saver = Saver(".", name, every_n_train_steps=2, enable_version_counter=False)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = pl.Trainer(accelerator="cpu", max_steps=2, callbacks=[*callbacks, saver], **quiet, **options)
    trainer.fit(Module(callbacks, unused), make_loader())


if __name__ == "__main__":
    os.makedirs(sys.argv[1], exist_ok=True)
    os.chdir(sys.argv[1])
    socket.gethostname = lambda: "localhost"
    callbacks = [RobustDDP("median", f=1, max_errors=7), RankWatch(1)]
    unused = {"ddp": RobustDDP("median", f=1), "watch": RankWatch(1)}
    unused["strategy"] = RobustDDPStrategy("median", f=1, start_method="fork")
    if hasattr(byzflow_lightning, "RobustGossip"):
        unused["gossip"] = byzflow_lightning.RobustGossip(PEERS, 1, every_n_steps=2)
    if hasattr(byzflow_lightning, "AttackedGossip"):
        unused["attacked gossip"] = byzflow_lightning.AttackedGossip(PEERS, 2, "sign_flip", every_n_steps=2)
    if hasattr(byzflow_lightning, "AttackedDDP"):
        attacked = [RobustDDP("median", f=1), byzflow_lightning.AttackedDDP("backdoor", ranks=[1])]
        save("attacked", attacked, {}, strategy="ddp_fork", devices=4)
    if VERSION >= (0, 4):
        unused["auto"] = RobustDDP("auto", f=1)
        unused["auto workers"] = VirtualWorkers(4, 1, "sign_flip", "auto")
    if VERSION >= (0, 8):  # before, these callbacks could not be pickled during `fit`
        save("ranks", callbacks, {}, strategy="ddp_fork", devices=4)
    save("workers", [VirtualWorkers(4, 1, "backdoor", "momentum | median", momentum=0.5)], unused)
    if os.path.exists("faults.jsonl"):
        os.remove("faults.jsonl")
