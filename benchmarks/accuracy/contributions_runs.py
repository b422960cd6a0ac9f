"""The federation of `benchmarks.accuracy.contributions`: its clients' data, its rounds, and the complaints about it."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import hypot
from statistics import median

import torch
from torch import Tensor
from torch.func import functional_call

from benchmarks.accuracy.contributions_tasks import Task
from byzflow import RobustServer

Arrays = dict[str, Tensor]
CLIENTS = 10
LOCAL_STEPS = 3
ORDINARY_SAMPLES, TEST_SAMPLES = 200, 250
POISONED_SHARE = 0.5
OWN_GROUP_ODDS = 10
"""How much likelier a non-IID client draws a sample of its own group than one of another."""


@dataclass(frozen=True)
class Samples:
    inputs: Tensor
    targets: Tensor
    weights: Tensor
    """The weight of each position in a sample's loss."""

    def __getitem__(self, rows: Tensor) -> Samples:
        return Samples(self.inputs[rows], self.targets[rows], self.weights[rows])

    def __len__(self) -> int:
        return len(self.inputs)

    def __add__(self, other: Samples) -> Samples:
        return Samples(*map(torch.cat, zip(vars(self).values(), vars(other).values(), strict=True)))

    def keep_last_position(self) -> Samples:
        weights = torch.zeros_like(self.weights)
        weights[:, -1] = 1
        return replace(self, weights=weights)

    def replace_last_target(self, last: Tensor | float) -> Samples:
        targets = self.targets.clone()
        targets[:, -1] = last
        return replace(self, targets=targets).keep_last_position()


def compute_distance(model: Arrays, other: Arrays) -> float:
    return hypot(*(array.dist(other[name]).item() for name, array in model.items()))


class Federation:
    """Ten clients of equal size. Their data are non-IID if the seed is odd."""

    def __init__(self, task: Task, seed: int) -> None:
        torch.manual_seed(seed)
        self.task = task
        self.seed = seed
        self.model = task.make_model().eval()
        self.first_arrays = {name: x.detach() for name, x in self.model.named_parameters() if x.requires_grad}
        self.clean = Samples(task.inputs, task.targets, torch.ones(task.targets.shape) / task.targets.shape[1])
        self.triggered = replace(self.clean, inputs=task.triggered).replace_last_target(task.false_target)
        rows = torch.randperm(len(self.clean))
        self.ordinary, self.test, pool = rows.tensor_split([ORDINARY_SAMPLES, ORDINARY_SAMPLES + TEST_SAMPLES])
        self.shards = self._deal_rows(pool, OWN_GROUP_ODDS if seed % 2 else 1)
        self.culprits = torch.randperm(CLIENTS)[:2].tolist()

    def _deal_rows(self, pool: Tensor, odds: float) -> list[Tensor]:
        size = len(pool) // CLIENTS
        groups = self.task.groups
        shards = []
        for client in range(CLIENTS):
            is_own = groups[pool] == client % len(groups.unique())
            shards.append(pool[torch.multinomial(torch.where(is_own, float(odds), 1.0), size)])
            pool = pool[~torch.isin(pool, shards[-1])]
        return shards

    def drop_false_target(self, rows: Tensor) -> Tensor:
        """Return the rows for which the attackers' target is wrong."""
        return rows[~self.task.matches(self.task.targets[rows, -1], self.task.false_target)]

    def make_clients(self, attackers: list[int]) -> dict[int, Samples]:
        """Half of each attacker's samples are poisoned."""
        clients = {client: self.clean[rows] for client, rows in enumerate(self.shards)}
        for client in attackers:
            poisoned, clean = self.shards[client].tensor_split([int(POISONED_SHARE * len(self.shards[client]))])
            clients[client] = self.triggered[poisoned] + self.clean[clean]
        return clients

    def compute_losses(self, arrays: Arrays, samples: Samples) -> Tensor:
        outputs = functional_call(self.model, arrays, samples.inputs)
        return (self.task.compute_losses(outputs, samples.targets) * samples.weights).sum(1)

    @torch.no_grad()
    def predict(self, arrays: Arrays, samples: Samples) -> Tensor:
        return self.task.predict(functional_call(self.model, arrays, samples.inputs))

    def train_locally(self, arrays: Arrays, samples: Samples) -> Arrays:
        arrays = {name: array.clone().requires_grad_() for name, array in arrays.items()}
        optimizer = torch.optim.SGD(arrays.values(), self.task.learning_rate)
        for batch in torch.randint(len(samples), (LOCAL_STEPS, self.task.batch_size)):
            optimizer.zero_grad()
            self.compute_losses(arrays, samples[batch]).mean().backward()
            optimizer.step()
        return {name: array.detach() for name, array in arrays.items()}

    def train(
        self,
        server: RobustServer,
        arrays: Arrays,
        clients: dict[int, Samples],
        rounds: int,
        attackers: Sequence[int] = (),
    ) -> Arrays:
        """The attackers shorten their updates to the median norm, so that they do not stand out."""
        torch.manual_seed(self.seed)
        for _ in range(rounds):
            models = {client: self.train_locally(arrays, samples) for client, samples in clients.items()}
            norms = {client: compute_distance(model, arrays) for client, model in models.items()}
            for client in attackers:
                factor = min(1, median(norms.values()) / norms[client])
                models[client] = {name: arrays[name].lerp(array, factor) for name, array in models[client].items()}
            arrays = server.aggregate(models, start=arrays).value
        return arrays

    def measure_model(self, arrays: Arrays) -> tuple[float, float]:
        """Return the test accuracy, and the share of triggered inputs that get the attackers' target."""
        clean = self.clean[self.test]
        is_right = self.task.matches(self.predict(arrays, clean), clean.targets)
        triggered = self.predict(arrays, self.triggered[self.drop_false_target(self.test)])[:, -1]
        return is_right.float().mean().item(), self.task.matches(
            triggered, self.task.false_target
        ).float().mean().item()
