"""The clients of a task, and their local training. Each run of the task has the same batches and dropouts."""

from collections.abc import Sequence
from functools import cached_property, lru_cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.optim.adam import adam

from byzflow.benchmark.drawn.data import (
    PRETRAINING_SAMPLES,
    RISK_SCORES,
    VALIDATION_SAMPLES,
    Samples,
    add_trigger,
    load_data,
)
from byzflow.benchmark.drawn.models import HEAD, Arrays, compute_losses, compute_outputs, draw_arrays
from byzflow.benchmark.drawn.tasks import Task

MOMENTUM = 0.9
VALIDATORS = 2
MAX_STEPS_RATIO = 2
POOLED_STEPS, POOLED_BATCH_SIZE = 400, 256


class RoundPlan(NamedTuple):
    """The clients that reply, those that drop out, and the samples of all: (steps, clients, batch size)."""

    senders: list[int]
    missing: list[int]
    batches: Tensor


class Clients:
    """The parts of a task that no run changes. Models and updates are flat, (d,), or one for each client, (k, d)."""

    def __init__(self, task: Task) -> None:
        random = np.random.default_rng([task.seed, task.index])
        self.task = task
        self.data = load_data(task, random)
        self.sizes = [len(indices) for indices in self.data.indices]
        self.steps = np.full(task.clients, task.steps)
        if task.is_unequal:
            ratios = np.minimum(np.array(self.sizes) / np.median(self.sizes), MAX_STEPS_RATIO)
            self.steps = np.ceil(task.steps * ratios).astype(int)
        num_faulty = task.total_faulty or task.f * task.clients // (task.sampled or task.clients)
        num_usual = task.clients - len(task.unusual_sites)
        self.faulty: list[int] = sorted(random.permutation(num_usual)[:num_faulty].tolist())
        self.honest = [client for client in range(task.clients) if client not in self.faulty]
        self.answer = int(random.integers(task.classes)) if task.classes else float(self.data.y.min())
        """The output that attackers want for each input."""
        known = random.integers(len(self.data.y), size=VALIDATION_SAMPLES).tolist()
        self.attackers_samples = self.data.x[known], self.data.y[known]
        """Their substitute for the server's validation data."""
        arrays = draw_arrays(task, self.data.x.shape[-1], torch.Generator().manual_seed(int(random.integers(2**62))))
        self.layers = {name: array.shape for name, array in arrays.items()}
        self.first_model = torch.cat([array.flatten() for array in arrays.values()])
        if task.is_converged or task.is_pretrained:
            count = PRETRAINING_SAMPLES if task.is_pretrained else len(self.data.y)
            pooled = torch.from_numpy(random.integers(count, size=(POOLED_STEPS, 1, POOLED_BATCH_SIZE)))
            if task.has_full_batches:
                pooled = torch.from_numpy(np.concatenate(self.data.indices)).expand(POOLED_STEPS, 1, -1)
            batches = self.data.x[pooled], self.data.y[pooled]
            self.first_model += self.train(self.first_model[None], batches, [POOLED_STEPS], task.lr / 2)[0][0]
        self.plans = [self._draw_round(random, round) for round in range(task.rounds)]

    def _draw_round(self, random: np.random.Generator, round: int) -> RoundPlan:
        """Return a round with f faulty clients, unless it is sampled freely. Dropouts leave an honest majority."""
        task = self.task
        if task.total_faulty:
            return self._sample_round_freely(random)
        faulty = random.permutation(self.faulty)[: task.f].tolist()
        honest = random.permutation(self.honest)[: (task.sampled or task.clients) - task.f].tolist()
        if round < task.join_round:
            honest = [client for client in honest if client not in task.unusual_sites]
        absent = min(random.binomial(len(honest), task.dropout), len(honest) - task.f - 1)
        batches = [random.choice(indices, (self.steps.max(), task.batch_size)) for indices in self.data.indices]
        if task.has_full_batches:
            batches = [np.tile(indices, (task.steps, 1)) for indices in self.data.indices]
        return RoundPlan(sorted(honest[absent:] + faulty), honest[:absent], torch.from_numpy(np.stack(batches, 1)))

    def _sample_round_freely(self, random: np.random.Generator) -> RoundPlan:
        task = self.task
        senders = sorted(random.permutation(task.clients)[: task.sampled].tolist())
        batches = np.zeros((self.steps.max(), task.clients, task.batch_size), np.int64)
        for client in senders:
            batches[:, client] = random.choice(self.data.indices[client], (len(batches), task.batch_size))
        return RoundPlan(senders, [], torch.from_numpy(batches))

    @cached_property
    def validators_samples(self) -> Samples:
        """The samples of a `ClientLoss`. The first honest clients each draw equally from their own classes."""
        random = np.random.default_rng([self.task.seed, self.task.index])
        chosen = []
        for client in self.honest[:VALIDATORS]:
            own = random.permutation(self.data.indices[client])
            labels = self.data.y[own].numpy() if self.task.classes else np.zeros(len(own))
            by_class = [np.resize(own[labels == label], VALIDATION_SAMPLES) for label in np.unique(labels)]
            chosen += np.stack(by_class, 1).flat[: VALIDATION_SAMPLES // VALIDATORS].tolist()
        return self.data.x[chosen], self.data.y[chosen]

    def read_batches(self, round: int, senders: Sequence[int]) -> Samples:
        """Return copies of the senders' inputs and targets, (steps, senders, batch size, ...)."""
        samples = self.plans[round].batches[:, senders]
        x = self.data.x.index_select(0, samples.flatten())
        return x.view(*samples.shape, *x.shape[1:]), self.data.y[samples]

    def split_models(self, models: Tensor) -> Arrays:
        parts = models.split_with_sizes([shape.numel() for shape in self.layers.values()], 1)
        return {name: part.view(-1, *shape) for (name, shape), part in zip(self.layers.items(), parts, strict=True)}

    def train(self, starts: Tensor, batches: Samples, steps: Sequence[int], lr: float) -> tuple[Tensor, list[float]]:
        """Return the update and the mean training loss of each client, after its number of steps."""
        views = self.split_models(starts)
        arrays = {name: view.clone(memory_format=torch.contiguous_format) for name, view in views.items()}
        optimizer = _Optimizer(self.task, arrays, lr)
        models = torch.empty(starts.shape)
        losses = []
        for step in range(max(steps)):
            loss, gradients = self._compute_gradients(arrays, batches[0][step], batches[1][step])
            optimizer.step(gradients)
            losses.append(loss.tolist())
            for row, count in enumerate(steps):
                if count == step + 1:
                    torch.cat([array[row].view(-1) for array in arrays.values()], out=models[row])
        mean_losses = [sum(loss[row] for loss in losses[:count]) / count for row, count in enumerate(steps)]
        return models.sub_(starts), mean_losses

    def _compute_gradients(self, arrays: Arrays, x: Tensor, y: Tensor) -> tuple[Tensor, Sequence[Tensor]]:
        leaves = {name: array.detach().requires_grad_() for name, array in arrays.items()}
        with torch.enable_grad():
            losses = compute_losses(self.task, leaves, x, y)
            return losses.detach(), torch.autograd.grad(losses.sum(), list(leaves.values()))

    def compute_descents(self, starts: Tensor, round: int, senders: Sequence[int]) -> Tensor:
        """Return each sender's negative gradient towards `answer`, on its first batch."""
        x, y = self.read_batches(round, senders)
        _, gradients = self._compute_gradients(self.split_models(starts), x[0], y[0].fill_(self.answer))
        return torch.cat([gradient.flatten(1) for gradient in gradients], 1).neg_().nan_to_num_(0, 0, 0)

    def compute_loss(self, model: Tensor, samples: Samples) -> float:
        return float(compute_losses(self.task, self.split_models(model[None]), samples[0][None], samples[1][None]))

    def measure_score(self, model: Tensor) -> float:
        """Return the balanced test accuracy in per cent, or 100 R² but at least 0. A diverged model has 0.

        For a risk score, it is 100 AUC, because a calibrated model hardly ever predicts a positive.
        The samples of unusual sites count with these sites' share of the clients.
        """
        score = self._measure_balanced_score(model, self.data.test)
        if self.data.unusual_test is None:
            return score
        share = len(self.task.unusual_sites) / self.task.clients
        return (1 - share) * score + share * self._measure_balanced_score(model, self.data.unusual_test)

    @cached_property
    def white(self) -> float:
        return float(self.data.x.max())

    def measure_backdoor(self, model: Tensor) -> float:
        """Return the percentage of other classes' test samples that the trigger turns into `answer`."""
        x, y = self.data.test
        triggered = add_trigger(self.task, x[y != self.answer], self.white)
        return 100 * float(self._score_samples(model, (triggered, y.new_full([len(triggered)], self.answer))).mean())

    def measure_site_scores(self, model: Tensor) -> Tensor:
        """Return the score on each client's own distribution, (clients,). R² is relative to the pooled variance."""
        scores = self.data.site_weights @ self._score_samples(model, self.data.test)
        if self.data.unusual_test is not None:
            sites = list(self.task.unusual_sites)
            scores[sites] = self.data.site_weights[sites] @ self._score_samples(model, self.data.unusual_test)
        return 100 * scores.nan_to_num(0).clamp(min=0)

    def _measure_balanced_score(self, model: Tensor, samples: Samples) -> float:
        scores = self._score_samples(model, samples)
        if self.task.classes:
            scores = samples[1].bincount(scores) / samples[1].bincount()
        return max(0.0, 100 * float(scores.nanmean()))

    def _score_samples(self, model: Tensor, samples: Samples) -> Tensor:
        """Return 1 for each right class and 0 for the others, or each sample's term of R² or of the AUC."""
        x, y = samples
        outputs = compute_outputs(self.task, self.split_models(model[None]), x[None])[0]
        if not outputs.isfinite().all():
            return torch.zeros(len(y))
        if self.task.data in RISK_SCORES:
            return _compute_auc_terms(outputs[1] - outputs[0], y.bool())
        if self.task.classes:
            return (outputs.argmax(0) == y).float()
        return 1 - (outputs[0] - y).square() / y.var()


def _compute_auc_terms(logits: Tensor, is_positive: Tensor) -> Tensor:
    """Return the share of the other class against which each sample is ranked rightly. Each class averages the AUC."""
    margins = logits[is_positive, None] - logits[~is_positive]
    wins = (margins.sign() + 1) / 2
    terms = torch.empty_like(logits)
    terms[is_positive] = wins.mean(1)
    terms[~is_positive] = wins.mean(0)
    return terms


class _Optimizer:
    """The steps of torch's SGD or Adam. To create one of those would take longer than a small round."""

    def __init__(self, task: Task, arrays: Arrays, lr: float) -> None:
        self.kind = task.optimizer
        self.arrays = list(arrays.values())
        self.rates = [lr * task.head_factor if name.startswith(HEAD) else lr for name in arrays]
        self.means = [torch.zeros_like(array) for array in self.arrays]
        self.squares = [torch.zeros_like(array) for array in self.arrays]
        self.counts = [torch.zeros(()) for _ in arrays]

    def step(self, gradients: Sequence[Tensor]) -> None:
        if self.kind == "Adam":
            self._step_adam([gradient.contiguous() for gradient in gradients])
            return
        for array, gradient, mean, lr in zip(self.arrays, gradients, self.means, self.rates, strict=True):
            direction = mean.mul_(MOMENTUM).add_(gradient) if self.kind == "momentum" else gradient
            array.sub_(direction, alpha=lr)

    def _step_adam(self, gradients: list[Tensor]) -> None:
        for lr in set(self.rates):
            first = self.rates.index(lr)
            part = slice(first, first + self.rates.count(lr))
            adam(
                self.arrays[part], gradients[part], self.means[part], self.squares[part], [], self.counts[part],
                fused=True, amsgrad=False, beta1=0.9, beta2=0.999, lr=lr, weight_decay=0.0, eps=1e-8, maximize=False,
            )  # fmt: skip


@lru_cache(maxsize=16)
def prepare_clients(task: Task) -> Clients:
    return Clients(task)
