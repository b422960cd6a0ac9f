"""The nodes of a configuration: their model, their part of the data, and their attacks."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import asdict, dataclass, field
from functools import cache, partial
from statistics import median
from typing import Any

import torch
from torch import nn

from byzflow.aggregation.declared_sizes import check_sizes
from byzflow.config.config import Config
from byzflow.config.data import SERVER, VALIDATION, Pair, held_out
from byzflow.config.own_code import named
from byzflow.config.resolved import Resolved
from byzflow.config.tasks import has_site_metrics, make_task, site_names, site_test
from byzflow.config.typed_file import at
from byzflow.errors import SpecError, one_line
from byzflow.federation.network.messages import NodeId
from byzflow.federation.nodes import AttackNode, LearnerNode, PoisonedNode
from byzflow.learning.datasets import Split
from byzflow.learning.models import make_model
from byzflow.learning.partitions import OPTIONS, OWN, by_groups, hold_out, partition
from byzflow.learning.randomness import random_numbers
from byzflow.learning.task import CLASSIFICATION, Task
from byzflow.operators import Attack
from byzflow.registry.spec import parse_attack

log = logging.getLogger("byzflow.data")
SAME = ("worker_momentum", "batch_size", "server_lr", "server_momentum")
"""The keys of `[training]` that `LearnerNode` takes as they are, beside those of `OptimizerStep`."""
LABEL_FLIP = "label_flip"
"""The attack of nodes that train on wrong labels."""
TRAINING = frozenset({LABEL_FLIP, "none"})
"""The values of `attack.name` that are no operators: the nodes train, and send their true result."""


@dataclass(frozen=True)
class Learners:
    """The data of a run, and a function that makes each node."""

    split: Split
    makers: Mapping[int, Callable[[], Any]]
    samples: Mapping[int, int]
    """The number of each node's samples. Nodes without data have the median."""
    server: Callable[[], LearnerNode] | None = None
    """Makes the server's own learner, for an aggregator that compares the nodes with it."""
    aim: Pair | None = None
    """Test samples with the labels that an attack wants."""
    task: Task = CLASSIFICATION
    site_names: Mapping[NodeId, str] = field(default_factory=dict)
    """The names of the nodes, if they report metrics on test data of their own."""

    @classmethod
    def of(cls, resolved: Resolved) -> Learners:
        """Load and divide the data, and check the settings of the nodes."""
        config, attacks = resolved.config, _attacks(resolved)
        split, apart = held_out(config, resolved.description)
        own = config.attack.knowledge == "own"
        nodes = range(config.nodes.count)
        poisons = {node: found for node, attack in attacks.items() if (found := poison(attack)) is not None}
        flips = {node for node, attack in attacks.items() if attack == LABEL_FLIP}
        learning = [
            node for node in nodes if own or node not in attacks or attacks[node] in TRAINING or node in poisons
        ]
        parts = _parts(config, split, learning)
        if split.told:  # first, because a model that does not fit needs these sizes
            for line in split.told.splitlines():
                _say(line)
            least = min(len(part) for part, _ in parts.values())
            if config.data.partition != OWN:
                _say(f"the smallest of {len(parts)} nodes with data has {least:,} samples")
        with at("model.name"):
            module = model(config, split)
        task, by_site = make_task(config, split), has_site_metrics(config, split)
        if task.regression and (poisoners := sorted({*flips, *poisons})):
            raise SpecError(f"attack.name: {attacks[poisoners[0]]} needs classes, got a regression: take sign_flip")

        def learner(data: Pair, test: Pair, place: int) -> dict[str, Any]:
            return {
                "learner": module,
                "data": data,
                "test": test,
                "task": task,
                "validation": apart.get(VALIDATION),
                "local_steps": _local_steps(config, len(data[1])),
                "seed": config.federation.seed + place,
                **asdict(resolved.local_step()),
                **{name: getattr(config.training, name) for name in SAME},
            }

        settings: dict[int, dict[str, Any]] = {}
        x, of_all = split.train_x, (split.test_x, split.test_y)
        most = float(x.max()) if poisons and len(x) else 1.0
        aims = [each.aim(*of_all, most) for each in dict.fromkeys(poisons.values())]
        aim = next((each for each in aims if len(each[1])), None)  # a server may have no test set
        for node, (part, tested) in parts.items():
            y = split.train_y[part]
            data = x[part], split.classes - 1 - y if node in flips else y
            if (attack := poisons.get(node)) is not None:
                data = attack.poisoned(*data, most)
                if len(data[1]) and int(data[1].max()) >= split.classes:
                    raise SpecError(f"attack.name: {attack} has a label that is none of 0 to {split.classes - 1}")
            test = of_all if tested is None else (x[tested], split.train_y[tested])
            settings[node] = learner(data, test, node)
            if by_site:
                settings[node]["site_test"] = site_test(split, part, test) if tested is None else test
            settings[node]["aim"] = aim if node not in attacks else None
        if len(split.train_y):  # a server may have no samples
            with at("training"):  # mistakes in the settings are told here, before a worker makes the nodes
                _learner(**next(iter(settings.values())))
        makers: dict[int, Callable[[], Any]] = {
            node: partial(_attacker, attacks[node], settings.get(node))
            if node in attacks
            else partial(_learner, **settings[node])
            for node in nodes
        }
        sizes = {node: len(part) for node, (part, _) in parts.items()}
        kept = apart.get(SERVER) if resolved.trains_server else None
        server = None if kept is None else partial(_learner, **learner(kept, of_all, config.nodes.count))
        samples = {node: sizes.get(node, round(median(sizes.values()))) for node in nodes}
        names = site_names(config, split, {node: part for node, (part, _) in parts.items()}) if by_site else {}
        return cls(split, makers, samples, server, aim, task, names)

    def weights(self, resolved: Resolved) -> dict[NodeId, float]:
        """Return the weight of each node by its samples, at most twice the median; nothing if all count alike."""
        if not resolved.config.aggregation.sample_weights:
            return {}
        if "sample_weights" not in (rule := resolved.aggregator).accepts:
            told = f"{rule} takes no sample weights: take arc | caf, or leave it out"
            raise SpecError(f"aggregation.sample_weights: {told}")
        most = 2 * median(self.samples.values())
        return {node: float(min(size, most)) for node, size in self.samples.items()}

    def sizes(self, resolved: Resolved) -> dict[NodeId, float] | None:
        """Return the declared size of each node, or None without `nodes.sizes`."""
        config, sizes = resolved.config, resolved.config.nodes.sizes
        if sizes is None:
            return None
        if not resolved.star:
            raise SpecError("nodes.sizes: need a server: leave them out, or take the topology star")
        if config.aggregation.sample_weights:
            raise SpecError("aggregation.sample_weights: nodes.sizes already weigh the nodes: leave it out")
        if isinstance(sizes, str) and config.data.partition == OWN:
            raise SpecError("nodes.sizes: no node knows the others' data: list the numbers, such as [600, 100, 40]")
        if isinstance(sizes, tuple) and len(sizes) != config.nodes.count:
            raise SpecError(f"nodes.sizes: needs one number for each of {config.nodes.count} nodes, got {len(sizes)}")
        by_node = (
            self.samples if isinstance(sizes, str) else sizes if isinstance(sizes, dict) else dict(enumerate(sizes))
        )
        declared: dict[NodeId, float] = {node: float(size) for node, size in by_node.items()}
        with at("nodes.sizes"):
            check_sizes(declared, resolved.aggregator, resolved.aggregator.declared)
        return declared


