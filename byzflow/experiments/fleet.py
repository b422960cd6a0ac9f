"""Train many runs as one computation: the gradients of all their nodes at once, and each aggregator on all its runs.

The nodes, data, attacks and aggregators are those of a `Federation`, so that the figures are, too.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec
import torch
from torch import Tensor

from byzflow.common.metric_names import of_site
from byzflow.config import schemas
from byzflow.config.config import Config, flat
from byzflow.config.learners import TRAINING, Learners, poison
from byzflow.config.resolved import Resolved
from byzflow.engine.execute import remembers
from byzflow.engine.stack import run_stack
from byzflow.errors import ByzflowError
from byzflow.experiments.identity import content
from byzflow.experiments.store import Value
from byzflow.federation.network.messages import Heard, NodeId
from byzflow.federation.nodes import UPDATE_STEPS, AttackNode, LearnerNode
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.rounds.node_context import STEPS
from byzflow.federation.runtime.members import INLINE
from byzflow.learning import datasets, partitions
from byzflow.learning.optimizer import STACKS, OptimizerStep
from byzflow.learning.task import Task
from byzflow.learning.together import SMALL, Layers
from byzflow.operators import Attack, Operator
from byzflow.registry.spec import parse_attack

MOST = 24  # runs of a fleet: more save little time, and a break loses them all
EQUAL = (
    "federation.rounds", "metrics.every", "model.name", "data.name", "data.features", "data.classes",
    "training.batch_size", "training.local_steps", "training.server_lr", "training.server_momentum",
    "data.label", "data.task",
)  # fmt: skip
"""The keys that all runs of a fleet have in common."""
KNOWN = {
    *EQUAL,
    *(f"federation.{name}" for name in ("schema", "topology", "seed", "exchange")),
    *(f"data.{name}" for name in ("partition", "validation", *partitions.OPTIONS, *datasets.OPTIONS)),
    *(f"training.{name}" for name in (*STACKS, "worker_momentum", "milestones", "lr_decay")),
    *("nodes.count", "nodes.byzantine", "aggregation.aggregator", "aggregation.f", "attack.name", "metrics.score"),
}
"""The keys that fleets know. A run trains alone if another one that can change its figures is set."""

SharedNodes = tuple[Sequence[LearnerNode], Mapping[NodeId, str]]
"""The honest nodes of runs with the same data, and the names of their sites."""


def kind(config: Config) -> Hashable:
    """Return the same value for runs that can train together.

    Return None for a run that trains alone. A fleet has stars in which all nodes take part in each round, the last ones
    Byzantine.
    """
    byzantine = config.nodes.byzantine
    if schemas.of(config).name != "star" or not isinstance(byzantine, int) or config.nodes.backend != INLINE:
        return None
    (equal, unknown), (_, default) = _settings(config), _settings(Config())
    if unknown != default or config.model.name not in SMALL or _poisons(config):
        return None
    return equal, Resolved(config, "star").exchange, config.nodes.count - byzantine


def _poisons(config: Config) -> bool:
    """Return whether Byzantine nodes train on data of their own."""
    given = config.attack.name
    names = [given] if isinstance(given, str) else given.values()
    return bool(config.nodes.byzantine) and any(name in TRAINING or poison(name) is not None for name in names)


def _settings(config: Config) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the values of EQUAL, and the settings that fleets do not know."""
    found = dict(flat(content(config)))
    known = (*KNOWN, *(key for key in found if key.startswith("training.class_weights")))
    return tuple(map(found.get, EQUAL)), {key: value for key, value in found.items() if key not in known}


