"""The refusal of a head for each node, at a host of gossip that sees the update of every node."""

import json
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from byzflow.common.arrays.name_patterns import summarize_names
from byzflow.errors import ModelError

HEAD_ROUNDS = 3  # sampled heads and experts change from round to round
MAX_DECAY_RATIO = 0.01  # of the largest change of an array; weight decay alone changes it less


class LoneHeads:
    """Notes the arrays that one node trains alone. "auto" clips them at all other nodes, so they are hardly learned."""

    def __init__(self) -> None:
        self._changes: dict[str, dict[Any, float]] = {}  # of this round, by array and node
        self._heads: dict[Any, list[list[str]]] = {}  # of each node, in each round in which it had some

    @np.errstate(all="ignore")
    def add_update(self, node: Any, trained: Mapping[str, Any], start: Mapping[str, Any]) -> None:
        for name, array in trained.items():
            self._changes.setdefault(name, {})[node] = float(abs(array - start[name]).sum())

    def end_round(self, nodes: Collection[Any], num_nodes: int, remedy: str) -> None:
        """Raise ModelError if most nodes are among `nodes`, which use "auto", and have always had the same heads."""
        changes, self._changes = self._changes, {}
        heads: dict[Any, list[str]] = {}
        for name, by_node in changes.items():
            least = MAX_DECAY_RATIO * max(by_node.values())
            trainers = [node for node, change in by_node.items() if change > least]
            if len(trainers) == 1 and trainers[0] in nodes:
                heads.setdefault(trainers[0], []).append(name)
        for node, names in heads.items():
            self._heads.setdefault(node, []).append(names)
        lasting = [names for node, names in heads.items() if self._heads[node] == [names] * HEAD_ROUNDS]
        if 2 * len(lasting) > num_nodes:
            patterns = json.dumps(summarize_names([name for names in lasting for name in names], changes))
            problem = f"{len(lasting)} nodes each have their own head in {patterns:.200}, which gossip hardly learns"
            raise ModelError(f"{problem}: {remedy}")