@cache
def poison(attack: str) -> Attack | None:
    """Return an attack that changes the training data of its nodes; None for others, and for `TRAINING`."""
    found = None if attack in TRAINING else parse_attack(attack, own=True)
    return found if found is not None and found.poisons else None


@cache
def _say(text: str) -> None:
    """Log how a file was understood: once, though a sweep reads it for many runs."""
    log.info("%s", text)


def _attacks(resolved: Resolved) -> dict[int, str]:
    """Return the attack of each Byzantine node."""
    config, given = resolved.config, resolved.config.attack.name
    attacks = {node: given if isinstance(given, str) else given.get(node, "sign_flip") for node in resolved.byzantine}
    with at("attack.name"):
        for attack in {*attacks.values()} or {given} if isinstance(given, str) else {*given.values()}:
            if attack not in TRAINING:
                parse_attack(attack, own=not resolved.star and config.attack.knowledge == "omniscient")
    return attacks


def _parts(config: Config, split: Split, learning: list[int]) -> dict[int, tuple[Any, Any]]:
    """Return the training samples of each node that learns, and those that test it; None for the test set of all."""
    data, seed = config.data, config.federation.seed
    chosen = {name: value for name in OPTIONS if (value := getattr(data, name)) is not None}
    with at("data.partition"):
        if split.groups is not None:
            if chosen:
                raise SpecError(f"{data.partition} has no option {next(iter(chosen))}: leave it out")
            parts = by_groups(split.groups, len(learning))
        else:
            parts = partition(data.partition, split.train_y, len(learning), seed=seed, **chosen)
        tested: list[Any] = [None] * len(parts)
        if data.own_test is not None and len(split.train_y):
            parts, tested = hold_out(parts, data.own_test, seed=seed)
    count = config.nodes.count
    for node, shard in data.shards.items():
        if not (0 <= node < count and 0 <= shard < len(parts)):
            ranges = f"nodes are 0 to {count - 1}, parts 0 to {len(parts) - 1}"
            raise SpecError(f"data.shards: {ranges}: got {shard} of node {node}")
    places = {node: data.shards.get(node, place) for place, node in enumerate(learning)}
    return {node: (parts[place], tested[place]) for node, place in places.items()}


