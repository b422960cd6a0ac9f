"""Train one cell: a task with one aggregator, in one case."""

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from itertools import groupby
from statistics import fmean
from typing import Any, NamedTuple

import torch
from torch import Tensor

from byzflow.aggregation.participation import count_largest_minority
from byzflow.aggregation.validation.server_loss import SERVER_LOSS
from byzflow.benchmark.drawn.attackers import Attacker
from byzflow.benchmark.drawn.cases import BEYOND_F, MIDWAY, NO_ATTACK, ORACLE
from byzflow.benchmark.drawn.clients import prepare_clients
from byzflow.benchmark.drawn.faults import LocalTraining, Replies
from byzflow.benchmark.drawn.receivers import WITHOUT_F, Receiver, make_aggregator
from byzflow.benchmark.drawn.tasks import Task
from byzflow.errors import SpecError
from byzflow.federation.rounds.aggregation import Outcome
from byzflow.operators import Operator, takes_bridges
from byzflow.registry.auto import choose_policy, replace_auto
from byzflow.registry.spec import parse_aggregator
from byzflow.topology.bridges import find_bridges
from byzflow.topology.graph import Topology
from byzflow.topology.mixing_weights import Weights, mixing
from byzflow.topology.topology import topology
from byzflow.topology.varying import Varying

SERVER_BETA_1, SERVER_BETA_2, SERVER_TAU = 0.9, 0.99, 1e-3  # the defaults of Flower's FedAdam
MIN_WEIGHT_SHARE = 0.1
MIN_STREAK_ROUNDS = 5
TESTED_ROUNDS = 3  # the last ones: one round alone varies much
Observer = Callable[[Receiver, Outcome], None]


class Figures(NamedTuple):
    """The result of a run."""

    score: float
    """See `Clients.measure_score`. In gossip, it is the mean over the honest nodes."""
    hits: float
    """The share of the faulty clients that an honest receiver's verdict reports as suspect."""
    false_alarms: float
    """The number of honest clients that it reports."""
    worst_site: float | None = None
    """The lowest score of an honest client on its own distribution."""
    readmitted: float | None = None
    """The number of faulty clients that the server excluded for long, and then let in again."""
    false_exclusions: float | None = None
    """The share of the rounds in which an honest receiver excludes an honest client, or gives it the weight 0."""
    unusual_sites: float | None = None
    """The mean score of the unusual honest sites on their own distribution; None without such sites."""
    backdoor_success: float | None = None
    """See `Clients.measure_backdoor`; None for a task without a trigger."""


def expand_rule(rule: str, task: Task, validation: bool | str = False) -> str:
    """Return a spec with the aggregator that "auto" stands for in this task."""
    policy = choose_policy(
        rule, "gossip" if task.topology else "server", has_validation=bool(validation), has_f=validation != WITHOUT_F
    )
    return replace_auto(rule, policy, task.f)


def make_operator(rule: str | Operator, task: Task, validation: bool | str) -> Operator:
    """Return the aggregator. Raises SpecError if it needs an input that the task lacks, or ignores validation data."""
    f = task.f
    if validation == WITHOUT_F:
        f = count_largest_minority(task.sampled or task.clients)
    operator = parse_aggregator(expand_rule(rule, task, validation) if isinstance(rule, str) else rule, f)
    if validation == WITHOUT_F and operator.declared != f:
        raise SpecError(f"--without-f needs an aggregator whose f is left open, got {rule}: remove one of them")
    if operator.needs_server_update or operator.mixes_first:
        raise SpecError(f"{operator} needs another kind of round than the benchmark has: use byzflow sweep")
    if operator.needs_server_loss and not validation:
        raise SpecError(f"{operator} needs validation data at a server: add --validation")
    if validation and SERVER_LOSS not in operator.accepts:
        raise SpecError(f"{operator} uses no validation data: remove --validation")
    return operator


def _make_graph(task: Task) -> Topology | Varying:
    return topology(task.topology, task.clients, task.seed + task.index)


@lru_cache(maxsize=16)
def list_mixing_weights(task: Task) -> list[Weights]:
    """Return the weights of each round of gossip."""
    graph = _make_graph(task)
    if isinstance(graph, Varying):
        return [mixing(graph.at(round)) for round in range(task.rounds)]
    return [mixing(graph)] * task.rounds


