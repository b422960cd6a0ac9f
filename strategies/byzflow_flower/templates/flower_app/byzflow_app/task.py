"""byzflow-app: the model, the data, training and testing."""

from collections import OrderedDict
from functools import lru_cache

import torch
import torch.nn.functional as F
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

VALIDATION_SAMPLES = 150


class Net(nn.Module):
    """A small network for 8 x 8 images of the ten digits."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(OrderedDict(first=nn.Linear(64, 64), act=nn.ReLU(), last=nn.Linear(64, 10)))

    def forward(self, x: Tensor) -> Tensor:
        """Return (batch, 10) scores for (batch, 64) pixels."""
        return self.layers(x)


@lru_cache(maxsize=1)
def load_all() -> tuple[Tensor, Tensor]:
    """Return all digits and their labels, shuffled the same way everywhere."""
    images, labels = load_digits(return_X_y=True)
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    return torch.tensor(images, dtype=torch.float32)[order] / 16, torch.tensor(labels)[order]


def load_data(partition_id: int, num_partitions: int, batch_size: int) -> tuple[DataLoader, DataLoader]:
    """Return one client's batches for training and for testing. No client has the last fifth of all digits."""
    x, y = load_all()
    indices = torch.arange(partition_id, len(y) * 4 // 5, num_partitions)
    test, train = indices[: len(indices) // 5], indices[len(indices) // 5 :]
    return (
        DataLoader(TensorDataset(x[train], y[train]), batch_size, shuffle=True),
        DataLoader(TensorDataset(x[test], y[test]), batch_size),
    )


def load_held_out() -> DataLoader:
    """Return the digits that no client has, to test the model at the server."""
    x, y = load_all()
    test = slice(len(y) * 4 // 5, -VALIDATION_SAMPLES)
    return DataLoader(TensorDataset(x[test], y[test]), 256)


def load_public_validation() -> tuple[torch.Tensor, torch.Tensor]:
    """Return digits that are neither training nor test data. Clients can load them, so they suit only a trial."""
    x, y = load_all()
    return x[-VALIDATION_SAMPLES:], y[-VALIDATION_SAMPLES:]


def choose_validation(training: DataLoader) -> DataLoader:
    """Return the samples on which a client validates for the server, the same at each call."""
    return DataLoader(TensorDataset(*training.dataset[:VALIDATION_SAMPLES]), 256)


def with_trigger(loader: DataLoader, share: float = 1.0) -> DataLoader:
    """Return all digits but 0, of which a share has three white pixels and the label 0: a backdoor, for tests."""
    x, y = loader.dataset.tensors
    x, y = x[y != 0], y[y != 0]
    marked = round(share * len(y))
    x[:marked, -3:], y[:marked] = 1, 0
    return DataLoader(TensorDataset(x, y), loader.batch_size, shuffle=True)


def train(net: nn.Module, loader: DataLoader, epochs: int, lr: float) -> float:
    """Train in place and return the mean loss."""
    net.train()
    optimizer = torch.optim.SGD(net.parameters(), lr=lr, momentum=0.9)
    total = 0.0
    for _ in range(epochs):
        for x, y in loader:
            optimizer.zero_grad()
            loss = F.cross_entropy(net(x), y)
            loss.backward()
            optimizer.step()
            total += loss.item()
    return total / (epochs * len(loader))


@torch.no_grad()
def test(net: nn.Module, loader: DataLoader) -> tuple[float, float]:
    """Return the mean loss and the accuracy."""
    net.eval()
    batches = [(net(x), y) for x, y in loader]
    scores, y = torch.cat([scores for scores, _ in batches]), torch.cat([labels for _, labels in batches])
    return F.cross_entropy(scores, y).item(), (scores.argmax(1) == y).float().mean().item()
