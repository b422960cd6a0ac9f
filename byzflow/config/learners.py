"""The nodes of a configuration: their model, their part of the data, and their attacks."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import asdict, dataclass, field
from functools import cache, partial
from statistics import median
from typing import Any

import numpy as np
import torch
from torch import nn

from byzflow.aggregation.declared_sizes import check_sizes
from byzflow.config.config import Config
from byzflow.config.data import SERVER, VALIDATION, Pair, load_with_holdouts
from byzflow.config.own_code import import_attribute
from byzflow.config.resolved import Resolved
from byzflow.config.tasks import has_site_metrics, make_site_names, make_task, select_site_test_data
from byzflow.config.typed_file import prefix_errors
from byzflow.errors import DataError, SpecError, format_error
from byzflow.federation.linear_node import LinearNode
from byzflow.federation.network.messages import NodeId
from byzflow.federation.nodes import AttackNode, LearnerNode, PoisonedNode
from byzflow.federation.poisoning_node import PoisoningNode
from byzflow.federation.runtime.members import INLINE
from byzflow.federation.runtime.validation import check_gossip_attack
from byzflow.layout import create_on_cpu
from byzflow.learning.datasets import Split
from byzflow.learning.models import make_model
from byzflow.learning.partitions import OPTIONS, OWN, hold_out, partition, partition_by_groups
from byzflow.learning.placement import get_module_device, move_batch
from byzflow.learning.randomness import seed_global_rngs
from byzflow.learning.samples import MIN_ROWS
from byzflow.learning.task import CLASSIFICATION, Task
from byzflow.operators import Attack
from byzflow.poisoning import LocalAttack, PoisoningAttack
from byzflow.registry.spec import parse_attack

log = logging.getLogger("byzflow.data")
PASSED_KEYS = ("worker_momentum", "batch_size", "server_lr", "server_momentum", "device")
"""The keys of `[training]` that `LearnerNode` takes as they are, beside those of `OptimizerStep`."""
MAX_SIZE_RATIO = 10
LABEL_FLIP = "label_flip"
"""The attack of nodes that train on wrong labels."""
TRAINING_ATTACKS = frozenset({LABEL_FLIP, "none"})
"""The values of `attack.name` that are not operators: the nodes train, and send their true result."""


@dataclass(frozen=True)
class Learners:
    """The data of a run, and a function that makes each node."""

    split: Split
    makers: Mapping[int, Callable[[], Any]]
    samples: Mapping[int, int]
    """The number of each node's samples. Nodes without data have the median."""
    server: Callable[..., LearnerNode] | None = None
    """Makes the server's own learner, for an aggregator that compares the nodes with it."""
    aim: Pair | None = None
    """Test samples with the labels that an attack wants."""
    task: Task = CLASSIFICATION
    site_names: Mapping[NodeId, str] = field(default_factory=dict)
    """The names of the nodes, if they report metrics on test data of their own."""
    validation: Pair | None = field(default=None, kw_only=True)

    @classmethod
    @create_on_cpu
    def load(cls, resolved: Resolved) -> Learners:
        """Load and divide the data, and check the settings of the nodes. Only the makers move a model to its device."""
        config, attacks = resolved.config, _assign_attacks(resolved)
        split, holdouts = load_with_holdouts(config, resolved.description)
        nodes = range(config.nodes.count)
        poisons = {
            node: operator
            for node, attack in attacks.items()
            if (operator := parse_poisoning_attack(attack)) is not None
        }
        flips = {node for node, attack in attacks.items() if attack == LABEL_FLIP}
        parts = _partition_samples(config, split, list_data_nodes(resolved))
        if split.told:  # first, because a model that does not fit needs these sizes
            for line in split.told.splitlines():
                _log_once(line)
            min_samples = min(len(part) for part, _ in parts.values())
            if config.data.partition != OWN:
                _log_once(f"the smallest of {len(parts)} nodes with data has {min_samples:,} samples")
            if split.groups is not None:
                _warn_of_small_sites(resolved, [len(part) for part, _ in parts.values()])
        with prefix_errors("model.name"):
            module = build_model(config, split)
        task, by_site = make_task(config, split), has_site_metrics(config, split)
        if task.regression and (poisoners := sorted({*flips, *poisons})):
            raise SpecError(f"attack.name: {attacks[poisoners[0]]} needs classes, got a regression: take sign_flip")

        for attack_name in dict.fromkeys(attacks.values()):
            _check_local_attack(attack_name, resolved, task, split.classes)

        def make_settings(data: Pair, test: Pair, seed_offset: int) -> dict[str, Any]:
            return {
                "learner": module,
                "data": data,
                "test": test,
                "task": task,
                "validation": holdouts.get(VALIDATION),
                "local_steps": _count_local_steps(config, len(data[1])),
                "seed": config.federation.seed + seed_offset,
                **asdict(resolved.make_local_step()),
                **{name: getattr(config.training, name) for name in PASSED_KEYS},
                **({} if resolved.solver is None else {"num_sites": len(resolved.trainers)}),
            }

        settings: dict[int, dict[str, Any]] = {}
        x, shared_test = split.train_x, (split.test_x, split.test_y)
        max_input = float(x.max()) if poisons and len(x) else 1.0
        aims = [candidate.aim(*shared_test, max_input) for candidate in dict.fromkeys(poisons.values())]
        aim = next((candidate for candidate in aims if len(candidate[1])), None)  # a server may have no test set
        for node, (part, test_rows) in parts.items():
            attack = poisons.get(node)
            pools_data = isinstance(attack, PoisoningAttack) and attack.needs_server
            rows = np.concatenate([parts[attacker][0] for attacker in poisons]) if pools_data else part
            y = split.train_y[rows]
            data = x[rows], split.classes - 1 - y if node in flips else y
            if attack is not None:
                data = _poison_data(attack, data, max_input, split.classes)
            test = shared_test if test_rows is None else (x[test_rows], split.train_y[test_rows])
            settings[node] = make_settings(data, test, node)
            if by_site:
                settings[node]["site_test"] = select_site_test_data(split, part, test) if test_rows is None else test
                settings[node]["min_site_rows"] = config.data.min_rows or MIN_ROWS
            settings[node]["aim"] = aim if node not in attacks else None
        if len(split.train_y):  # a server may have no samples
            with prefix_errors("training"):  # invalid settings raise here, before a worker makes the nodes
                _make_honest_node(**next(iter(settings.values())) | {"device": None})
        makers: dict[int, Callable[[], Any]] = {
            node: partial(_make_attacker, attacks[node], settings.get(node), max_input)
            if node in attacks
            else partial(_make_honest_node, **settings[node])
            for node in nodes
        }
        sizes = {node: len(part) for node, (part, _) in parts.items()}
        server_data = holdouts.get(SERVER) if resolved.uses_server_data else None
        if server_data is not None and not len(server_data[1]) and (share := config.data.server_share) is not None:
            raise SpecError(f"data.server_share: {share:g} of {len(split.train_y):,} samples is none: raise it")
        server = None
        if server_data is not None:
            server = partial(_make_honest_node, **make_settings(server_data, shared_test, config.nodes.count))
        samples = {node: sizes.get(node, round(median(sizes.values()))) for node in nodes}
        names = make_site_names(config, split, {node: part for node, (part, _) in parts.items()}) if by_site else {}
        return cls(split, makers, samples, server, aim, task, names, validation=holdouts.get(VALIDATION))

    def compute_sample_weights(self, resolved: Resolved) -> dict[NodeId, float]:
        """Return the weight of each node by its samples, at most twice the median; nothing if all count alike."""
        if not resolved.config.aggregation.sample_weights:
            return {}
        if "sample_weights" not in (rule := resolved.aggregator).accepts:
            problem = f"{rule} takes no sample weights: take arc | caf, or leave it out"
            raise SpecError(f"aggregation.sample_weights: {problem}")
        cap = 2 * median(self.samples.values())
        return {node: float(min(size, cap)) for node, size in self.samples.items()}

    def get_declared_sizes(self, resolved: Resolved) -> dict[NodeId, float] | None:
        """Return the declared size of each node, or None without `nodes.sizes`."""
        config, sizes = resolved.config, resolved.config.nodes.sizes
        if sizes is None:
            return None
        if not resolved.star:
            raise SpecError("nodes.sizes: needs a server: leave it out, or take the topology star")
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
        with prefix_errors("nodes.sizes"):
            check_sizes(declared, resolved.aggregator, resolved.aggregator.declared)
        return declared


