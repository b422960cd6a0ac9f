"""The option `trusted_nodes`: a list of nodes, or the L2 norm up to which the updates of each are left as they are."""

import math
from collections.abc import Collection, Mapping
from numbers import Real
from typing import Any

from byzflow.engine.extras import get_declared_extras
from byzflow.errors import ArgumentError, SpecError
from byzflow.operators import Operator

TRUSTED = "trusted"
TRUSTED_NORMS = "trusted_norms"


def read_trusted_norms(option: Any, nodes: Collection[Any]) -> dict[Any, float]:
    """Return the norm of each of the option's checked `nodes`, which is Inf for a list. Raises ArgumentError."""
    if not isinstance(option, Mapping):
        return dict.fromkeys(nodes, math.inf)
    for node, norm in option.items():
        if isinstance(norm, bool) or not isinstance(norm, Real) or not float(norm) > 0:
            raise ArgumentError(f"trusted_nodes needs a norm > 0 for {node!r:.80}, got {norm!r:.80}: or pass a list")
    return {node: float(option[node]) for node in nodes}


def has_norms(trusted: Mapping[Any, float]) -> bool:
    return any(map(math.isfinite, trusted.values()))


def can_trust(operator: Operator) -> bool:
    """Return whether every stage of an aggregator leaves the updates of trusted nodes as they are."""
    return all(TRUSTED in get_declared_extras(stage) for stage in operator.parts)


def check_trusted(operator: Operator, trusted: Mapping[Any, float], excluded: Collection[Any] = ()) -> None:
    """Raise SpecError if the aggregator would ignore `trusted_nodes`, or a node is also excluded."""
    if trusted and not can_trust(operator) and not is_plain_mean(operator):
        raise SpecError(f"{operator} treats all nodes alike: remove trusted_nodes, or use 'auto' alone, with a server")
    if has_norms(trusted) and TRUSTED_NORMS not in get_declared_extras(operator.parts[-1]):
        raise SpecError(f"{operator} would ignore the norms in trusted_nodes: pass a list, or use 'auto' with f >= 1")
    for node in set(trusted).intersection(excluded):
        raise SpecError(f"node {node} is in trusted_nodes and in exclude_nodes: remove it from one of them")


def is_plain_mean(operator: Operator) -> bool:
    return [stage.name for stage in operator.parts] == ["mean"]