@dataclass(eq=False)
class FleetRun:
    """One run of a fleet: its nodes, its aggregator, and its figures so far."""

    resolved: Resolved
    nodes: Sequence[LearnerNode]
    """The honest nodes. Runs with the same data and seed share them, because only batches and tests are theirs."""
    f: int
    attacker: AttackNode
    attack: Attack | None
    """The attack, if it needs nothing but the honest vectors and the aggregator; many runs then share one call."""
    against: str
    """The aggregator, if the attack needs it."""
    aggregator: NodeAggregator
    rule: Operator | None
    """The aggregator, if it remembers nothing."""
    site_names: Mapping[NodeId, str]
    """The names of the nodes, if they have test data of their own."""
    metrics: list[Value] = field(default_factory=list)
    alone: bool = False
    """Whether it left the fleet for an error or a NaN, to train as a federation, which tells the reason."""

    @classmethod
    def of(cls, config: Config, known: dict[Hashable, SharedNodes]) -> FleetRun:
        """Build the run of a configuration. `known` has the nodes of earlier ones, and gets new ones."""
        resolved = Resolved(config, "star")
        operator, f = resolved.aggregator, len(resolved.byzantine)
        data = msgspec.json.encode((config.data, config.federation.seed, config.training.class_weights, config.metrics))
        if data not in known:
            learners = Learners.of(resolved)
            honest = [learners.makers[node]() for node in resolved.trainers if node not in resolved.byzantine]
            known[data] = honest, learners.site_names
        nodes, site_names = known[data]
        attack, attacker = parse_attack(str(config.attack.name), f) if f else None, AttackNode(str(config.attack.name))
        attacker.attack_against(str(operator), STEPS[resolved.exchange][0])
        against = str(operator) if attack is not None and "against" in attack.accepts else ""
        needs = {"own", "honest", *(("against", "against_state") if against else ())}
        if attack is not None and (attack.knowledge != "omniscient" or attack.accepts - needs):
            attack = None
        rule = None if any(map(remembers, operator.parts)) else operator
        whole = all(node.samples() >= config.training.batch_size for node in nodes)  # batches of one size
        memory = NodeAggregator(operator, operator.declared, audit=False)
        return cls(resolved, nodes, f, attacker, attack, against, memory, rule, site_names, alone=not whole)

    def evaluate(self, number: int, model: Tensor) -> None:
        """Measure a model after this round, from 1, as `record_rounds` does."""
        last, judge = number == self.resolved.config.federation.rounds, self.nodes[0]
        judge.set_parameters(model)
        metrics = judge.evaluate() if last else judge.evaluate_briefly()
        for id, node in enumerate(self.nodes) if last and self.site_names else ():
            node.set_parameters(model)
            metrics |= of_site(self.site_names[id], node.evaluate_site())
        self.metrics += [(number, name, value) for name, value in metrics.items()]


def train(configs: Sequence[Config]) -> list[list[Value] | None]:
    """Return the metrics of these runs of one kind; None for one that has to train alone."""
    known: dict[Hashable, SharedNodes] = {}
    runs: list[FleetRun | None] = []
    for config in configs:
        try:
            runs.append(FleetRun.of(config, known))
        except ByzflowError:  # alone it tells the reason
            runs.append(None)
    fleets: dict[Hashable, list[FleetRun]] = {}
    for run in runs:
        if run is not None and not run.alone:  # the words of a table, and so the model, may differ with the seed
            fleets.setdefault(tuple(Layers(run.nodes[0].learner.module).shapes), []).append(run)
    for alike in fleets.values():
        _Fleet(alike).train()
    return [None if run is None or run.alone else run.metrics for run in runs]


