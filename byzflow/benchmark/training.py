"""Train many runs of one federation at once. Only the clients' steps are stacked: the server is byzflow's own."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from byzflow.aggregation.attack_extras import (
    AttackInputs,
    advance_attack_state,
    build_attack_extras,
    needs_aggregator_state,
)
from byzflow.aggregation.layers import needs_layers
from byzflow.aggregation.participation import aggregate_round
from byzflow.aggregation.state import index_state_by_node, state_to_extras
from byzflow.benchmark.sites import Sites
from byzflow.benchmark.tasks import (
    BATCH_SIZE,
    CASES_WITHOUT_OPERATOR,
    FEDAVG,
    LONG_PEACE,
    LONG_ROUNDS,
    ORACLE,
    PEACE,
    ROUNDS,
    WRONG_LABELS,
    Task,
)
from byzflow.engine.walk import has_state
from byzflow.errors import RowsError, SpecError
from byzflow.operators import Attack, Operator
from byzflow.poisoning import LocalAttack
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
    last_aggregate: Tensor | None = None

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
        parts = models.split_with_sizes([shape.numel() for shape in self.shapes], 1)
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
        for parameter, gradient in zip(active, torch.autograd.grad(scores, active, errors), strict=True):
            parameter.sub_(gradient, alpha=task.lr)
    updates = torch.cat([parameter.flatten(1) for parameter in parameters], 1).sub_(starts)
    return list(updates[torch.tensor(order).argsort()].split_with_sizes([len(sites) for sites in senders]))


def make_operator(rule: str | Operator, f: int) -> Operator:
    """Return the aggregator of a rule. Raises SpecError for one that needs more than flat updates."""
    operator = parse_aggregator("mean" if rule == FEDAVG else rule, f)
    if needs_layers(operator):
        flags = "--tasks server --validation" if operator.needs_server_loss else "--tasks server"
        raise SpecError(f"{operator} needs layers, and the fixed federations have flat updates: add {flags}")
    if operator.needs_server_update or operator.starts_from_own:
        raise SpecError(f"{operator} needs an update of the server, which does not train here: use byzflow sweep")
    return operator


def make_attack(spec: str, f: int) -> Attack:
    """Return an attack. Raises SpecError for one that needs more than flat updates and the aggregator."""
    attack = parse_attack(spec, f=f)
    if attack.poisons or isinstance(attack, LocalAttack):
        raise SpecError(f"{attack.name} needs the attackers' data or model, and gets updates here: use byzflow sweep")
    return attack


def collect_extras(run: Run, operator: Operator, senders: Sequence[int], round: int) -> dict[str, Any]:
    """Return the extras of the aggregator's call in this round."""
    extras = state_to_extras(run.state, senders)
    if "round" in operator.accepts:
        extras["round"] = round
    if operator.needs_server_loss:
        extras["server_loss"] = run.make_server_loss()
    return extras


def compute_attacks(
    attack: Attack, operator: Operator, runs: Sequence[Run], updates: Sequence[Tensor], round: int
) -> list[Tensor]:
    """Return the attackers' updates in each run, (f, d), for its honest ones."""
    updates = [honest.nan_to_num(0, 0, 0) for honest in updates]
    if _is_same_in_each_run(attack, operator):
        extras = build_attack_extras(attack, AttackInputs(against=operator), {})
        extras.pop("against_state", None)  # it is empty, and without it the searches go on side by side
        return attack.each(updates, **extras)
    own_updates: Sequence[Any] = [None] * len(runs)
    if attack.knowledge != "omniscient":
        own_updates = train_clients(runs, [run.attackers for run in runs], round)
        own_updates = [own.nan_to_num(0, 0, 0) for own in own_updates]
    sent = []
    for run, honest, own in zip(runs, updates, own_updates, strict=True):
        sites = run.draw_honest_sites(round)
        against_state = collect_extras(run, operator, sites + run.attackers, round)
        inputs = AttackInputs(operator, against_state, center=run.last_aggregate, own=own)
        extras = build_attack_extras(attack, inputs, state_to_extras(run.attack_state, sites))
        result = attack.explain(honest, **extras)
        run.attack_state = index_state_by_node(advance_attack_state(extras, result), sites, run.attack_state)
        sent.append(result.value)
    return sent


def _is_same_in_each_run(attack: Attack, operator: Operator) -> bool:
    """Return whether an attack gets the same arguments in each run and round, beside the honest updates."""
    if has_state(attack) or "center" in attack.vector_names or attack.knowledge != "omniscient":
        return False
    return not needs_aggregator_state(attack, operator) and not operator.needs_server_loss


def apply_updates(run: Run, operator: Operator, updates: Tensor, senders: list[int], round: int, by_size: bool) -> None:
    """Move the model of a run by the aggregate. If no update is finite, it stays."""
    extras = collect_extras(run, operator, senders, round)
    if by_size:
        extras["sample_weights"] = run.sites.sizes[senders]
    try:
        result = aggregate_round(operator, updates, f=0 if by_size else run.task.f, audit=False, extras=extras)
    except RowsError:
        return
    run.state = index_state_by_node(result.state, senders, run.state)
    run.model = run.model + result.value
    run.last_aggregate = result.value


def count_rounds(case: str) -> int:
    return LONG_ROUNDS if case == LONG_PEACE else ROUNDS


@torch.no_grad()
def train_runs(
    task: Task, rule: str | Operator, attack: str, seeds: Sequence[int], observe: Callable[..., None] | None = None
) -> list[Accuracy]:
    """Return the accuracy for each seed. `attack` may also be `PEACE`, `LONG_PEACE` or `ORACLE`.

    `observe` gets the run, the updates, their senders and the round, before each aggregation.
    """
    operator, is_attacked = make_operator(rule, task.f), attack not in (PEACE, LONG_PEACE)
    runs = [Run(task, seed, is_attacked) for seed in seeds]
    rounds = count_rounds(attack)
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
        if attack not in CASES_WITHOUT_OPERATOR:
            sent = compute_attacks(make_attack(attack, task.f), operator, runs, updates, round)
            updates = [torch.cat(rows) for rows in zip(updates, sent, strict=True)]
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
