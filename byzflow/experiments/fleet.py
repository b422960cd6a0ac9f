"""Train many runs as one computation: the gradients of all their nodes at once, and each aggregator on all its runs.

The nodes, data, attacks and aggregators are those of a `Federation`, so that the figures are, too.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec
import torch
from torch import Tensor

from byzflow.aggregation.arrays.layers import needs_layers
from byzflow.aggregation.attack_extras import needs_aggregator_state
from byzflow.common.metric_names import add_site_prefix
from byzflow.config import schemas
from byzflow.config.config import Config, flatten_keys
from byzflow.config.learners import Learners
from byzflow.config.resolved import Resolved
from byzflow.engine.stack import run_stack
from byzflow.engine.walk import has_state
from byzflow.errors import ByzflowError
from byzflow.experiments.identity import extract_settings, has_training_attackers
from byzflow.experiments.store import MetricValue
from byzflow.federation.nodes import UPDATE_STEPS, AttackNode, LearnerNode
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.rounds.node_context import STEPS
from byzflow.federation.runtime.members import INLINE
from byzflow.learning import datasets, partitions
from byzflow.learning.optimizer import STACKABLE_FIELDS, OptimizerStep
from byzflow.learning.steps.placement import move_batch
from byzflow.learning.task import Task
from byzflow.learning.together import STACKABLE_MODELS, LinearLayers
from byzflow.operators import Attack, Operator
from byzflow.peers.network.messages import Heard, NodeId
from byzflow.registry.spec import parse_attack

MAX_FLEET_RUNS = 24  # runs of a fleet: more save little time, and a break loses them all
COMMON_KEYS = (
    "federation.rounds", "metrics.every", "model.name", "data.name", "data.features", "data.classes",
    "training.batch_size", "training.local_steps", "training.server_lr", "training.server_momentum",
    "data.label", "data.task", "data.person", "data.split",
)  # fmt: skip
"""The keys that all runs of a fleet have in common."""
SUPPORTED_KEYS = {
    *COMMON_KEYS,
    *(f"federation.{name}" for name in ("schema", "topology", "seed", "exchange")),
    *(f"data.{name}" for name in ("partition", "validation", "standardize", *partitions.OPTIONS, *datasets.OPTIONS)),
    *(f"training.{name}" for name in (*STACKABLE_FIELDS, "worker_momentum", "milestones", "lr_decay", "lr_schedule")),
    *("nodes.count", "nodes.byzantine", "aggregation.aggregator", "aggregation.f", "attack.name", "metrics.score"),
}
"""The keys that fleets support. A run trains alone if it sets another key that can change its figures."""

SharedNodes = tuple[Sequence[LearnerNode], Mapping[NodeId, str]]
"""The honest nodes of runs with the same data, and the names of their sites."""


def get_fleet_key(config: Config) -> Hashable:
    """Return the same key for runs that can train together, and None for a run that trains alone.

    A fleet has stars in which all nodes take part in each round, the last ones Byzantine.
    """
    byzantine = config.nodes.byzantine
    if schemas.find_schema(config).name != "star" or not isinstance(byzantine, int) or config.nodes.backend != INLINE:
        return None
    (equal, unknown), (_, default) = _split_settings(config), _split_settings(Config())
    if unknown != default or config.model.name not in STACKABLE_MODELS or has_training_attackers(config):
        return None
    return equal, Resolved(config, "star").exchange, config.nodes.count - byzantine, config.training.device


def _split_settings(config: Config) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the values of COMMON_KEYS, and the settings that fleets do not support."""
    settings = dict(flatten_keys(extract_settings(config)))
    supported = (*SUPPORTED_KEYS, *(key for key in settings if key.startswith("training.class_weights")))
    unsupported = {key: value for key, value in settings.items() if key not in supported}
    return tuple(map(settings.get, COMMON_KEYS)), unsupported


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
    """The aggregator, if it is stateless and needs no layers."""
    site_names: Mapping[NodeId, str]
    """The names of the nodes, if they have test data of their own."""
    metrics: list[MetricValue] = field(default_factory=list)
    alone: bool = False
    """Whether it left the fleet after an error or a NaN. It then trains as a federation, which reports the cause."""

    @classmethod
    def from_config(cls, config: Config, node_cache: dict[Hashable, SharedNodes]) -> FleetRun:
        """Build the run of a configuration. `node_cache` holds the nodes of earlier runs, and gets the new ones."""
        resolved = Resolved(config, "star")
        operator, f = resolved.aggregator, len(resolved.byzantine)
        data = msgspec.json.encode((config.data, config.federation.seed, config.training.class_weights, config.metrics))
        if data not in node_cache:
            learners = Learners.load(resolved)
            honest = [learners.makers[node]() for node in resolved.trainers if node not in resolved.byzantine]
            node_cache[data] = honest, learners.site_names
        nodes, site_names = node_cache[data]
        attack, attacker = parse_attack(str(config.attack.name), f) if f else None, AttackNode(str(config.attack.name))
        attacker.attack_against(str(operator), STEPS[resolved.exchange][0])
        against = str(operator) if attack is not None and "against" in attack.accepts else ""
        needs = {"own", "honest", *(("against", "against_state") if against else ())}
        if attack is not None and (attack.knowledge != "omniscient" or attack.accepts - needs):
            attack = None
        if attack is not None and needs_aggregator_state(attack, operator):
            attack = None
        rule = None if any(map(has_state, operator.parts)) else operator
        has_full_batches = all(node.samples() >= config.training.batch_size for node in nodes)  # batches of one size
        memory = NodeAggregator(operator, operator.declared, audit=False)
        if needs_layers(operator):  # stacks have flat rows, so it aggregates, and is attacked, run by run
            memory.layers = layers = nodes[0].describe_layers()
            attacker.set_layers(layers)
            rule, attack = None, None if against else attack
        is_alone = operator.needs_server_loss or not has_full_batches
        return cls(resolved, nodes, f, attacker, attack, against, memory, rule, site_names, alone=is_alone)

    def compute_attack(self, honest: Tensor) -> Sequence[Tensor]:
        """Return the attackers' vectors for the honest ones, (nodes, d), as its federation would."""
        if not self.f:
            return []
        count = len(honest)
        target = self.aggregator.describe_target(range(count), range(count, count + self.f))
        self.attacker.set_attack_target(replace(target, center=None))  # a stack leaves no result in the aggregator
        vectors: Sequence[Tensor] = self.attacker.lies([*honest.clone()], self.f)
        return vectors

    def evaluate(self, round_number: int, model: Tensor) -> None:
        """Measure a model after this round, from 1, as `record_rounds` does."""
        last, evaluator = round_number == self.resolved.config.federation.rounds, self.nodes[0]
        evaluator.set_parameters(model)
        metrics = evaluator.evaluate() if last else evaluator.evaluate_briefly()
        for id, node in enumerate(self.nodes) if last and self.site_names else ():
            node.set_parameters(model)
            metrics |= add_site_prefix(self.site_names[id], node.evaluate_site())
        self.metrics += [(round_number, name, value) for name, value in metrics.items()]


