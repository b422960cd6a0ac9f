"""Data, model and training loop of the digits app.

The images are scikit-learn's digits: 1,797 real handwritten digits of 8 x 8 pixels. They are part of its package, so
nothing is downloaded.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache

import numpy as np
import torch
from flwr.app import ArrayRecord
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional

from byzflow.common.digits import load_digits
from byzflow.common.label_shares import dirichlet, draw_parts

CLASSES = 10
HIDDEN = 64
TEST_SHARE = 0.25
VALIDATION_SAMPLES = 200

Samples = tuple[Tensor, Tensor]


def make_model(seed: int) -> nn.Sequential:
    """Return a two-layer perceptron whose first weights depend on `seed` alone."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)  # torch.manual_seed also looks for devices, which is slow
        return nn.Sequential(nn.Linear(64, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, CLASSES))


@lru_cache(maxsize=4)
def load(seed: int) -> tuple[Samples, Samples]:
    """Return all digits, shuffled by `seed`: the clients' samples and the server's held-out test set."""
    x, y, test_x, test_y = load_digits(seed, TEST_SHARE)
    return (x, y), (test_x, test_y)


def split_indices(labels: NDArray[np.int64], clients: int, alpha: float, seed: int) -> list[NDArray[np.int64]]:
    """Return the indices of each client's samples. With a small `alpha`, the clients' classes differ more."""
    return draw_parts("dirichlet", dirichlet, labels, clients, seed, alpha=alpha)


@lru_cache(maxsize=512)
def client_data(partition: int, clients: int, alpha: float, seed: int) -> Samples:
    """Return the samples of client `partition` of `clients`."""
    (x, y), _ = load(seed)
    indices = torch.from_numpy(split_indices(y.numpy(), clients, alpha, seed)[partition])
    return x[indices], y[indices]


def flip_labels(labels: Tensor) -> Tensor:
    """Return flipped labels: 0 becomes 9, 1 becomes 8, and so on."""
    return CLASSES - 1 - labels


def train(model: nn.Module, samples: Samples, *, epochs: int, lr: float, batch: int, seed: Sequence[int]) -> float:
    """Train the model in place with minibatch SGD, and return the mean loss of the last epoch.

    The update is written out because a torch optimizer imports the compiler, which takes 1.7 s in each process.
    """
    x, y = samples
    parameters = list(model.parameters())
    rng = np.random.default_rng(seed)
    loss_sum = 0.0
    for _ in range(epochs):
        loss_sum = 0.0
        order = torch.from_numpy(rng.permutation(len(y)))
        for inputs, labels in zip(torch.split(x[order], batch), torch.split(y[order], batch), strict=True):
            loss = functional.cross_entropy(model(inputs), labels)
            gradients = torch.autograd.grad(loss, parameters)
            with torch.no_grad():
                for parameter, gradient in zip(parameters, gradients, strict=True):
                    parameter.sub_(gradient, alpha=lr)
            loss_sum += loss.item() * len(labels)
    return loss_sum / len(y)


@torch.no_grad()
def evaluate(model: nn.Module, samples: Samples) -> tuple[float, float]:
    """Return the mean loss and the accuracy."""
    x, y = samples
    scores = model(x)
    loss = functional.cross_entropy(scores, y)
    return loss.item(), (scores.argmax(1) == y).float().mean().item()


def make_validation_loss(seed: int) -> Callable[[ArrayRecord], float]:
    """Return a `server_loss` on clean copies of some training images. The test images stay unseen."""
    model = make_model(seed)

    def compute_loss(arrays: ArrayRecord) -> float:
        (x, y), _ = load(seed)
        model.load_state_dict(arrays.to_torch_state_dict())
        return evaluate(model, (x[:VALIDATION_SAMPLES], y[:VALIDATION_SAMPLES]))[0]

    return compute_loss
