"""A pretrained network describes each image by 512 numbers. The clients train a last layer for them."""

from functools import cache

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional
from transformers import AutoModel

SIDE, TEST = 64, 300  # pixels; images that no client has


@cache
def described(name: str) -> tuple[Tensor, Tensor]:
    """Return the numbers of scikit-learn's handwritten digits, and their labels, in random order."""
    pixels, labels = load_digits(return_X_y=True)
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    small = torch.tensor(pixels, dtype=torch.float32).view(-1, 1, 8, 8)[order] / 8 - 1
    images = functional.interpolate(small, size=(SIDE, SIDE), mode="bilinear").expand(-1, 3, -1, -1)
    network = AutoModel.from_pretrained(name).eval()
    with torch.no_grad():
        numbers = torch.cat([network(part).pooler_output.flatten(1) for part in images.split(64)])
    return functional.layer_norm(numbers, numbers.shape[1:]), torch.tensor(labels)[order]


def new_layer(name: str) -> nn.Module:
    """Return a last layer for ten classes."""
    features = described(name)[0].shape[1]
    with torch.random.fork_rng():  # a client's later random numbers must not follow from a public seed
        torch.manual_seed(0)
        return nn.Linear(features, 10)


def part(name: str, client: int, clients: int) -> tuple[Tensor, Tensor]:
    """Return the samples of one client."""
    numbers, labels = described(name)
    return numbers[TEST + client :: clients], labels[TEST + client :: clients]


def train(layer: nn.Module, data: tuple[Tensor, Tensor], steps: int, lr: float) -> float:
    """Train the layer on all samples of the client, and return the last loss."""
    optimizer = torch.optim.SGD(layer.parameters(), lr=lr)
    numbers, labels = data
    for _ in range(steps):
        loss = functional.cross_entropy(layer(numbers), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return loss.item()


@torch.no_grad()
def test(layer: nn.Module, name: str) -> dict[str, float]:
    """Return loss and accuracy on the images that no client has."""
    numbers, labels = described(name)
    scores = layer(numbers[:TEST])
    accuracy = (scores.argmax(1) == labels[:TEST]).float().mean().item()
    return {"loss": functional.cross_entropy(scores, labels[:TEST]).item(), "accuracy": accuracy}