class _Fleet:
    """The models of all runs, side by side."""

    def __init__(self, runs: Sequence[FleetRun]) -> None:
        self.runs, self.data, self.honest = runs, Data(runs), len(runs[0].nodes)
        self.layers = Layers(runs[0].nodes[0].learner.module)
        self.models = torch.stack([run.nodes[0].get_parameters() for run in runs]).unsqueeze(1)
        """(runs, 1, d)"""
        self.velocity: Tensor | None = None
        rows = torch.zeros(len(runs), self.honest + max(run.f for run in runs), self.models.shape[2])
        self.sent, self.lies = rows[:, : self.honest], rows[:, self.honest :]
        self.rows = [list(each) for each in rows]
        """The vectors that each server receives, honest ones first; they are in one memory."""
        momenta = [run.resolved.config.training.worker_momentum for run in runs]
        self.class_weights = _class_weights([run.nodes[0].learner.task for run in runs], self.layers.shapes[-1][0])
        self.worker_momentum = torch.tensor(momenta)[:, None, None]

    def train(self) -> None:
        """Train all of them to the last round."""
        first, updates = self.runs[0].resolved.config, self.runs[0].resolved.exchange == "updates"
        for number in range(first.federation.rounds):
            step = OptimizerStep.stacked([run.resolved.local_step(number) for run in self.runs])
            self.update_round(step) if updates else self.gradient_round(step)
            self.leave((~self.models.sum((1, 2)).isfinite()).nonzero().flatten().tolist())
            if (number + 1) % first.metrics.every == 0 or number + 1 == first.federation.rounds:
                for run, model in zip(self.runs, self.models, strict=True):
                    if not run.alone:
                        run.evaluate(number + 1, model[0])

    def gradients(self, models: Tensor) -> Tensor:
        """Return the gradients (runs, nodes, d) of the next batches, for a model of each run or of each node."""
        x, y = self.data.next()
        weights = None if self.class_weights is None else self.class_weights.gather(1, y.flatten(1)).view(y.shape)
        return self.layers.gradients(models.flatten(0, 1), x, y, weights)[0]

    def gradient_round(self, step: OptimizerStep) -> None:
        """Train one round by gradients."""
        self.sent.lerp_(self.gradients(self.models), 1 - self.worker_momentum)  # `running_mean` in place
        self.models, self.velocity = step(self.models, self.aggregated(), self.velocity)

    def update_round(self, step: OptimizerStep) -> None:
        """Train one round by updates of several local steps."""
        first = self.runs[0].resolved
        steps = first.config.training.local_steps or UPDATE_STEPS
        self.sent.copy_(step.change(self.gradients, self.models.expand(self.sent.shape), steps))
        self.models, self.velocity = first.server_step(self.models, -self.aggregated(), self.velocity)

    def aggregated(self) -> Tensor:
        """Return (runs, 1, d), the step of each run; zero for one that left."""
        steps = torch.zeros_like(self.models[:, 0])
        self.leave((~self.sent.sum((1, 2)).isfinite()).nonzero().flatten().tolist())
        self.attack()
        finite = self.lies.sum((1, 2)).isfinite().tolist()
        for places in self.groups(lambda run: (run.rule, run.f)):
            rule, f = self.runs[places[0]].rule, self.runs[places[0]].f
            together = [place for place in places if rule is not None and finite[place]]
            if rule is not None and together:
                steps[together] = self.answers(rule, together, self.honest + f)
            for place in set(places) - set(together):
                run, rows = self.runs[place], self.rows[place][: self.honest + f]
                outcome = run.aggregator.aggregate(Heard({k: row.clone() for k, row in enumerate(rows)}))
                run.alone = outcome.value is None
                steps[place] = 0 if outcome.value is None else outcome.value
        return steps.unsqueeze(1)

    def attack(self) -> None:
        """Fill in the vectors of the Byzantine nodes."""
        for places in self.groups(lambda run: (run.attack, run.against)):
            attack, against = self.runs[places[0]].attack, self.runs[places[0]].against
            if attack is not None and against:
                try:
                    self.lies[places, : attack.f] = torch.stack(attack.each([*self.sent[places]], against=against))
                except ByzflowError:
                    self.leave(places)
                continue
            if attack is not None:
                self.lies[places, : attack.f] = self.answers(attack, places, self.honest)
                continue
            for place in places:
                run = self.runs[place]
                try:
                    lies = run.attacker.lies([*self.sent[place].clone()], run.f) if run.f else []
                    for k in range(run.f):
                        self.lies[place, k] = lies[k if len(lies) > k else 0]
                except Exception:  # the other runs go on
                    run.alone = True

    def answers(self, operator: Operator, places: Sequence[int], count: int) -> Tensor:
        """Return the results of an operator from the first rows of these runs, those that fail leave."""
        rows = [row for place in places for row in self.rows[place][:count]]
        found = run_stack(operator, rows, torch.arange(len(rows)).view(-1, count))
        self.leave(places[k] for k in found.errors)
        return found.values

    def groups(self, key: Callable[[FleetRun], Hashable]) -> Iterable[list[int]]:
        """Return the places of the runs that are still in the fleet, those with one key together."""
        found: dict[Hashable, list[int]] = {}
        for place, run in enumerate(self.runs):
            if not run.alone:
                found.setdefault(key(run), []).append(place)
        return found.values()

    def leave(self, places: Iterable[int]) -> None:
        """Let these runs train alone."""
        for place in places:
            self.runs[place].alone = True


def _class_weights(tasks: Sequence[Task], classes: int) -> Tensor | None:
    """Return the weights (runs, classes); None if no run has any."""
    if all(task.class_weights is None for task in tasks):
        return None
    return torch.tensor([task.class_weights or (1.0,) * classes for task in tasks], dtype=torch.float32)


class Data:
    """The batches of all runs; those with the same nodes share them."""

    def __init__(self, runs: Sequence[FleetRun]) -> None:
        sources = {id(run.nodes): [node.learner.batches for node in run.nodes] for run in runs}
        self._sources, places = [*sources.values()], [*sources]
        self._which = torch.tensor([places.index(id(run.nodes)) for run in runs])

    def next(self) -> tuple[Tensor, Tensor]:
        """Return x (runs, nodes, batch, ...) and y (runs, nodes, batch)."""
        drawn = [[source.next() for source in each] for each in self._sources]
        x, y = (torch.stack([torch.stack([pair[k] for pair in each]) for each in drawn]) for k in (0, 1))
        return x[self._which], y[self._which]
