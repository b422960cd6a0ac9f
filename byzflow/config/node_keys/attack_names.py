"""What the name of an attack tells about its nodes: whether they train, and so get a part of the data."""

from functools import cache

from byzflow.config.config import Config
from byzflow.operators import Attack
from byzflow.poisoning import LocalAttack
from byzflow.registry.spec import parse_attack

LABEL_FLIP = "label_flip"
"""The attack of nodes that train on wrong labels."""
TRAINING_ATTACKS = frozenset({LABEL_FLIP, "none"})
"""The values of `attack.name` that are not operators: the nodes train, and send their true result."""


def list_attacker_ids(config: Config) -> tuple[int, ...]:
    """Return the ids in `nodes.byzantine`, unchecked. A count stands for the last nodes."""
    setting, count = config.nodes.byzantine, config.nodes.count
    return tuple(range(count - setting, count)) if isinstance(setting, int) else tuple(sorted(set(setting)))


def get_attack(config: Config, node: int) -> str:
    """Return the attack that a node has if it is Byzantine."""
    names = config.attack.name
    return names if isinstance(names, str) else names.get(node, "sign_flip")


def list_data_nodes(config: Config) -> list[int]:
    """Return the nodes that share the data: all but the attackers that only see the honest vectors."""
    nodes = range(config.nodes.count)
    if config.attack.knowledge == "own":
        return list(nodes)
    without_data = {node for node in list_attacker_ids(config) if not needs_own_data(get_attack(config, node))}
    return [node for node in nodes if node not in without_data]


def needs_own_data(attack: str) -> bool:
    """Return whether the nodes of an attack train, also if they see the honest vectors.

    That holds for label flipping, "none", poisoning, and attacks that need a local model.
    """
    if attack in TRAINING_ATTACKS or parse_poisoning_attack(attack) is not None:
        return True
    return isinstance(parse_attack(attack, own=True), LocalAttack)


@cache
def parse_poisoning_attack(attack: str) -> Attack | None:
    """Return an attack that changes the training data of its nodes; None for others, and for `TRAINING_ATTACKS`."""
    if attack in TRAINING_ATTACKS:
        return None
    operator = parse_attack(attack, own=True)
    return operator if operator.poisons else None