def list_data_nodes(resolved: Resolved) -> list[int]:
    """Return the nodes that share the data: all but the attackers that only see the honest vectors."""
    config, attacks = resolved.config, _assign_attacks(resolved)
    computing = {node for node, x in attacks.items() if not needs_own_data(x)}
    return [node for node in range(config.nodes.count) if config.attack.knowledge == "own" or node not in computing]


def needs_own_data(attack: str) -> bool:
    """Return whether the nodes of an attack train, also if they see the honest vectors."""
    if attack in TRAINING_ATTACKS or parse_poisoning_attack(attack) is not None:
        return True
    return isinstance(parse_attack(attack, own=True), LocalAttack)


@cache
def parse_poisoning_attack(attack: str) -> Attack | None:
    """Return an attack that changes the training data of its nodes; None for others, and for `TRAINING_ATTACKS`."""
    operator = None if attack in TRAINING_ATTACKS else parse_attack(attack, own=True)
    return operator if operator is not None and operator.poisons else None


@cache
def _log_once(text: str, level: int = logging.INFO) -> None:
    """Log how a file was understood: once, though a sweep reads it for many runs."""
    log.log(level, "%s", text)


def _warn_of_small_sites(resolved: Resolved, sizes: list[int]) -> None:
    config = resolved.config
    has_equal_weights = config.nodes.sizes is None and not config.aggregation.sample_weights
    if config.model.name == "softmax" and has_equal_weights and MAX_SIZE_RATIO * min(sizes) < max(sizes):
        problem = f"a site with {min(sizes):,} samples counts as much as one with {max(sizes):,}"
        _log_once(f'{problem}: model.name = "linear" gives the model of the pooled table', logging.WARNING)


