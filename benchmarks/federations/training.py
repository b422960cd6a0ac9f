"""Train many runs of one federation at once. Only the clients' steps are stacked: the server is byzflow's own."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.federations.sites import Sites
from benchmarks.federations.tasks import (
    BATCH_SIZE,
    FEDAVG,
    LONG_PEACE,
    LONG_ROUNDS,
    ORACLE,
    PEACE,
    ROUNDS,
    WRONG_LABELS,
    Task,
)
from byzflow.aggregation.participation import aggregate_round
from byzflow.aggregation.state import index_state_by_node, state_to_extras
from byzflow.engine.walk import has_state
from byzflow.errors import RowsError, SpecError
from byzflow.operators import Operator
from byzflow.registry.spec import parse_aggregator, parse_attack

TESTED_ROUNDS_BEFORE_END = (1, 3, 5)  # one round alone varies much
SERVER_SAMPLES = 100
NO_SAMPLE = -1


class Accuracy(NamedTuple):
    """Test accuracy in per cent, on the data of all honest sites and at the worst of them."""

    overall: float
    worst_site: float


class RoundPlan(NamedTuple):
    """The order in which a round draws the sites, and the batches of each site: (steps, BATCH_SIZE) indices."""

    order: list[int]
    batches: list[np.ndarray]


@cache
def make_sites(task: Task, seed: int) -> Sites:
    return task.split(np.random.default_rng(seed))


@cache
def plan_round(task: Task, seed: int, round: int) -> RoundPlan:
    """Return the plan of a round. It is the same for each rule and attack."""
    random, batches = np.random.default_rng([seed, round]), []
    for indices in make_sites(task, seed).indices:
        epoch = np.pad(random.permutation(indices), (0, -len(indices) % BATCH_SIZE), constant_values=NO_SAMPLE)
        if task.steps is not None:
            epoch = random.choice(indices, task.steps * BATCH_SIZE)
        batches.append(epoch.reshape(-1, BATCH_SIZE))
    return RoundPlan(random.permutation(len(batches)).tolist(), batches)


@dataclass
class Run:
    """One training: its seed, its malicious sites, its model and the state of its aggregator."""

    task: Task
    seed: int
    is_attacked: bool
    state: dict[str, Any] = field(default_factory=dict)
    attack_state: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.sites = make_sites(self.task, self.seed)
        ids = np.random.default_rng([self.seed, ROUNDS]).permutation(len(self.sites.indices)).tolist()
        self.attackers = ids[: self.task.f] if self.is_attacked else []
        self.honest = sorted(set(ids) - set(self.attackers))
        inputs, classes = self.sites.x.shape[1], int(self.sites.y.max()) + 1
        parameters = self.task.model.draw_parameters(inputs, classes, torch.Generator().manual_seed(self.seed))
        self.shapes = [parameter.shape for parameter in parameters]
        self.model = torch.cat([parameter.flatten() for parameter in parameters])

    def shift_attackers_labels(self) -> None:
        """Give each sample of the attackers the next class."""
        labels, samples = self.sites.y.clone(), np.concatenate([self.sites.indices[site] for site in self.attackers])
        labels[samples] = (labels[samples] + 1) % (labels.max() + 1)
        self.sites = replace(self.sites, y=labels)

    def draw_honest_sites(self, round: int) -> list[int]:
        order = [site for site in plan_round(self.task, self.seed, round).order if site not in self.attackers]
        return sorted(order[: self.task.sampled - len(self.attackers)] if self.task.sampled else order)

    def split_models(self, models: Tensor) -> list[Tensor]:
        """Return flat models, (clients, d), as their parameters."""
        parts = models.split([shape.numel() for shape in self.shapes], 1)
        return [part.reshape(-1, *shape) for part, shape in zip(parts, self.shapes, strict=True)]

    def measure_accuracy(self) -> Tensor:
        """Return the accuracy of each honest site. A model with NaN has none."""
        scores = self.task.model.compute_scores(self.split_models(self.model[None]), self.sites.test_x[None])[0]
        is_right = (scores.argmax(1) == self.sites.test_y) & scores.isfinite().all(1)
        return 100 * self.sites.test_weights[self.honest] @ is_right.float()

    def make_server_loss(self) -> Callable[[Tensor], Tensor]:
        """Return the loss after an update, on samples that the server has in common with all sites."""
        samples = np.random.default_rng(self.seed).choice(np.concatenate(self.sites.indices), SERVER_SAMPLES)
        return partial(self._compute_loss, self.sites.x[None, samples], self.sites.y[samples])

    def _compute_loss(self, x: Tensor, y: Tensor, update: Tensor) -> Tensor:
        scores = self.task.model.compute_scores(self.split_models((self.model + update)[None]), x)
        return nn.functional.cross_entropy(scores[0], y)


def train_clients(runs: Sequence[Run], senders: Sequence[Sequence[int]], round: int) -> list[Tensor]:
    """Return the updates of each run's senders, (senders, d), after their local steps of SGD."""
    task, x, y = runs[0].task, torch.cat([run.sites.x for run in runs]), torch.cat([run.sites.y for run in runs])
    clients = [(place, site) for place, sites in enumerate(senders) for site in sites]
    schedules = [plan_round(task, runs[place].seed, round).batches[site] for place, site in clients]
    order = sorted(range(len(clients)), key=lambda client: -len(schedules[client]))  # so those that go on are in front
    places = torch.tensor([clients[client][0] for client in order])
    starts = torch.stack([run.model for run in runs])[places]
    parameters = [part.clone(memory_format=torch.contiguous_format) for part in runs[0].split_models(starts)]
    for step in range(len(schedules[order[0]])):
        batches = torch.from_numpy(np.stack([schedules[c][step] for c in order if step < len(schedules[c])]))
        is_sample = batches != NO_SAMPLE
        samples = batches.clamp(min=0) + len(runs[0].sites.y) * places[: len(batches), None]
        active = [parameter[: len(batches)].requires_grad_() for parameter in parameters]
        with torch.enable_grad():
            scores = task.model.compute_scores(active, nn.functional.embedding(samples, x))
        errors = scores.mT.softmax(1).mT - nn.functional.one_hot(y[samples], scores.shape[2])  # the loss's gradient
        errors = errors * (is_sample / is_sample.sum(1, keepdim=True))[..., None]
        torch._foreach_sub_(active, torch.autograd.grad(scores, active, errors), alpha=task.lr)
    updates = torch.cat([parameter.flatten(1) for parameter in parameters], 1).sub_(starts)
    return list(updates[torch.tensor(order).argsort()].split([len(sites) for sites in senders]))


