"""Which aggregators leave the updates of `trusted_nodes` as they are."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from byzflow.engine.extras import get_declared_extras
from byzflow.errors import SpecError
from byzflow.operators import Operator

TRUSTED = "trusted"


def can_trust(operator: Operator) -> bool:
    """Return whether every stage of an aggregator leaves the updates of trusted nodes as they are."""
    return all(TRUSTED in get_declared_extras(stage) for stage in operator.parts)


def check_trusted(operator: Operator, trusted: Collection[Any], excluded: Collection[Any] = ()) -> None:
    """Raise SpecError if the aggregator would ignore `trusted_nodes`, or a node is also excluded."""
    if trusted and not can_trust(operator) and not is_plain_mean(operator):
        raise SpecError(f"{operator} treats all nodes alike: remove trusted_nodes, or use 'auto' alone, with a server")
    for node in set(trusted).intersection(excluded):
        raise SpecError(f"node {node} is in trusted_nodes and in exclude_nodes: remove it from one of them")


def is_plain_mean(operator: Operator) -> bool:
    return [stage.name for stage in operator.parts] == ["mean"]