def _assign_attacks(resolved: Resolved) -> dict[int, str]:
    config, names = resolved.config, resolved.config.attack.name
    attacks = {node: names if isinstance(names, str) else names.get(node, "sign_flip") for node in resolved.byzantine}
    with prefix_errors("attack.name"):
        for attack in {*attacks.values()} or {names} if isinstance(names, str) else {*names.values()}:
            if attack not in TRAINING_ATTACKS:
                operator = parse_attack(attack, own=not resolved.star and config.attack.knowledge == "omniscient")
                if resolved.exchange == "models":
                    check_gossip_attack(operator)
        for attack in dict.fromkeys(attacks.values()):
            _check_attacker_knowledge(attack, attacks, resolved)
    return attacks


def _check_attacker_knowledge(attack: str, attacks: Mapping[int, str], resolved: Resolved) -> None:
    """Raise SpecError if an attack that poisons batches needs to know more than this run shows to it."""
    operator, backend = parse_poisoning_attack(attack), resolved.config.nodes.backend
    if not (isinstance(operator, PoisoningAttack) and operator.poisons_batches and operator.uses_honest_grads):
        return
    if not resolved.star:
        raise SpecError(f"{attack} needs the updates of a star, got {resolved.graph}: take backdoor, or a star")
    if resolved.config.attack.knowledge == "own":
        raise SpecError(f"{attack} needs the honest updates, got attack.knowledge = own: take backdoor")
    if operator.needs_server and (others := {*attacks.values()} - {attack}):
        raise SpecError(f"{attack} must be the attack of all Byzantine nodes, got also {min(others)}")
    if operator.needs_server and resolved.aggregator.needs_server_loss and backend != INLINE:
        raise SpecError(f"{attack} calls the server's loss, got nodes.backend = {backend}: take {INLINE}")


def _check_local_attack(attack: str, resolved: Resolved, task: Task, classes: int) -> None:
    """Raise SpecError if an attack that needs the model does not fit this training."""
    operator = None if attack in TRAINING_ATTACKS else parse_attack(attack, own=True)
    if not isinstance(operator, LocalAttack):
        return
    if resolved.solver is not None:
        raise SpecError(f"attack.name: {attack} needs a model that trains by steps, got linear: take sign_flip")
    if operator.wanted_class is None:
        return
    if task.regression:
        raise SpecError(f"attack.name: {attack} needs classes, got a regression: take small_arrays")
    if operator.wanted_class >= classes:
        raise SpecError(f"attack.name: {attack} has a label outside 0 to {classes - 1}")


