"""The nodes of a configuration: their model, their part of the data, and their attacks."""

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
from byzflow.common.global_rngs import derive_seed
from byzflow.common.randomness import seed_global_rngs
from byzflow.config.config import Config
from byzflow.config.data import SERVER, VALIDATION, Pair, load_with_holdouts
from byzflow.config.inputs import find_moments, make_augmentation, standardize_data
from byzflow.config.node_keys.attack_names import (
    LABEL_FLIP,
    TRAINING_ATTACKS,
    get_attack,
    list_data_nodes,
    parse_poisoning_attack,
)
from byzflow.config.own_code import import_attribute
from byzflow.config.resolved import Resolved
from byzflow.config.run_settings import compute_data_digest
from byzflow.config.tasks import check_default_f, has_site_metrics, make_site_names, make_task, select_site_test_data
from byzflow.config.typed_file import prefix_errors
from byzflow.errors import DataError, SpecError, format_error
from byzflow.federation.linear_node import LinearNode
from byzflow.federation.nodes import AttackNode, LearnerNode, PoisonedNode, attach_site_validation
from byzflow.federation.poisoning_node import PoisoningNode
from byzflow.federation.runtime.members import INLINE
from byzflow.federation.runtime.validation import check_gossip_attack
from byzflow.layout import create_on_cpu
from byzflow.learning.datasets import Split, get_people, list_site_files
from byzflow.learning.description.schema import join_words
from byzflow.learning.models import draw_normal_parameters, make_model
from byzflow.learning.partitions import OPTIONS, OWN, partition, partition_by_groups
from byzflow.learning.samples import MIN_ROWS
from byzflow.learning.splits.person_split import hold_out_people
from byzflow.learning.steps.placement import get_module_device, move_batch
from byzflow.learning.steps.training import can_draw_random_numbers
from byzflow.learning.task import CLASSIFICATION, Task
from byzflow.learning.transforms import Moments
from byzflow.operators import Attack
from byzflow.peers.network.messages import NodeId
from byzflow.poisoning import LocalAttack, PoisoningAttack
from byzflow.registry.auto import USE_AUTO
from byzflow.registry.spec import parse_attack

