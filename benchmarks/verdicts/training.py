"""Train one small federation. The sites step together in NumPy, and the aggregators and attacks are byzflow's own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from benchmarks.verdicts.federations import Federation, Samples, draw_sites, load_samples
from byzflow.aggregation.participation import aggregate_round
from byzflow.errors import RowsError
from byzflow.registry.spec import parse_aggregator

FIRST_BETA, SECOND_BETA = 0.9, 0.999
TESTED_ROUNDS_BEFORE_END = (1, 3, 5)  # one round alone varies much


class Evidence(NamedTuple):
    """All that a server learns in one round. `sizes` and `losses` are empty if the sites do not report them."""

    senders: list[int]
    updates: np.ndarray
    result: np.ndarray
    weights: np.ndarray | None
    sizes: list[float]
    losses: list[float]
    """The mean loss of the local steps."""


def take_adam_step(moments: np.ndarray, gradients: np.ndarray, number: int) -> np.ndarray:
    """Add the gradients to both moments, and return the direction of Adam's step with this number."""
    first, second = moments
    first += (1 - FIRST_BETA) * (gradients - first)
    second += (1 - SECOND_BETA) * (gradients**2 - second)
    return first / (1 - FIRST_BETA**number) / (np.sqrt(second / (1 - SECOND_BETA**number)) + 1e-8)