def _poison_data(attack: Attack, data: Pair, max_input: float, classes: int) -> Pair:
    """Return an attacker's data: clean if it poisons each batch. Raises SpecError if the attack does not fit them."""
    poisoned = attack.poisoned(*data, max_input)
    if len(poisoned[1]) and int(poisoned[1].max()) >= classes:
        raise SpecError(f"attack.name: {attack} has a label outside 0 to {classes - 1}")
    if not (isinstance(attack, PoisoningAttack) and attack.poisons_batches):
        return poisoned
    try:
        attack.poison_batch(data[0][:1], data[1][:1], max_input, 0)
    except DataError as error:
        raise SpecError(f"attack.name: {error}") from None
    return data


def _partition_samples(config: Config, split: Split, data_nodes: list[int]) -> dict[int, tuple[Any, Any]]:
    """Return each node's training and test indices. The latter are None if it uses the shared test set."""
    data, seed = config.data, config.federation.seed
    options = {name: value for name in OPTIONS if (value := getattr(data, name)) is not None}
    with prefix_errors("data.partition"):
        if split.groups is not None:
            if options:
                raise SpecError(f"{data.partition} has no option {next(iter(options))}: leave it out")
            parts = partition_by_groups(split.groups, len(data_nodes))
        else:
            parts = partition(data.partition, split.train_y, len(data_nodes), seed=seed, **options)
        test_parts: list[Any] = [None] * len(parts)
        if data.own_test is not None and len(split.train_y):
            parts, test_parts = hold_out(parts, data.own_test, seed=seed)
    count = config.nodes.count
    for node, shard in data.shards.items():
        if not (0 <= node < count and 0 <= shard < len(parts)):
            ranges = f"nodes are 0 to {count - 1}, parts 0 to {len(parts) - 1}"
            raise SpecError(f"data.shards: {ranges}: got {shard} of node {node}")
    shards = {node: data.shards.get(node, index) for index, node in enumerate(data_nodes)}
    return {node: (parts[index], test_parts[index]) for node, index in shards.items()}


def _count_local_steps(config: Config, sample_count: int) -> int | None:
    """Return the number of steps that a node takes in a round; None for the default."""
    training = config.training
    if training.local_epochs is None:
        return training.local_steps
    return training.local_epochs * max(1, sample_count // training.batch_size)


def _make_honest_node(learner: nn.Module, **settings: Any) -> LearnerNode:
    """Return an honest node. All begin with the same model, each with a copy."""
    return (LinearNode if "num_sites" in settings else LearnerNode)(deepcopy(learner), **settings)


def _make_attacker(attack: str, settings: Mapping[str, Any] | None, max_input: float) -> AttackNode:
    """Return a Byzantine node, with its own learner if it has data."""
    if attack in TRAINING_ATTACKS and settings is not None:
        return PoisonedNode(_make_honest_node(**settings))
    operator = parse_poisoning_attack(attack)
    if isinstance(operator, PoisoningAttack) and operator.poisons_batches and settings is not None:
        return PoisoningNode(operator, _make_honest_node(**settings), settings["data"], max_input)
    return AttackNode(attack, None if settings is None else _make_honest_node(**settings))


@create_on_cpu
def build_model(config: Config, split: Split) -> nn.Module:
    """Return the model of a name or of the function `module:attr`. All nodes start with equal weights."""
    name, seed = config.model.name, config.federation.seed
    if ":" not in name:
        return make_model(name, split.shape, split.classes, seed)
    maker = import_attribute(name)
    try:
        with seed_global_rngs(seed):
            module = maker()
            sample = split.train_x[:2] if len(split.train_y) else split.test_x[:2]
            if not len(sample) and split.description is not None:  # lazy layers need a sample
                sample = torch.zeros(2, *split.shape)
            with torch.no_grad():
                module.eval()
                scores = module(move_batch(sample, get_module_device(module))) if len(sample) else None
                module.train()
    except Exception as error:
        raise SpecError(f"{name} gives no model for samples of shape {split.shape}: {format_error(error)}") from error
    if not isinstance(module, nn.Module):
        raise SpecError(f"{name} must return an nn.Module, got {type(module).__name__}")
    if split.description is not None and isinstance(scores, torch.Tensor) and scores[0].numel() < split.classes:
        raise SpecError(
            f"{name} has {scores[0].numel()} outputs, and the data {split.classes} classes: give it as many"
        )
    return module