log = logging.getLogger("byzflow.data")
PASSED_KEYS = ("worker_momentum", "batch_size", "server_lr", "server_momentum", "device")
"""The keys of `[training]` that `LearnerNode` takes as they are, beside those of `OptimizerStep`."""
MAX_SIZE_RATIO = 10
MAX_SHOWN_FILES = 30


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
    moments: Moments | None = field(default=None, kw_only=True)
    """The means and deviations by which all inputs are standardised."""
    data_digest: str = field(default="", kw_only=True)
    """Identifies the samples of a run with a checkpoint."""
    scoring_sites: int = field(default=0, kw_only=True)
    """The number of honest nodes with enough rows of their own to report the score that chooses a round."""

    @classmethod
    @create_on_cpu
    def load(cls, resolved: Resolved, is_deployed: bool = False) -> Learners:
        """Load and divide the data, and check the settings of the nodes. Only the makers move a model to its device."""
        config = resolved.config
        attacks = _assign_attacks(resolved)
        split, holdouts, held_groups = load_with_holdouts(config, resolved.description)
        digest = "" if config.federation.checkpoint is None else compute_data_digest(config, split, holdouts)
        moments = find_moments(config, split)
        if moments is not None:
            split, holdouts = standardize_data(split, holdouts, moments)
        data_nodes = list_data_nodes(config)
        if resolved.description is None:  # a resumed run keeps its nodes
            _check_one_file_per_node(split, len(data_nodes))
        parts = _partition_samples(config, split, data_nodes)
        sizes = {node: len(part) for node, (part, _) in parts.items()}
        _log_data_summary(resolved, split, list(sizes.values()))  # first: a model that does not fit needs these sizes
        with prefix_errors("model.name"):
            module = build_model(config, split)
        task = make_task(config, split)
        _check_attacks_fit_task(attacks, resolved, task, split.classes)
        if not is_deployed:
            check_default_f(resolved, split, {node: rows for node, (rows, _) in parts.items()})
        poisoning = _Poisoning.from_attacks(attacks, split)
        aim = poisoning.find_aim()
        validation = holdouts.get(VALIDATION)
        shared_test = split.test_x, split.test_y
        by_site = has_site_metrics(config, split)
        shared_settings = {"learner": module, "task": task, "validation": validation}
        shared_settings |= _collect_training_settings(resolved, split, moments)
        # All processes know the seed, so they could subtract noise that it gives. Without noise, runs can repeat.
        has_noise = can_draw_random_numbers(module) or shared_settings["augment"] is not None
        hides_noise = has_noise and is_deployed

        def make_settings(data: Pair, test: Pair, seed_offset: int) -> dict[str, Any]:
            local_steps = _count_local_steps(config, len(data[1]))
            seed = config.federation.seed + seed_offset
            return shared_settings | {"data": data, "test": test, "local_steps": local_steps, "seed": seed}

        settings: dict[int, dict[str, Any]] = {}
        min_rows, scoring_sites = config.data.min_rows or MIN_ROWS, 0
        for node, (part, test_rows) in parts.items():
            test = shared_test
            if test_rows is not None:
                test = split.train_x[test_rows], split.train_y[test_rows]
            settings[node] = make_settings(poisoning.select_training_data(node, parts), test, node)
            settings[node]["aim"] = None if node in attacks else aim
            if hides_noise:
                settings[node]["seed"] = None
            if by_site:
                settings[node]["site_test"] = select_site_test_data(split, part, test) if test_rows is None else test
                settings[node]["min_site_rows"] = min_rows
                own_rows = None
                if is_deployed or resolved.chooses_round:  # only the server may have the keys of the model's file
                    own_rows = _select_site_validation(config, split, part, validation, held_groups)
                labels = (own_rows or settings[node]["site_test"])[1]
                lacks_classes = task.score_name in ("balanced_accuracy", "auc") and len(labels.unique()) < 2
                settings[node]["site_validation"] = None if lacks_classes else own_rows
                scoring_sites += node not in attacks and len(labels) >= min_rows and not lacks_classes
            if config.model.own_start:
                settings[node]["learner"] = _build_own_model(config, split, node, module)
        if len(split.train_y):  # a server may have no samples
            first_settings: dict[str, Any] = {**next(iter(settings.values())), "device": None}
            with prefix_errors("training"):  # invalid settings raise here, before a worker makes the nodes
                _make_honest_node(**first_settings)

        makers: dict[int, Callable[[], Any]] = {}
        for node in range(config.nodes.count):
            if node in attacks:
                makers[node] = partial(_make_attacker, attacks[node], settings.get(node), poisoning.max_input)
            else:
                makers[node] = partial(_make_honest_node, **settings[node])
        server = None
        server_data = _select_server_data(resolved, split, holdouts)
        if server_data is not None:
            server = partial(_make_honest_node, **make_settings(server_data, shared_test, config.nodes.count))
        median_size = round(median(sizes.values()))
        samples = {node: sizes.get(node, median_size) for node in makers}
        names: Mapping[NodeId, str] = {}
        if by_site:
            names = make_site_names(config, split, {node: part for node, (part, _) in parts.items()})
        return cls(
            split,
            makers,
            samples,
            server,
            aim,
            task,
            names,
            validation=validation,
            moments=moments,
            data_digest=digest,
            scoring_sites=scoring_sites,
        )

    def compute_sample_weights(self, resolved: Resolved) -> dict[NodeId, float]:
        """Return the weight of each node by its samples, at most twice the median; nothing if all count alike.

        The result is {} unless `aggregation.sample_weights` is set. Raises SpecError if the aggregator takes none.
        """
        if not resolved.config.aggregation.sample_weights:
            return {}
        rule = resolved.aggregator
        if "sample_weights" not in rule.accepts:
            remedy = f"{USE_AUTO}, or remove this key" if resolved.star else "remove this key"
            raise SpecError(f"aggregation.sample_weights: {rule} accepts no sample weights: {remedy}")
        cap = 2 * median(self.samples.values())
        return {node: float(min(size, cap)) for node, size in self.samples.items()}

    def get_declared_sizes(self, resolved: Resolved) -> dict[NodeId, float] | None:
        """Return the declared size of each node, or None without `nodes.sizes`."""
        config = resolved.config
        sizes = config.nodes.sizes
        if sizes is None:
            return None
        if not resolved.star:
            raise SpecError("nodes.sizes: needs a server: remove this key, or use the topology star")
        if config.aggregation.sample_weights:
            raise SpecError("aggregation.sample_weights: nodes.sizes already weigh the nodes: remove this key")
        if isinstance(sizes, str) and config.data.partition == OWN:
            raise SpecError("nodes.sizes: no node knows the others' data: list the numbers, such as [600, 100, 40]")
        if isinstance(sizes, tuple) and len(sizes) != config.nodes.count:
            raise SpecError(f"nodes.sizes: needs one number for each of {config.nodes.count} nodes, got {len(sizes)}")
        by_node: Mapping[Any, float]
        if isinstance(sizes, str):  # no numbers are listed, so the nodes' samples are counted
            by_node = self.samples
        elif isinstance(sizes, dict):
            by_node = sizes
        else:
            by_node = dict(enumerate(sizes))
        declared: dict[NodeId, float] = {node: float(size) for node, size in by_node.items()}
        with prefix_errors("nodes.sizes"):
            check_sizes(declared, resolved.aggregator, resolved.aggregator.declared)
        return declared