def train_fleets(configs: Sequence[Config]) -> list[list[MetricValue] | None]:
    """Return the metrics of these runs of one kind; None for one that has to train alone."""
    node_cache: dict[Hashable, SharedNodes] = {}
    runs: list[FleetRun | None] = []
    for config in configs:
        try:
            runs.append(FleetRun.from_config(config, node_cache))
        except ByzflowError:  # when the run trains alone, it reports the error
            runs.append(None)
    fleets: dict[Hashable, list[FleetRun]] = {}
    for run in runs:
        if run is not None and not run.alone:  # the words of a table, and so the model, may differ with the seed
            fleets.setdefault(tuple(LinearLayers(run.nodes[0].learner.module).shapes), []).append(run)
    for fleet_runs in fleets.values():
        _Fleet(fleet_runs).train()
    return [None if run is None or run.alone else run.metrics for run in runs]


class _Fleet:
    """The models of all runs, side by side."""

    def __init__(self, runs: Sequence[FleetRun]) -> None:
        self.runs, self.honest, self.device = runs, len(runs[0].nodes), runs[0].nodes[0].learner.device
        self.data = _FleetBatches(runs, self.device)
        self.layers = LinearLayers(runs[0].nodes[0].learner.module)
        self.models = torch.stack([run.nodes[0].get_parameters() for run in runs]).unsqueeze(1)
        """(runs, 1, d)"""
        self.velocity: Tensor | None = None
        rows = self.models.new_zeros(len(runs), self.honest + max(run.f for run in runs), self.models.shape[2])
        self.honest_vectors, self.byzantine_vectors = rows[:, : self.honest], rows[:, self.honest :]
        self.rows = [list(run_rows) for run_rows in rows]
        """The vectors that each server receives, honest ones first; they are in one memory."""
        momenta = [run.resolved.config.training.worker_momentum for run in runs]
        tasks = [run.nodes[0].learner.task for run in runs]
        self.class_weights = _stack_class_weights(tasks, self.layers.shapes[-1][0], self.device)
        self.worker_momentum = torch.tensor(momenta, device=self.device)[:, None, None]

    def train(self) -> None:
        first, updates = self.runs[0].resolved.config, self.runs[0].resolved.exchange == "updates"
        for number in range(first.federation.rounds):
            step = OptimizerStep.stack([run.resolved.make_local_step(number) for run in self.runs], device=self.device)
            self.run_update_round(step) if updates else self.run_gradient_round(step)
            self.evict_runs((~self.models.sum((1, 2)).isfinite()).nonzero().flatten().tolist())
            if (number + 1) % first.metrics.every == 0 or number + 1 == first.federation.rounds:
                for run, model in zip(self.runs, self.models, strict=True):
                    if not run.alone:
                        run.evaluate(number + 1, model[0])

    def compute_gradients(self, models: Tensor) -> Tensor:
        """Return the gradients (runs, nodes, d) of the next batches, for a model of each run or of each node."""
        x, y = self.data.next()
        weights = None if self.class_weights is None else self.class_weights.gather(1, y.flatten(1)).view(y.shape)
        return self.layers.compute_gradients(models.flatten(0, 1), x, y, weights)[0]

    def run_gradient_round(self, step: OptimizerStep) -> None:
        self.honest_vectors.lerp_(self.compute_gradients(self.models), 1 - self.worker_momentum)  # worker momentum
        self.models, self.velocity = step(self.models, self.aggregate_vectors(), self.velocity)

    def run_update_round(self, step: OptimizerStep) -> None:
        first = self.runs[0].resolved
        steps = first.config.training.local_steps or UPDATE_STEPS
        start = self.models.expand(self.honest_vectors.shape)
        self.honest_vectors.copy_(step.compute_update(self.compute_gradients, start, steps))
        self.models, self.velocity = first.server_step(self.models, -self.aggregate_vectors(), self.velocity)

    def aggregate_vectors(self) -> Tensor:
        """Return (runs, 1, d), the step of each run; zero for one that left."""
        steps = torch.zeros_like(self.models[:, 0])
        self.evict_runs((~self.honest_vectors.sum((1, 2)).isfinite()).nonzero().flatten().tolist())
        self.fill_byzantine_vectors()
        finite = self.byzantine_vectors.sum((1, 2)).isfinite().tolist()
        for indices in self.group_runs(lambda run: (run.rule, run.f)):
            rule, f = self.runs[indices[0]].rule, self.runs[indices[0]].f
            stacked = [index for index in indices if rule is not None and finite[index]]
            if rule is not None and stacked:
                steps[stacked] = self.apply_operator(rule, stacked, self.honest + f)
            for index in set(indices) - set(stacked):
                run, rows = self.runs[index], self.rows[index][: self.honest + f]
                outcome = run.aggregator.aggregate(Heard({k: row.clone() for k, row in enumerate(rows)}))
                run.alone = outcome.value is None
                steps[index] = 0 if outcome.value is None else outcome.value
        for run, step in zip(self.runs, steps, strict=True):
            run.attacker.apply_server_update(step)  # it has no model, and only keeps the centre
        return steps.unsqueeze(1)

    def fill_byzantine_vectors(self) -> None:
        for indices in self.group_runs(lambda run: (run.attack, run.against)):
            attack, against = self.runs[indices[0]].attack, self.runs[indices[0]].against
            if attack is not None and against:
                try:
                    vectors = attack.each([*self.honest_vectors[indices]], against=against)
                    self.byzantine_vectors[indices, : attack.f] = torch.stack(vectors)
                except ByzflowError:
                    self.evict_runs(indices)
                continue
            if attack is not None:
                self.byzantine_vectors[indices, : attack.f] = self.apply_operator(attack, indices, self.honest)
                continue
            for index in indices:
                run = self.runs[index]
                try:
                    sent = run.compute_attack(self.honest_vectors[index])
                    for k in range(run.f):
                        self.byzantine_vectors[index, k] = sent[k if len(sent) > k else 0]
                except Exception:  # the other runs go on
                    run.alone = True

    def apply_operator(self, operator: Operator, indices: Sequence[int], row_count: int) -> Tensor:
        """Return the results of an operator on the first rows of these runs. Runs that fail are evicted."""
        rows = [row for index in indices for row in self.rows[index][:row_count]]
        results = run_stack(operator, rows, torch.arange(len(rows), device="cpu").view(-1, row_count))
        self.evict_runs(indices[k] for k in results.errors)
        return results.values

    def group_runs(self, key: Callable[[FleetRun], Hashable]) -> Iterable[list[int]]:
        """Return the indices of the runs that are still in the fleet, grouped by key."""
        groups: dict[Hashable, list[int]] = {}
        for index, run in enumerate(self.runs):
            if not run.alone:
                groups.setdefault(key(run), []).append(index)
        return groups.values()

    def evict_runs(self, indices: Iterable[int]) -> None:
        for index in indices:
            self.runs[index].alone = True


def _stack_class_weights(tasks: Sequence[Task], classes: int, device: torch.device) -> Tensor | None:
    """Return the weights (runs, classes); None if no run has any."""
    if all(task.class_weights is None for task in tasks):
        return None
    return torch.tensor([task.class_weights or (1.0,) * classes for task in tasks], dtype=torch.float32, device=device)


class _FleetBatches:
    """The batches of all runs on one device; those with the same nodes share them."""

    def __init__(self, runs: Sequence[FleetRun], device: torch.device) -> None:
        sources = {id(run.nodes): [node.learner.batches for node in run.nodes] for run in runs}
        self._sources, indices = [*sources.values()], [*sources]
        self._source_indices = torch.tensor([indices.index(id(run.nodes)) for run in runs], device=device)

    def next(self) -> tuple[Tensor, Tensor]:
        """Return x (runs, nodes, batch, ...) and y (runs, nodes, batch)."""
        batches = [[source.next() for source in group] for group in self._sources]
        x, y = (torch.stack([torch.stack([pair[k] for pair in group]) for group in batches]) for k in (0, 1))
        x, y = move_batch((x, y), self._source_indices.device)
        return x[self._source_indices], y[self._source_indices]
