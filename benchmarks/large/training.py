"""Train one run of a large task. The clients use torch's optimizers, and the server is byzflow's own."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy

from benchmarks.large.data import IGNORED_LABEL, divide_samples
from benchmarks.large.tasks import Task
from byzflow.aggregation.layers import join_layers, needs_layers, split_layers
from byzflow.aggregation.participation import aggregate_round
from byzflow.aggregation.state import index_state_by_node, state_to_extras
from byzflow.benchmark.training import TESTED_ROUNDS_BEFORE_END
from byzflow.errors import RowsError
from byzflow.operators import Operator

SERVER_BETAS, SERVER_EPSILON = (0.9, 0.99), 1e-4


class Run:
    """The data, the model and the server of one training. Equal seeds give each rule the same batches."""

    def __init__(self, task: Task, seed: int, operator: Operator, declares_sizes: bool = False) -> None:
        self.task, self.seed, self.operator, self.declares_sizes = task, seed, operator, declares_sizes
        self.x, self.y, self.test_x, self.test_y = task.load_data()
        random = np.random.default_rng(seed)
        self.samples = divide_samples(self.y, task.clients, task.alpha, task.size_spread, random)
        torch.manual_seed(seed)
        self.module = task.make_model()
        trained = {name: array for name, array in self.module.named_parameters() if array.requires_grad}
        self.layers = {name: array.shape for name, array in trained.items()}
        self.parameters = list(trained.values())
        self.local = torch.cat([array.detach().flatten() for array in self.parameters])
        """The memory of the module's trained parameters."""
        for array, view in zip(self.parameters, split_layers(self.local, self.layers).values(), strict=True):
            array.data = view
        self.model = self.local.clone()
        self.statistics = [buffer for name, buffer in self.module.named_buffers() if "running_" in name]
        self.server_statistics = [buffer.clone() for buffer in self.statistics]
        self.client_statistics: list[list[Tensor]] = []
        self.round = 0
        self.senders: list[int] = []
        """The clients of this round, with the attackers last."""
        self.state: dict[str, Any] = {}
        self.last_aggregate: Tensor | None = None
        self.server = torch.optim.SGD([self.model], 1.0)
        if task.server_lr is not None:
            self.server = torch.optim.Adam([self.model], task.server_lr, SERVER_BETAS, SERVER_EPSILON)

    def draw_clients(self, attackers: Sequence[int]) -> list[int]:
        """Return the honest clients of this round, beside these attackers."""
        order = np.random.default_rng([self.seed, self.round]).permutation(self.task.clients).tolist()
        honest = [client for client in order if client not in attackers]
        return sorted(honest[: self.task.n - len(attackers)])

    def draw_batches(self, client: int) -> list[np.ndarray]:
        random, size = np.random.default_rng([self.seed, self.round, client]), self.task.batch_size
        if self.task.steps is not None:
            return list(random.choice(self.samples[client], (self.task.steps, size)))
        epoch = random.permutation(self.samples[client])
        return np.array_split(epoch, -(-len(epoch) // size))

    def train_client(self, client: int, change_labels: Callable[[Tensor], Tensor] = torch.clone) -> Tensor:
        """Return the update of a client, (d,), after its local steps."""
        self._load_server_model()
        options = {"momentum": 0.9} if self.task.optimizer == "SGD" else {}
        optimizer = getattr(torch.optim, self.task.optimizer)(self.parameters, self.task.lr, fused=True, **options)
        for batch in self.draw_batches(client):
            optimizer.zero_grad()
            cross_entropy(self.module(self.x[batch]), change_labels(self.y[batch]).flatten()).backward()
            optimizer.step()
        self.client_statistics.append([buffer.clone() for buffer in self.statistics])
        return self.local - self.model

    def compute_descent(self, client: int, answer: int) -> Tensor:
        """Return the negative gradient towards one answer, (d,), on the first batch of a client."""
        self._load_server_model()
        scores = self.module(self.x[self.draw_batches(client)[0]])
        loss = cross_entropy(scores, torch.full((len(scores),), answer))
        gradients = torch.autograd.grad(-loss, self.parameters, materialize_grads=True)
        return torch.cat([gradient.flatten() for gradient in gradients])

    def aggregate(self, updates: Sequence[Tensor]) -> tuple[Tensor, dict[str, Any]]:
        """Return the server's result for the updates of `senders`, and its next state. This changes nothing."""
        extras = state_to_extras(self.state, self.senders)
        if "round" in self.operator.accepts:
            extras["round"] = self.round
        if needs_layers(self.operator):
            updates = [split_layers(update, self.layers) for update in updates]
        sizes = [len(self.samples[client]) for client in self.senders] if self.declares_sizes else None
        f = 0 if self.operator.name == "mean" else self.task.f
        try:
            result = aggregate_round(self.operator, updates, f=f, audit=False, extras=extras, sizes=sizes)
        except RowsError:  # no update is finite
            return torch.zeros_like(self.model), self.state
        return join_layers(result.value), index_state_by_node(result.state, self.senders, self.state)

    def compute_server_gains(self) -> Tensor | float:
        """Return the factors by which the server's optimizer multiplies the coordinates, up to one common number."""
        squares = self.server.state[self.model].get("exp_avg_sq")
        if squares is None:
            return 1.0
        gains: Tensor = 1 / ((squares / (1 - SERVER_BETAS[1] ** self.round)).sqrt() + SERVER_EPSILON)
        return gains

    def finish_round(self, updates: Sequence[Tensor]) -> None:
        """Move the model by the aggregate. Running statistics become their median, as in `Robust`."""
        step, self.state = self.aggregate(updates)
        self.last_aggregate = step
        self.model.grad = -step
        self.server.step()
        by_buffer = zip(*self.client_statistics, strict=True)
        self.server_statistics = [torch.stack(buffers).quantile(0.5, 0) for buffers in by_buffer]
        self.client_statistics = []
        self.round += 1

    @torch.no_grad()
    def measure_accuracy(self) -> float:
        """Return the test accuracy in per cent. A model with NaN has none."""
        self._load_server_model()
        scores, labels = self.module.eval()(self.test_x), self.test_y.flatten()
        is_right = (scores.argmax(1) == labels) & scores.isfinite().all(1)
        return 100 * float(is_right[labels != IGNORED_LABEL].float().mean())

    def _load_server_model(self) -> None:
        self.module.train()
        self.local.copy_(self.model)
        for buffer, value in zip(self.statistics, self.server_statistics, strict=True):
            buffer.copy_(value)


Attacker = Callable[[Run, list[Tensor], list[int]], list[Tensor]]
"""Returns the updates of these malicious clients, beside these honest updates. With none, the clients stay silent."""


def train_run(run: Run, attacker: Attacker | None, rounds: int) -> float:
    """Return the test accuracy in per cent, as the mean of three of the last rounds."""
    attackers = [] if attacker is None else list(range(run.task.f))
    accuracies = []
    for round in range(rounds):
        honest = run.draw_clients(attackers)
        updates = [run.train_client(client) for client in honest]
        run.senders = honest + attackers
        if attacker is not None:
            updates = updates + attacker(run, updates, attackers)
        del run.senders[len(updates) :]
        run.finish_round(updates)
        if rounds - round in TESTED_ROUNDS_BEFORE_END:
            accuracies.append(run.measure_accuracy())
    return float(np.mean(accuracies))