def _local_steps(config: Config, samples: int) -> int | None:
    """Return the number of steps that a node with so many samples takes in a round; None for the usual one."""
    training = config.training
    if training.local_epochs is None:
        return training.local_steps
    return training.local_epochs * max(1, samples // training.batch_size)


def _learner(learner: nn.Module, **settings: Any) -> LearnerNode:
    """Return an honest node. All begin with the same model, each with a copy."""
    return LearnerNode(deepcopy(learner), **settings)


def _attacker(attack: str, settings: Mapping[str, Any] | None) -> AttackNode:
    """Return a Byzantine node, with its own learner if it has data."""
    if attack in TRAINING and settings is not None:
        return PoisonedNode(_learner(**settings))
    return AttackNode(attack, None if settings is None else _learner(**settings))


def model(config: Config, split: Split) -> nn.Module:
    """Return the model of a name or of the function `module:attr`. All nodes start with equal weights."""
    name, seed = config.model.name, config.federation.seed
    if ":" not in name:
        return make_model(name, split.shape, split.classes, seed)
    maker = named(name)
    try:
        with random_numbers(seed):
            made = maker()
            sample = split.train_x[:2] if len(split.train_y) else split.test_x[:2]
            if not len(sample) and split.description is not None:  # lazy layers need a sample
                sample = torch.zeros(2, *split.shape)
            with torch.no_grad():
                made.eval()
                scores = made(sample) if len(sample) else None
                made.train()
    except Exception as error:
        raise SpecError(f"{name} gives no model for samples of shape {split.shape}: {one_line(error)}") from error
    if not isinstance(made, nn.Module):
        raise SpecError(f"{name} must give an nn.Module, got {type(made).__name__}")
    if split.description is not None and isinstance(scores, torch.Tensor) and scores[0].numel() < split.classes:
        raise SpecError(
            f"{name} has {scores[0].numel()} outputs, and the data {split.classes} classes: give it as many"
        )
    return made
