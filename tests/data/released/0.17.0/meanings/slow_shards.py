"""The history of ranks with FSDP, and a database of `byzflow benchmark --tasks`."""

import sqlite3
from contextlib import closing
from unittest import mock

import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.fsdp import FSDPModule, fully_shard

from byzflow_lightning import RobustDDP

from .lightning_tools import Slope, make_loader, make_trainer
from .slow_ranks import GRADIENTS
from .tools import program, read_output, run_on_ranks

BENCHMARK = "benchmark", "median", "--tasks=1", "--on=thread:", "--jobs=1"


class Sharded(Slope):
    def __init__(self):
        super().__init__(momentum=0.5)  # Lightning cannot load an optimizer without state
        del self.w
        self.layer = torch.nn.Linear(2, 3, bias=False)
        torch.nn.init.zeros_(self.layer.weight)

    def configure_model(self):
        if not isinstance(self.layer, FSDPModule):
            fully_shard(self.layer, mesh=self.device_mesh["data_parallel"])

    def forward(self, batch):
        return (self.layer(batch) + 0).sum()  # FSDP warns of a view


def fit(rank, steps, checkpoint=None):
    """Rank 2 is faulty before the checkpoint, and healthy after it."""
    module = Sharded()
    callback = RobustDDP("auto", f=1, exchangeable=True)
    strategy = ModelParallelStrategy(3, 1, save_distributed_checkpoint=False)
    ranks = {"strategy": strategy, "devices": 3, "use_distributed_sampler": False}
    trainer = make_trainer(max_steps=steps, callbacks=[callback], **ranks)
    gradient = GRADIENTS[rank] if checkpoint is None else [rank + 1.0, 1.0]
    trainer.fit(module, make_loader([gradient] * 30), ckpt_path=checkpoint)
    if checkpoint is None:
        trainer.save_checkpoint("fsdp.ckpt")
    return callback.reducer.audit.weights


def read_metrics():
    with closing(sqlite3.connect("benchmark.db")) as database:
        return set(database.execute("SELECT * FROM metric"))


def store():
    run_on_ranks(lambda rank: fit(rank, 30))
    read_output(*BENCHMARK)


@program
def sharded_rank_stays_excluded():
    return {"weights": run_on_ranks(lambda rank: fit(rank, 32, "fsdp.ckpt"))[0]}


@program
def sharded_rank_starts_afresh_on_another_host():
    def resume(rank):
        with mock.patch("socket.gethostname", return_value="replacement" if rank == 2 else "localhost"):
            return fit(rank, 32, "fsdp.ckpt")

    return {"weights": run_on_ranks(resume)[0]}


@program
def benchmark_keeps_its_runs():
    before = read_metrics()
    read_output(*BENCHMARK)
    return {"stored": len(before), "lost": len(before - read_metrics())}