@dataclass(frozen=True)
class _Poisoning:
    """The attacks of a run that change training data."""

    split: Split
    operators: Mapping[int, Attack]
    flipping_nodes: frozenset[int]
    max_input: float  # the largest value in the training inputs, if any attack poisons them; else 1

    @classmethod
    def from_attacks(cls, attacks: Mapping[int, str], split: Split) -> _Poisoning:
        operators = {}
        for node, attack in attacks.items():
            operator = parse_poisoning_attack(attack)
            if operator is not None:
                operators[node] = operator
        flipping_nodes = frozenset(node for node, attack in attacks.items() if attack == LABEL_FLIP)
        max_input = 1.0
        if operators and len(split.train_x):
            max_input = float(split.train_x.max())
        return cls(split, operators, flipping_nodes, max_input)

    def find_aim(self) -> Pair | None:
        """Return the test samples of the first attack that has an aim.

        They have the labels that the attacker wants. The result is None without such an attack, or without a test set.
        """
        test = self.split.test_x, self.split.test_y
        aims = [operator.aim(*test, self.max_input) for operator in dict.fromkeys(self.operators.values())]
        return next((aim for aim in aims if len(aim[1])), None)

    def select_training_data(self, node: int, parts: Mapping[int, tuple[Any, Any]]) -> Pair:
        """Return the data on which a node trains: its part, changed by its attack."""
        split = self.split
        attack = self.operators.get(node)
        rows = parts[node][0]
        if isinstance(attack, PoisoningAttack) and attack.needs_server:  # such attackers pool their data
            rows = np.concatenate([parts[attacker][0] for attacker in self.operators])
        x = split.train_x[rows]
        y = split.train_y[rows]
        if node in self.flipping_nodes:
            return x, split.classes - 1 - y
        if attack is not None:
            return _poison_data(attack, (x, y), self.max_input, split.classes)
        return x, y


