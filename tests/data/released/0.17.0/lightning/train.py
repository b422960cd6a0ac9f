"""Train a small module with VirtualWorkers, or on two ranks with DDP or FSDP, from a checkpoint or from the start.

python train.py workers|ddp|fsdp|faulty STEPS [--from FILE] [--save FILE]

`faulty` is DDP on three ranks, of which one sends NaN. It writes faults.jsonl.
"""

import argparse
import socket

import lightning.pytorch as pl
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.utils.data import DataLoader, TensorDataset

from byzflow_lightning import RobustDDP, VirtualWorkers


class Small(pl.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.net = torch.nn.Linear(4, 2)

    def training_step(self, batch: list[torch.Tensor], index: int) -> torch.Tensor:
        return torch.nn.functional.cross_entropy(self.net(batch[0]) + 0, batch[1])  # FSDP warns of a view

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


class Sharded(Small):
    def configure_model(self) -> None:
        from torch.distributed.fsdp import FSDPModule, fully_shard

        if not isinstance(self.net, FSDPModule):
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])


class Faulty(Small):
    def training_step(self, batch: list[torch.Tensor], index: int) -> torch.Tensor:
        return super().training_step(batch, index) * (torch.nan if self.global_rank == 2 else 1.0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=["workers", "ddp", "fsdp", "faulty"])
    parser.add_argument("steps", type=int)
    parser.add_argument("--from", dest="begin")
    parser.add_argument("--save")
    given = parser.parse_args()
    if given.kind == "workers":
        options = {"devices": 1, "callbacks": [VirtualWorkers(4, 1, "backdoor(scale=3)", "momentum | median")]}
    elif given.kind == "ddp":
        options = {"strategy": "ddp", "devices": 2, "callbacks": [RobustDDP("momentum | mean")]}
    elif given.kind == "faulty":
        socket.gethostname = lambda: "localhost"  # so that the file names no real machine
        options = {"strategy": "ddp", "devices": 3, "callbacks": [RobustDDP("median", f=1, audit_file="faults.jsonl")]}
    else:
        strategy = ModelParallelStrategy(2, 1, save_distributed_checkpoint=False)
        options = {"strategy": strategy, "devices": 2, "callbacks": [RobustDDP("mean")]}
    x = torch.linspace(-1, 1, 128).reshape(32, 4)
    data = DataLoader(TensorDataset(x, torch.arange(32) % 3 // 2), batch_size=16)
    trainer = pl.Trainer(
        accelerator="cpu", max_steps=given.steps, max_epochs=-1, logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False, **options,
    )  # fmt: skip
    module = {"fsdp": Sharded, "faulty": Faulty}.get(given.kind, Small)()
    trainer.fit(module, data, ckpt_path=given.begin)
    if given.save:
        trainer.save_checkpoint(given.save)
    weight = module.net.weight.full_tensor() if given.kind == "fsdp" else module.net.weight
    if trainer.is_global_zero:
        print("weights", *weight.flatten().tolist())