def make_operator(rule: str | Operator, f: int) -> Operator:
    """Return the aggregator of a rule. Raises SpecError for one that needs more than flat updates."""
    operator = parse_aggregator("mean" if rule == FEDAVG else rule, f)
    if any(stage.needs_matrices or getattr(stage, "by_leaf", False) for stage in operator.parts):
        raise SpecError(f"{operator} needs layers, and updates are flat here: use python -m benchmarks.backdoors")
    if operator.needs_server_update or operator.starts_from_own:
        raise SpecError(f"{operator} needs an update of the server, which does not train here: use byzflow sweep")
    return operator


def append_attacks(attack: str, operator: Operator, updates: Sequence[Tensor], runs: Sequence[Run]) -> Iterator[Tensor]:
    """Yield the updates of each run, with those of its attackers behind them."""
    attacker = parse_attack(attack, f=runs[0].task.f)
    extras = {"against": operator} if "against" in attacker.accepts else {}
    finite = [honest.nan_to_num(0, 0, 0) for honest in updates]
    if has_state(attacker):
        sent = []
        for run, honest in zip(runs, finite, strict=True):
            result = attacker.run(honest, nonfinite="raise", **extras, **run.attack_state)
            run.attack_state = result.state
            sent.append(result.value)
    else:
        sent = attacker.each(finite, **extras)
    for honest, malicious in zip(updates, sent, strict=True):
        yield torch.cat([honest, malicious])


def apply_updates(run: Run, operator: Operator, updates: Tensor, senders: list[int], round: int, by_size: bool) -> None:
    """Move the model of a run by the aggregate. If no update is finite, it stays."""
    extras = state_to_extras(run.state, senders)
    if "round" in operator.accepts:
        extras["round"] = round
    if operator.needs_server_loss:
        extras["server_loss"] = run.make_server_loss()
    if by_size:
        extras["sample_weights"] = run.sites.sizes[senders]
    try:
        result = aggregate_round(operator, updates, f=0 if by_size else run.task.f, audit=False, extras=extras)
    except RowsError:
        return
    run.state = index_state_by_node(result.state, senders, run.state)
    run.model = run.model + result.value


@torch.no_grad()
def train_runs(
    task: Task, rule: str | Operator, attack: str, seeds: Sequence[int], observe: Callable[..., None] | None = None
) -> list[Accuracy]:
    """Return the accuracy for each seed. `attack` may also be `PEACE`, `LONG_PEACE` or `ORACLE`.

    `observe` gets the run, the updates, their senders and the round, before each aggregation.
    """
    operator, is_attacked = make_operator(rule, task.f), attack not in (PEACE, LONG_PEACE)
    runs = [Run(task, seed, is_attacked) for seed in seeds]
    rounds = LONG_ROUNDS if attack == LONG_PEACE else ROUNDS
    if attack == WRONG_LABELS:
        for run in runs:
            run.shift_attackers_labels()
    tests = []
    for round in range(rounds):
        honest = [run.draw_honest_sites(round) for run in runs]
        senders = honest
        if attack != ORACLE:
            senders = [sites + run.attackers for run, sites in zip(runs, honest, strict=True)]
        updates = train_clients(runs, senders if attack == WRONG_LABELS else honest, round)
        if is_attacked and attack not in (ORACLE, WRONG_LABELS):
            updates = list(append_attacks(attack, operator, updates, runs))
        for run, rows, sites in zip(runs, updates, senders, strict=True):
            if observe is not None:
                observe(run, rows, sites, round)
            apply_updates(run, operator, rows, sites, round, by_size=rule == FEDAVG)
        if rounds - round in TESTED_ROUNDS_BEFORE_END:
            tests.append(torch.stack([run.measure_accuracy() for run in runs]))
    return [summarize_sites(run, by_site) for run, by_site in zip(runs, torch.stack(tests).mean(0), strict=True)]


def summarize_sites(run: Run, accuracies: Tensor) -> Accuracy:
    overall = np.average(accuracies.numpy(), weights=run.sites.sizes[run.honest])
    return Accuracy(round(float(overall), 2), round(float(accuracies.min()), 2))
