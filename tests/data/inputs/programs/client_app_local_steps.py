"""A user gives each Flower client the same number of local steps: `client_app(trainer={"max_steps": 20})`.

The clients have 2, 4 and 30 batches. In Lightning, `Trainer(max_steps=20)` makes 20 steps, over as many epochs as needed.
Right: each client makes 20 steps.
"""

import logging
import warnings

import lightning.pytorch as pl
import torch
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg
from torch.utils.data import DataLoader

from byzflow_flower import LocalGrid, Robust
from byzflow_lightning import client_app

logging.disable(logging.WARNING)
warnings.simplefilter("ignore")
BATCHES, steps = (2, 4, 30), []


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(1, 1)

    def training_step(self, x, index):
        return self.net(x).square().mean()

    def on_train_end(self):
        steps.append(self.global_step)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class Data(pl.LightningDataModule):
    def __init__(self, batches):
        super().__init__()
        self.batches = batches

    def train_dataloader(self):
        return DataLoader(torch.ones(4 * self.batches, 1), batch_size=4)


app = client_app(
    module=lambda context: Model(),
    datamodule=lambda context: Data(BATCHES[context.node_config["partition-id"]]),
    trainer={"max_steps": 20},
)
grid = LocalGrid(dict.fromkeys(range(3), app))
Robust(FedAvg(fraction_evaluate=0.0), f=1).start(
    grid=grid, initial_arrays=ArrayRecord(Model().state_dict()), num_rounds=1
)
print("steps of the clients (right: 20 each):", sorted(steps))
raise SystemExit(steps != [20] * 3)