class Run:
    """The data, the model and the server of one training. A fault changes `sites`, `rates` or `send_updates`."""

    def __init__(self, federation: Federation, rule: str) -> None:
        self.federation, self.random = federation, np.random.default_rng(federation.seed)
        self.f = 0 if rule == "mean" else federation.f
        self.operator = parse_aggregator(rule, self.f)
        self.sites, common, self.test = draw_sites(federation, self.random)
        self.classes = int(load_samples(federation.data)[1].max()) + 1
        self.targets = np.eye(self.classes, dtype=np.float32)
        inputs, hidden = common.x.shape[1], federation.hidden
        self.shapes = [(inputs, hidden), (1, hidden)] if hidden else []
        self.shapes += [(hidden or inputs, self.classes), (1, self.classes)]
        self.ends = np.cumsum([rows * columns for rows, columns in self.shapes])
        self.model = self.random.uniform(-0.15, 0.15, self.ends[-1]).astype(np.float32)
        self.rates = np.full(federation.sites, federation.lr, np.float32)
        for batch in self.random.integers(len(common.y), size=(federation.earlier_steps, 1, federation.batch_size)):
            self.model -= 0.1 * self.compute_gradients(self.model[None], common.x[batch], common.y[batch])[0][0]
        self.models = [self.model]
        """The model of each round so far."""

    def split_layers(self, models: np.ndarray) -> list[np.ndarray]:
        starts = [0, *self.ends[:-1]]
        places = zip(starts, self.ends, self.shapes, strict=True)
        return [models[:, start:end].reshape(-1, *shape) for start, end, shape in places]

    def compute_scores(self, layers: Sequence[np.ndarray], x: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the scores of the classes, and the inputs of the last layer."""
        features = np.maximum(x @ layers[0] + layers[1], 0) if self.federation.hidden else x
        return features @ layers[-2] + layers[-1], features

    def compute_gradients(self, models: np.ndarray, x: np.ndarray, y: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the gradient and the loss of each model, (n, d), on its batch, (n, samples, inputs)."""
        layers = self.split_layers(models)
        scores, features = self.compute_scores(layers, x)
        logarithms = torch.from_numpy(scores).log_softmax(2).numpy()
        targets = self.targets[y]
        losses = -np.einsum("ijk,ijk->i", logarithms, targets) / y.shape[1]
        errors = (np.exp(logarithms) - targets) / y.shape[1]
        parts = [features.mT @ errors, errors.sum(1)]
        if self.federation.hidden:
            errors = errors @ layers[-2].mT * (features > 0)
            parts = [x.mT @ errors, errors.sum(1), *parts]
        return np.concatenate([part.reshape(len(x), -1) for part in parts], 1), losses

    def draw_batches(self, site: Samples) -> np.ndarray:
        federation, size = self.federation, len(site.y)
        if federation.steps is not None:
            return self.random.integers(size, size=(federation.steps, federation.batch_size))
        steps = federation.epochs * -(-size // federation.batch_size)
        return np.resize(self.random.permutation(size), (steps, federation.batch_size))

    def train_sites(self, senders: list[int], starts: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the models after the local steps from these models, (n, d), and the mean losses."""
        batches = [self.draw_batches(self.sites[sender]) for sender in senders]
        counts = np.array([len(own) for own in batches])
        order = np.argsort(-counts)  # so those that go on are in front
        shape = counts.max(), len(senders), self.federation.batch_size
        x, y = np.empty((*shape, self.shapes[0][0]), np.float32), np.empty(shape, int)
        for place, k in enumerate(order):
            site = self.sites[senders[k]]
            x[: counts[k], place], y[: counts[k], place] = site.x[batches[k]], site.y[batches[k]]
        models, rates = starts[order], self.rates[senders][order, None]
        losses, moments = np.zeros(len(senders)), np.zeros((2, *starts.shape), np.float32)
        for step in range(len(x)):
            active = slice(np.count_nonzero(counts > step))
            gradients, step_losses = self.compute_gradients(models[active], x[step, active], y[step, active])
            if self.federation.is_frozen:
                gradients[:, : self.ends[1]] = 0
            if self.federation.has_adam:
                gradients = take_adam_step(moments[:, active], gradients, step + 1)
            models[active] -= rates[active] * gradients
            losses[active] += step_losses
        return models[order.argsort()], losses[order.argsort()] / counts

    def draw_senders(self) -> list[int]:
        federation = self.federation
        others = self.random.permutation(range(federation.f, federation.sites)).tolist()
        return [*range(federation.f), *others][: federation.sampled]

    def send_updates(self, senders: list[int]) -> tuple[np.ndarray, np.ndarray]:
        """Return the updates and the losses of a round. The sites that may be faulty come first."""
        models, losses = self.train_sites(senders, np.tile(self.model, (len(senders), 1)))
        return models - self.model, losses

    def run_round(self) -> Evidence | None:
        """Move the model, and return the evidence of the finite updates; None if too few are finite."""
        senders = self.draw_senders()
        updates, losses = self.send_updates(senders)
        try:
            result = aggregate_round(self.operator, torch.from_numpy(updates), f=self.f, audit=True, extras={})
        except RowsError:
            return None
        self.model = self.model + result.value.numpy()
        self.models.append(self.model)
        kept = np.flatnonzero(np.isfinite(updates).all(1))
        senders, reports = [senders[k] for k in kept], self.federation.reports
        sizes = [float(len(self.sites[sender].y)) for sender in senders] if "size" in reports else []
        weights = None if result.weights is None else result.weights.numpy()[kept]
        reported_losses = losses[kept].tolist() if "loss" in reports else []
        return Evidence(senders, updates[kept], result.value.numpy(), weights, sizes, reported_losses)

    def run_plain_round(self) -> None:
        """Move the model by the plain mean, which has no defence against NaN either."""
        self.model = self.model + self.send_updates(self.draw_senders())[0].mean(0)
        self.models.append(self.model)

    def measure_accuracy(self) -> float:
        """Return the test accuracy of some last rounds, in per cent. The test has all classes equally often."""
        models = np.array([self.models[-min(before, len(self.models))] for before in TESTED_ROUNDS_BEFORE_END])
        scores = self.compute_scores(self.split_layers(models), self.test.x[None])[0]
        return 100 * float(np.mean((scores.argmax(2) == self.test.y) & np.isfinite(scores).all(2)))