def _collect_training_settings(resolved: Resolved, split: Split, moments: Moments | None) -> dict[str, Any]:
    """Return the arguments that all nodes get from `[training]`."""
    config = resolved.config
    settings = asdict(resolved.make_local_step())
    settings |= {name: getattr(config.training, name) for name in PASSED_KEYS}
    settings["augment"] = make_augmentation(config, split, moments)
    if resolved.solver is not None:
        settings["num_sites"] = len(resolved.trainers)
    return settings


def _select_site_validation(
    config: Config, split: Split, part: Any, validation: Pair | None, held_groups: Mapping[str, torch.Tensor]
) -> Pair | None:
    """Return the validation rows that come from the sites of a node; None if no rows are known to."""
    if validation is None or config.data.partition == OWN:
        return validation
    if split.groups is None:
        return None
    rows = torch.isin(held_groups[VALIDATION], torch.unique(split.groups[part]))
    return validation[0][rows], validation[1][rows]


def _select_server_data(resolved: Resolved, split: Split, holdouts: Mapping[str, Pair]) -> Pair | None:
    """Return the server's own samples; None if it has none, or the aggregator does not use them.

    Raises SpecError if `data.server_share` is too small for one sample.
    """
    if not resolved.uses_server_data or SERVER not in holdouts:
        return None
    share = resolved.config.data.server_share
    if share is not None and not len(holdouts[SERVER][1]):
        raise SpecError(f"data.server_share: {share:g} of {len(split.train_y):,} samples is none: raise it")
    return holdouts[SERVER]


@cache
def _log_once(text: str, level: int = logging.INFO) -> None:
    """Log how a file was understood: once, though a sweep reads it for many runs."""
    log.log(level, "%s", text)


def _log_data_summary(resolved: Resolved, split: Split, sizes: list[int]) -> None:
    """Log how a file was read and divided. Other data have no summary."""
    if not split.told:  # the text on how the file was read
        return
    for line in split.told.splitlines():
        _log_once(line)
    if resolved.config.data.partition != OWN:
        _log_once(f"the smallest of {len(sizes)} nodes with data has {min(sizes):,} samples")
    if split.groups is not None:
        _warn_of_small_sites(resolved, sizes)


def _warn_of_small_sites(resolved: Resolved, sizes: list[int]) -> None:
    config = resolved.config
    has_equal_weights = config.nodes.sizes is None and not config.aggregation.sample_weights
    if config.model.name == "softmax" and has_equal_weights and MAX_SIZE_RATIO * min(sizes) < max(sizes):
        problem = f"a site with {min(sizes):,} samples counts as much as one with {max(sizes):,}"
        _log_once(f'{problem}: model.name = "linear" gives the model of the pooled table', logging.WARNING)


def _assign_attacks(resolved: Resolved) -> dict[int, str]:
    """Return the attack of each Byzantine node. All attacks of the file are checked, also if no node has them."""
    section = resolved.config.attack
    attacks = {node: get_attack(resolved.config, node) for node in resolved.byzantine}
    written = {section.name} if isinstance(section.name, str) else set(section.name.values())
    knows_receiver = not resolved.star and section.knowledge == "omniscient"
    with prefix_errors("attack.name"):
        for attack in written - TRAINING_ATTACKS:
            operator = parse_attack(attack, own=knows_receiver)
            if resolved.exchange == "models":
                check_gossip_attack(operator)
        for attack in dict.fromkeys(attacks.values()):
            _check_attacker_knowledge(attack, attacks, resolved)
    return attacks