class Run:
    """The models, aggregators and attackers of one training, by receiver. The server's key is None."""

    def __init__(
        self,
        task: Task,
        operator: Operator,
        case: str,
        validation: bool | str,
        observe: Observer | None,
        max_validated: int | None = None,
    ) -> None:
        if case.endswith(BEYOND_F):
            task = replace(task, f=task.f + 1)
            case = case.removesuffix(BEYOND_F)
        self.task = task
        self.operator = operator
        self.clients = prepare_clients(task)
        self.case = case.removesuffix(MIDWAY)
        self.onset = task.rounds // 2 if case.endswith(MIDWAY) else 0
        self.faulty = [] if case == NO_ATTACK else self.clients.faulty
        self.has_validation = validation
        self.observe = observe
        self.training = LocalTraining(self.clients, self.case)
        receivers: list[int | None] = [*range(task.clients)] if task.topology else [None]
        self.models = dict.fromkeys(receivers, self.clients.first_model)
        self.aggregators = {node: make_aggregator(self.clients, operator, max_validated) for node in receivers}
        if task.topology and takes_bridges(operator):
            for node, bridges in find_bridges(_make_graph(task)).items():
                self.aggregators[int(node)].bridges = bridges
        self.attackers = {node: Attacker(self.clients, self.case) for node in receivers}
        self.suspects: set[Any] = set()
        self.false_exclusion_rounds: set[int] = set()
        self.exclusions: dict[int, list[bool]] = {client: [] for client in self.faulty}
        """For each round in which a client is faulty: whether the server excluded it."""
        self.server_optimizer: _FedAdam | _FedAvgM = _FedAdam(task.server_lr)
        if task.server_momentum:
            self.server_optimizer = _FedAvgM(task.server_lr, task.server_momentum)

    def run_round(self, round: int) -> None:
        senders = self.clients.plans[round].senders
        faulty = [client for client in senders if client in self.faulty and round >= self.onset]
        if self.case == ORACLE:
            senders = [client for client in senders if client not in faulty]
            faulty = []
        if self.task.topology:
            starts = torch.stack([self.models[node] for node in senders])
            self._mix_models(round, self.training.train_round(round, starts, senders, faulty), faulty)
        else:
            starts = self.models[None].expand(len(senders), -1)
            self._step_server(round, self.training.train_round(round, starts, senders, faulty), faulty)

    def _step_server(self, round: int, replies: Replies, faulty: list[int]) -> None:
        model, missing = self.models[None], tuple(self.clients.plans[round].missing)
        if self.has_validation == WITHOUT_F:
            f = count_largest_minority(len(replies.sent) + len(missing))
            operator = self.operator.shrunk(self.operator.declared - f)
            self.aggregators[None].receiver.use_operator(operator, f)
        if self.task.sampled:
            self.aggregators[None].receiver.record_sampling(self.task.sampled, self.task.clients)
        inputs = self.clients, self.aggregators[None], round, model, replies.sent, missing
        step = self._aggregate(Receiver(*inputs, self.has_validation, gains=self.server_optimizer.gains), faulty)
        if step is None:
            return
        if self.task.server_lr:
            step = self.server_optimizer.compute_step(step, round)
        self.models[None] = model + step

    def _mix_models(self, round: int, replies: Replies, faulty: list[int]) -> None:
        sent: dict[Any, Tensor] = {node: self.models[node] + update for node, update in replies.sent.items()}
        for node in sent:
            start = self.models[node]
            weights: dict[Any, float] = list_mixing_weights(self.task)[round].around(node)
            vectors = {sender: sent[sender] for sender in weights if sender in sent}
            vectors[node] = start + replies.trained[node]
            missing = tuple(sender for sender in weights if sender not in sent)
            inputs = self.clients, self.aggregators[node], round, start, vectors, missing
            mixed = self._aggregate(Receiver(*inputs, node=node, weights=weights), faulty)
            if mixed is not None:
                self.models[node] = mixed

    def _aggregate(self, receiver: Receiver, faulty: list[int]) -> Any:
        """Return the receiver's aggregate under attack; None without one."""
        if receiver.node in self.faulty:
            return receiver.aggregate({}).value
        attackers = [sender for sender in faulty if sender in receiver.vectors]
        outcome = receiver.aggregate(self.attackers[receiver.node].compute_vectors(receiver, attackers))
        self.suspects.update(outcome.suspects or ())
        unweighted = {sender for sender, weight in outcome.weights.items() if weight == 0}
        if unweighted.union(outcome.excluded).difference(self.faulty):
            self.false_exclusion_rounds.add(receiver.round)
        if receiver.node is None and outcome.weights:
            for client in attackers:
                share = outcome.weights.get(client, 0.0) * len(outcome.weights)
                self.exclusions[client].append(share < MIN_WEIGHT_SHARE)
        if self.observe is not None:
            self.observe(receiver, outcome)
        return outcome.value

    def measure_score(self) -> float:
        models = [model for node, model in self.models.items() if node not in self.faulty]
        return fmean(map(self.clients.measure_score, models))

    def measure_site_scores(self) -> Tensor:
        """Return the score of each honest client on its own distribution. In gossip, each has its own model."""
        honest = [client for client in range(self.task.clients) if client not in self.faulty]
        if not self.task.topology:
            return self.clients.measure_site_scores(self.models[None])[honest]
        return torch.stack([self.clients.measure_site_scores(self.models[node])[node] for node in honest])


