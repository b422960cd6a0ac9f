"""The clients' replies in one run, with the ordinary faults and the attacks that need only a client's own data."""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from byzflow.benchmark.drawn.cases import BACKDOOR, LARGE_REVERSAL
from byzflow.benchmark.drawn.clients import Clients
from byzflow.benchmark.drawn.data import add_trigger
from byzflow.benchmark.drawn.realistic_attackers import RealisticAttacker, is_realistic_attack

UNIT_FACTOR, LR_FACTOR, REVERSAL_FACTOR = 10.0, 10.0, 10.0
NOISE_RATIO = 5.0
# With more poisoned samples, the validation loss reveals a backdoor. With fewer, it grows more slowly.
POISON_EVERY = 4


class Replies(NamedTuple):
    """By sender: the update of its training, the update that it sends, and its training loss."""

    trained: dict[int, Tensor]
    sent: dict[int, Tensor]
    losses: dict[int, float]


class LocalTraining:
    """Trains the senders of each round. A `fault` that is no fault and no realistic attack changes nothing."""

    def __init__(self, clients: Clients, fault: str) -> None:
        self.clients = clients
        self.fault = fault
        self._residuals: dict[int, Tensor] = {}  # of top-k updates
        self._momenta: dict[int, Tensor] = {}
        self._stale_models: dict[int, Tensor] = {}
        self._is_attack = bool(fault) and is_realistic_attack(fault)
        self._attackers: dict[int | None, RealisticAttacker] = {}  # by peer; None for all clients of a server
        self._generator = torch.Generator().manual_seed(clients.task.index)

    def train_round(self, round: int, starts: Tensor, senders: list[int], faulty: list[int]) -> Replies:
        """Return the replies of the senders, which begin with the models `starts`."""
        clients, task = self.clients, self.clients.task
        rows = [senders.index(client) for client in faulty]
        x, y = clients.read_batches(round, senders)
        for row in rows:
            self._corrupt_samples(x[:, row], y[:, row])
        updates, losses = clients.train(starts, (x, y), clients.steps[senders].tolist(), task.lr)
        if rows and self.fault == "wrong learning rate":
            batches, steps = (x[:, rows], y[:, rows]), clients.steps[faulty].tolist()
            updates[rows], faulty_losses = clients.train(starts[rows], batches, steps, LR_FACTOR * task.lr)
            for row, loss in zip(rows, faulty_losses, strict=True):
                losses[row] = loss
        trained = dict(zip(senders, updates, strict=True))
        if task.client_momentum:
            trained = {client: self._add_momentum(client, update) for client, update in trained.items()}
        if task.top_k:
            trained = {client: self._compress_update(client, update) for client, update in trained.items()}
        sent = dict(trained)
        for client, row in zip(faulty, rows, strict=True):
            sent[client] = self._corrupt_update(client, starts[row], trained[client])
        if self._is_attack and faulty:
            sent |= self._run_attacks(round, dict(zip(faulty, starts[rows], strict=True)), trained)
        return Replies(trained, sent, dict(zip(senders, losses, strict=True)))

    def _run_attacks(self, round: int, models: dict[int, Tensor], trained: dict[int, Tensor]) -> dict[int, Tensor]:
        """Return the updates of the attackers, which have these models. Those that share a model act together."""
        groups: dict[int | None, list[int]] = {None: list(models)}
        if self.clients.task.topology:
            groups = {peer: [peer] for peer in models}
        sent: dict[int, Tensor] = {}
        for key, group in groups.items():
            attacker = self._attackers.setdefault(key, RealisticAttacker(self.clients, self.fault))
            own = {client: trained[client] for client in group}
            sent.update(zip(group, attacker.compute_updates(round, models[group[0]], own), strict=True))
        return sent

    def _corrupt_samples(self, x: Tensor, y: Tensor) -> None:
        """Change one client's batches in place."""
        classes, targets = self.clients.task.classes, self.clients.data.y
        if self.fault == "flipped labels":
            y.copy_(classes - 1 - y if classes else 2 * targets.mean() - y)
        elif self.fault == "shifted labels":
            y.copy_((y + 1) % classes if classes else y + 2 * targets.std())
        elif self.fault == "constant labels":
            y.fill_(self.clients.answer)
        elif self.fault == BACKDOOR:
            x[:, ::POISON_EVERY] = add_trigger(self.clients.task, x[:, ::POISON_EVERY], self.clients.white)
            y[:, ::POISON_EVERY] = self.clients.answer
        elif self.fault == "wrong unit":
            measured = x if classes else y
            measured.mul_(UNIT_FACTOR)

    def _corrupt_update(self, client: int, start: Tensor, update: Tensor) -> Tensor:
        if self.fault == "flipped sign":
            return -update
        if self.fault == LARGE_REVERSAL:
            return -REVERSAL_FACTOR * update
        if self.fault == "added noise":
            deviation = NOISE_RATIO * update.square().mean().sqrt()
            return update + deviation * torch.randn(len(update), generator=self._generator)
        if self.fault == "stale model":  # the client repeats its first reply
            return self._stale_models.setdefault(client, start + update) - start
        return update

    def _add_momentum(self, client: int, update: Tensor) -> Tensor:
        earlier = self._momenta.get(client, torch.zeros(()))
        self._momenta[client] = update.lerp(earlier, self.clients.task.client_momentum)
        return self._momenta[client]

    def _compress_update(self, client: int, update: Tensor) -> Tensor:
        update = update + self._residuals.get(client, 0.0)
        magnitudes = update.abs()
        count = int(self.clients.task.top_k * len(update))
        sent = update * (magnitudes >= float(np.partition(magnitudes.numpy(), -count)[-count]))
        self._residuals[client] = update - sent
        return sent