def _check_attacker_knowledge(attack: str, attacks: Mapping[int, str], resolved: Resolved) -> None:
    """Raise SpecError if an attack that poisons batches needs more than this run shows to it.

    Only attacks that use the honest updates are checked. One that also needs the server must be the run's only attack.
    """
    operator = parse_poisoning_attack(attack)
    if not (isinstance(operator, PoisoningAttack) and operator.poisons_batches and operator.uses_honest_grads):
        return
    if not resolved.star:
        raise SpecError(f"{attack} needs the updates of a star, got {resolved.graph}: use backdoor, or a star")
    if resolved.config.attack.knowledge == "own":
        raise SpecError(f"{attack} needs the honest updates, got attack.knowledge = own: use backdoor")
    if not operator.needs_server:
        return
    others = {*attacks.values()} - {attack}
    if others:
        raise SpecError(f"{attack} must be the attack of all Byzantine nodes, got also {min(others)}")
    backend = resolved.config.nodes.backend
    if resolved.aggregator.needs_server_loss and backend != INLINE:
        raise SpecError(f"{attack} calls the server's loss, got nodes.backend = {backend}: use {INLINE}")


def _check_attacks_fit_task(attacks: Mapping[int, str], resolved: Resolved, task: Task, classes: int) -> None:
    for attack in attacks.values():
        changes_labels = attack == LABEL_FLIP or parse_poisoning_attack(attack) is not None
        if task.regression and changes_labels:
            raise SpecError(f"attack.name: {attack} needs classes, got a regression: use sign_flip")
    for attack in dict.fromkeys(attacks.values()):
        _check_local_attack(attack, resolved, task, classes)


def _check_local_attack(attack: str, resolved: Resolved, task: Task, classes: int) -> None:
    """Raise SpecError if an attack that needs the model does not fit this training."""
    if attack in TRAINING_ATTACKS:
        return
    operator = parse_attack(attack, own=True)
    if not isinstance(operator, LocalAttack):
        return
    if resolved.solver is not None:
        raise SpecError(f"attack.name: {attack} needs a model that trains by steps, got linear: use sign_flip")
    if operator.wanted_class is None:
        return
    if task.regression:
        raise SpecError(f"attack.name: {attack} needs classes, got a regression: use small_arrays")
    if operator.wanted_class >= classes:
        raise SpecError(f"attack.name: {attack} has a label outside 0 to {classes - 1}")


def _poison_data(attack: Attack, data: Pair, max_input: float, classes: int) -> Pair:
    """Return an attacker's poisoned data. Raises SpecError if the attack does not fit the data.

    An attack that poisons each batch during the training gets the clean data, after a trial on one sample.
    """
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


def _check_one_file_per_node(split: Split, count: int) -> None:
    """Raise SpecError if sites would share a node. A further file is often no site, but a copy or a summary."""
    files = list_site_files(split)
    if files and len(files) != count:
        step = "move the files that are no sites" if len(files) > count else "give all tables one format and folder"
        raise SpecError(
            f"data.partition: column:file needs one training file for each of the {count} nodes with data, got "
            f"{len(files)} ({join_words(files, MAX_SHOWN_FILES)}): {step}, or change nodes.count"
        )


def _partition_samples(config: Config, split: Split, data_nodes: list[int]) -> dict[int, tuple[Any, Any]]:
    """Return for each node its rows of the training set: those to train on, and those held out for its own test.

    The latter are None if the node uses the shared test set.
    """
    data = config.data
    seed = config.federation.seed
    options = {name: getattr(data, name) for name in OPTIONS if getattr(data, name) is not None}
    with prefix_errors("data.partition"):
        if split.groups is not None:
            if options:
                raise SpecError(f"{data.partition} has no option {next(iter(options))}: remove this key")
            parts = partition_by_groups(split.groups, len(data_nodes))
        else:
            parts = partition(data.partition, split.train_y, len(data_nodes), seed=seed, **options)
        test_parts: list[Any] = [None] * len(parts)
        if data.own_test is not None and len(split.train_y):
            parts, test_parts = hold_out_people(get_people(split), parts, data.own_test, seed)
    count = config.nodes.count
    for node, shard in data.shards.items():
        if not (0 <= node < count and shard in range(len(parts))):
            ranges = f"nodes are 0 to {count - 1}, parts 0 to {len(parts) - 1}"
            raise SpecError(f"data.shards: {ranges}: got {shard} of node {node}")
    shards = {node: data.shards.get(node, index) for index, node in enumerate(data_nodes)}
    return {node: (parts[int(index)], test_parts[int(index)]) for node, index in shards.items()}