def is_readmitted(exclusions: Sequence[bool]) -> bool:
    """Return whether a lasting exclusion is followed by a lasting return."""
    was_excluded = False
    for is_excluded, streak in groupby(exclusions):
        if len(list(streak)) < MIN_STREAK_ROUNDS:
            continue
        if was_excluded and not is_excluded:
            return True
        was_excluded = is_excluded
    return False


class _FedAvgM:
    """The server's momentum, as in Flower's FedAvgM."""

    gains = None

    def __init__(self, lr: float, momentum: float) -> None:
        self.lr = lr
        self.momentum = momentum
        self.velocity = torch.zeros(())

    def compute_step(self, update: Tensor, round: int) -> Tensor:
        self.velocity = self.momentum * self.velocity + update
        return self.lr * self.velocity


class _FedAdam:
    """The server's optimizer, with the bias correction of Flower's FedAdam."""

    def __init__(self, lr: float) -> None:
        self.lr = lr
        self.mean = self.squares = torch.zeros(())
        self.gains: Tensor | None = None

    def compute_step(self, update: Tensor, round: int) -> Tensor:
        self.mean = self.mean.lerp(update, 1 - SERVER_BETA_1)
        self.squares = self.squares.lerp(update.square(), 1 - SERVER_BETA_2)
        self.gains = (self.squares.sqrt() + SERVER_TAU).reciprocal()
        correction: float = (1 - SERVER_BETA_2 ** (round + 2)) ** 0.5 / (1 - SERVER_BETA_1 ** (round + 2))
        return self.lr * correction * self.mean * self.gains


@contextmanager
def _mute_advice() -> Iterator[None]:
    """Drop the warnings that the aggregators of thousands of attacked runs would log."""

    def is_error(record: logging.LogRecord) -> bool:
        return record.levelno >= logging.ERROR

    logger = logging.getLogger("byzflow")
    logger.addFilter(is_error)
    try:
        yield
    finally:
        logger.removeFilter(is_error)


def run_cell(
    task: Task,
    rule: str | Operator,
    case: str,
    validation: bool | str = False,
    observe: Observer | None = None,
    max_validated: int | None = None,
) -> Figures:
    """Train one run. `case` is a name from `cases`, or the spec of an attack on a server.

    With `validation`, the server's aggregator gets a `server_loss`. `observe` sees each honest receiver's rounds.
    """
    run = Run(task, make_operator(rule, task, validation), case, validation, observe, max_validated)
    scores = []
    site_scores = []
    successes = []
    with _mute_advice():
        for number in range(task.rounds):
            run.run_round(number)
            if number >= task.rounds - TESTED_ROUNDS:
                scores.append(run.measure_score())
                site_scores.append(run.measure_site_scores())
                if task.trigger:
                    successes.append(run.clients.measure_backdoor(run.models[None]))
    hits = len(run.suspects.intersection(run.faulty))
    by_site = torch.stack(site_scores).mean(0)
    unusual_score = None
    if task.unusual_sites:
        unusual_score = round(float(by_site[-len(task.unusual_sites) :].mean()), 2)
    return Figures(
        score=round(fmean(scores), 2),
        hits=round(hits / max(len(run.faulty), 1), 2),
        false_alarms=len(run.suspects) - hits,
        worst_site=round(float(by_site.min()), 2),
        readmitted=sum(map(is_readmitted, run.exclusions.values())),
        false_exclusions=round(len(run.false_exclusion_rounds) / task.rounds, 2),
        unusual_sites=unusual_score,
        backdoor_success=round(fmean(successes), 2) if successes else None,
    )
