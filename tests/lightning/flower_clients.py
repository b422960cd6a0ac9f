"""A module and data for `client_app`, and the messages that a server exchanges with it."""

import warnings
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from tests.lightning.small_models import PACKAGES, make_module, make_network, make_samples

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # what Flower's own dependencies deprecate
    from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
    from flwr.clientapp import ClientApp
    from flwr.serverapp.strategy import FedAvg

    from byzflow_flower import LocalGrid, Robust, reveal_partition
    from byzflow_lightning import client_app, collect_trained_arrays

# Tests import these from here, so that one place filters the warnings.
__all__ = [
    "ArrayRecord",
    "ClientApp",
    "ConfigRecord",
    "Context",
    "FedAvg",
    "LocalGrid",
    "Message",
    "RecordDict",
    "Robust",
    "client_app",
    "collect_trained_arrays",
    "reveal_partition",
]

BATCH_SIZE = 8


def make_validating_module(package: str = PACKAGES[0], net: nn.Module | None = None, adam: bool = False) -> Any:
    base = type(make_module(package, make_network() if net is None else net))

    class ValidatingModule(base):  # type: ignore[misc,valid-type]
        def validation_step(self, batch: Any, batch_idx: int) -> None:
            self.log("val-loss", functional.cross_entropy(self.net(batch[0]), batch[1]))

        def configure_optimizers(self) -> Any:
            return torch.optim.Adam(self.parameters(), lr=0.05) if adam else torch.optim.SGD(self.parameters(), lr=0.3)

    return ValidatingModule()


def make_datamodule(partition: int = 0, package: str = PACKAGES[0], shuffle: bool = False) -> Any:
    x, y = make_samples()
    dataset = TensorDataset(x[partition::3], y[partition::3])

    class PartitionDataModule(import_module(package).LightningDataModule):  # type: ignore[misc]
        def train_dataloader(self) -> Any:
            return DataLoader(dataset, BATCH_SIZE, shuffle=shuffle)

        def val_dataloader(self) -> Any:
            return DataLoader(dataset, BATCH_SIZE)

    return PartitionDataModule()


def send_arrays(
    app: ClientApp | LocalGrid, arrays: dict[str, Tensor], kind: str = "train", server_round: int = 1
) -> Message:
    grid = app if isinstance(app, LocalGrid) else LocalGrid({1: app})
    content = RecordDict({"arrays": ArrayRecord(arrays), "config": ConfigRecord({"server-round": server_round})})
    (reply,) = grid.send_and_receive([Message(content, 1, kind)])
    return reply


def read_reply_weights(reply: Message) -> dict[str, Tensor]:
    assert not reply.has_error(), reply.error
    return dict(reply.content.array_records["arrays"].to_torch_state_dict())
