"""Print the CPU seconds of a Trainer's steps as JSON. The ranks are forks, so this runs in a process of its own."""

import json
import logging
import os
import sys
import tempfile
import warnings
from functools import partial

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from lightning.pytorch import LightningModule
from torch import Tensor, nn

from benchmarks.lightning.host_time import time_fit
from byzflow_lightning import RobustDDP

FEATURES = 20


class Autoencoder(LightningModule):
    """Two layers of about so many parameters. It logs its loss."""

    def __init__(self, numbers: int) -> None:
        super().__init__()
        width = numbers // (2 * FEATURES + 1)
        self.layers = nn.Sequential(nn.Linear(FEATURES, width), nn.Tanh(), nn.Linear(width, FEATURES))

    def training_step(self, samples: Tensor) -> Tensor:
        loss = nn.functional.mse_loss(self.layers(samples), samples)
        self.log("loss", loss)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 0.01)


def run_rank(rank: int, folder: str, ranks: int, steps: int, numbers: int, is_robust: int) -> None:
    os.environ["LOCAL_RANK"] = str(rank)  # so Lightning starts no processes
    os.chdir(folder)
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=ranks)
    callbacks = [RobustDDP(exchangeable=True)] if is_robust else []
    draw_samples = partial(torch.randn, FEATURES)
    seconds = torch.tensor(time_fit(Autoencoder(numbers), draw_samples, callbacks, steps))
    dist.all_reduce(seconds)
    if rank == 0:
        print(json.dumps((seconds / ranks).tolist()), flush=True)
    dist.barrier()
    os._exit(0)  # a thread of gloo can abort the process while the interpreter ends


if __name__ == "__main__":
    ranks, *others = map(int, sys.argv[1:])
    with tempfile.TemporaryDirectory() as folder:
        mp.start_processes(run_rank, (folder, ranks, *others), ranks, start_method="fork")
