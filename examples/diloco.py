"""DiLoCo with a `RobustServer`: eight workers train with AdamW, and the server applies Nesterov momentum.

    python examples/diloco.py

One worker has wrong labels, and one reverses its update. It compares the mean with "auto", which gets 200 validation
samples. DiLoCo: Douillard et al. (2023), https://arxiv.org/abs/2311.08105.
"""

from copy import deepcopy

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.functional import cross_entropy

import byzflow
from byzflow.learning import load

WORKERS = 8
ROUNDS = 15
LOCAL_STEPS = 20
VALIDATION = 200
DATA = load("digits")
Update = dict[str, Tensor]


class Worker:
    """A copy of the model, with a share of the data and an optimizer that lasts between rounds."""

    def __init__(self, index: int, model: nn.Module) -> None:
        self.model = deepcopy(model)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.003)
        self.x = DATA.train_x[VALIDATION + index :: WORKERS]
        self.y = DATA.train_y[VALIDATION + index :: WORKERS]
        self.scale = -3 if index == 1 else 1
        if index == 0:
            self.y = 9 - self.y

    def train(self, start: Update) -> Update:
        """Return the trained parameters minus those of the server."""
        self.model.load_state_dict(start)
        for batch in torch.randint(len(self.y), (LOCAL_STEPS, 32)):
            self.optimizer.zero_grad()
            cross_entropy(self.model(self.x[batch]), self.y[batch]).backward()
            self.optimizer.step()
        return {name: self.scale * (array - start[name]) for name, array in self.model.state_dict().items()}


def train(aggregator: str) -> None:
    """Print the test accuracy and the verdict of one run."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    workers = [Worker(index, model) for index in range(WORKERS)]

    def compute_loss(update: Update) -> Tensor:
        parameters = {name: array + update[name] for name, array in model.state_dict().items()}
        return cross_entropy(functional_call(model, parameters, DATA.train_x[:VALIDATION]), DATA.train_y[:VALIDATION])

    if aggregator == "mean":
        server = byzflow.RobustServer("mean")
    else:
        server = byzflow.RobustServer(aggregator, f=2, server_loss=compute_loss)
    for _ in range(ROUNDS):
        differences = {index: worker.train(model.state_dict()) for index, worker in enumerate(workers)}
        outcome = server.aggregate(differences, start=0)
        for name, parameter in model.named_parameters():
            parameter.grad = -outcome.value[name]
        optimizer.step()
    accuracy = (model(DATA.test_x).argmax(1) == DATA.test_y).float().mean()
    print(f"{aggregator}: accuracy {accuracy:.3f}\n{byzflow.make_verdict(server)}\n")


if __name__ == "__main__":
    train("mean")
    train("auto")