def _count_local_steps(config: Config, sample_count: int) -> int | None:
    """Return the number of steps that a node takes in a round; None for the default."""
    training = config.training
    if training.local_epochs is None:
        return training.local_steps
    return training.local_epochs * max(1, sample_count // training.batch_size)


def _make_honest_node(learner: nn.Module, site_validation: Pair | None = None, **settings: Any) -> LearnerNode:
    """Return an honest node, with a copy of the model."""
    node_class = LinearNode if "num_sites" in settings else LearnerNode  # only a run with a solver has that setting
    return attach_site_validation(node_class(deepcopy(learner), **settings), site_validation)


def _make_attacker(attack: str, settings: Mapping[str, Any] | None, max_input: float) -> AttackNode:
    """Return a Byzantine node, with a learner made of `settings`. These are None for a node without data."""
    if settings is None:
        return AttackNode(attack)
    learner = _make_honest_node(**settings)
    if attack in TRAINING_ATTACKS:
        return PoisonedNode(learner)  # it sends its true result; any wrong labels are in its data already
    operator = parse_poisoning_attack(attack)
    if isinstance(operator, PoisoningAttack) and operator.poisons_batches:
        return PoisoningNode(operator, learner, settings["data"], max_input)
    return AttackNode(attack, learner)


@create_on_cpu
def build_model(config: Config, split: Split) -> nn.Module:
    """Return the model of a name or of the function `module:attr`, with the weights at which all nodes start."""
    return _draw_model(config, split, config.federation.seed)


def _build_own_model(config: Config, split: Split, node: int, shared: nn.Module) -> nn.Module:
    """Return the model with which one node starts. Raises SpecError if it is the `shared` one for each seed."""
    module = _draw_model(config, split, derive_seed(config.federation.seed, "start", node))
    if all(map(torch.equal, module.parameters(), shared.parameters())):
        raise SpecError(f"model.own_start: {config.model.name} always starts with the same weights: set model.init_std")
    return module


def _draw_model(config: Config, split: Split, seed: int) -> nn.Module:
    name = config.model.name
    module: nn.Module
    if ":" not in name:
        module = make_model(name, split.shape, split.classes, seed)
    else:  # module:attr
        module = _build_user_model(name, split, seed)
    if config.model.init_std is not None:
        draw_normal_parameters(module, config.model.init_std, seed)
    return module


def _build_user_model(name: str, split: Split, seed: int) -> nn.Module:
    maker = import_attribute(name)
    try:
        with seed_global_rngs(seed):
            module = maker()
            scores = _compute_first_scores(module, split)
    except Exception as error:
        raise SpecError(f"{name} gives no model for samples of shape {split.shape}: {format_error(error)}") from error
    if not isinstance(module, nn.Module):
        raise SpecError(f"{name} must return an nn.Module, got {type(module).__name__}")
    if split.description is not None and isinstance(scores, torch.Tensor):
        outputs = scores[0].numel()
        if outputs < split.classes:
            raise SpecError(f"{name} has {outputs} outputs, and the data {split.classes} classes: give it as many")
    return module


@torch.no_grad()
def _compute_first_scores(module: nn.Module, split: Split) -> Any:
    """Return the outputs for two samples, which also gives lazy layers their shapes.

    Without samples, zeros stand for them if the data have a description. Otherwise the result is None.
    """
    sample = split.train_x[:2] if len(split.train_y) else split.test_x[:2]
    if not len(sample) and split.description is not None:
        sample = torch.zeros(2, *split.shape)
    scores = None
    module.eval()
    if len(sample):
        scores = module(move_batch(sample, get_module_device(module)))
    module.train()
    return scores
