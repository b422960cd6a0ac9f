"""Sizes of the clients that the server's owner declares, or that they report, by node id.

A client cannot choose its node id. In a deployment it belongs to the key that `flwr supernode register` got.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from logging import INFO, WARNING, getLogger
from numbers import Integral
from typing import Any, ClassVar

import byzflow
from byzflow.aggregation.declared_sizes import assess_protection, check_sizes
from byzflow.common.attributes import StoredPart
from byzflow.common.text.name_lists import join_names
from byzflow.errors import ArgumentError, FederationError, SpecError
from byzflow.verdicts.costs import are_unequal

logger = getLogger("flwr")  # Flower's own
REPORTED_SIZES = "reported"
LATEST_SIZES = "latest"
MAX_QUIET_RATIO = 2.0
MAX_SHOWN_NODES = 5


def mention_unequal_sizes(examples: Sequence[float], operator: byzflow.Operator, f: int) -> None:
    """Log the option `sizes` if the self-reported sizes differ much, and the aggregator can use it."""
    if not are_unequal(examples):
        return
    try:
        check_sizes(dict(enumerate(examples)), operator, f)
    except SpecError:
        return
    logger.info(
        "aggregate_train: clients report from %g to %g examples, but all have the same weight, which can lower the "
        "accuracy. If you can verify their sizes, pass sizes={NODE_ID: SIZE, ...}, or if you trust them, "
        'sizes="latest"',
        *(min(examples), max(examples)),
    )


class ReportedSizes(StoredPart):
    """The first number of examples that each node has reported. Raises SpecError if the aggregator cannot use sizes."""

    STORED: ClassVar = {"sizes": "_sizes", "changed": "_changed"}
    description = "the first of each node"
    _changed = frozenset[int]()

    def __init__(self, operator: byzflow.Operator, f: int) -> None:
        check_sizes({REPORTED_SIZES: 1}, operator, f)
        self._sizes: dict[int, float] = {}
        logger.warning(
            "sizes: the weights are self-reported numbers of examples (%s), so a lie buys weight, and one liar can "
            "control the model. If a client may be malicious, declare the sizes by node id",
            self.description,
        )

    def get_declared(self) -> Mapping[int, float]:
        """Return a mapping that grows with the run."""
        return self._sizes

    def record_claim(self, node: int, examples: float) -> None:
        first = self._sizes.setdefault(node, float(examples))
        has_changed = max(first, examples) > MAX_QUIET_RATIO * min(first, examples)
        if has_changed and node not in self._changed and len(self._changed) < MAX_SHOWN_NODES:
            self._changed |= {node}
            logger.warning(
                'node %d reports %g examples, but sizes="reported" keeps its first number, %g: pass sizes="latest"',
                *(node, examples, first),
            )

    def list_for_round(self, replied: Sequence[int], n: int) -> list[float]:
        """Return n sizes. A missing node gets the smallest, or one wrong count would slow the run after it has left."""
        sizes = [self._sizes[node] for node in replied]
        return sizes + [min(sizes, default=1.0)] * (n - len(sizes))

    def get_state(self) -> str:
        return " ".join(f"{node}:{size}" for node, size in self._sizes.items())

    def set_state(self, state: str) -> None:
        for entry in state.split():
            node, size = entry.split(":")
            self._sizes[int(node)] = float(size)


class LatestSizes(ReportedSizes):
    """The numbers of examples in each round. One wrong number gets at most half of that round's weight."""

    description = "those of each round, up to the sum of the others"

    def record_claim(self, node: int, examples: float) -> None:
        self._sizes[node] = float(examples)

    def list_for_round(self, replied: Sequence[int], n: int) -> list[float]:
        sizes = super().list_for_round(replied, n)
        others = sorted(sizes[: len(replied)])[:-1]
        limit = sum(others) if others else math.inf
        return [min(size, limit) for size in sizes]


SIZES_BY_NAME = {LATEST_SIZES: LatestSizes, REPORTED_SIZES: ReportedSizes}


def parse_sizes(sizes: Any, operator: byzflow.Operator, f: int) -> NodeSizes | ReportedSizes | None:
    if isinstance(sizes, str) and sizes in SIZES_BY_NAME:
        return SIZES_BY_NAME[sizes](operator, f)
    return None if sizes is None else NodeSizes(sizes, operator, f)


class NodeSizes(StoredPart):
    """The declared size of each node. Raises SpecError for a wrong size, or an aggregator that cannot use sizes."""

    STORED: ClassVar = {"sizes": "_sizes", "smallest": "_smallest", "started": "_started", "undeclared": "_undeclared"}

    def __init__(self, sizes: Mapping[int, float], operator: byzflow.Operator, f: int) -> None:
        if not isinstance(sizes, Mapping) or not all(isinstance(node, Integral) for node in sizes):
            raise ArgumentError(
                f'sizes must map node ids to numbers, or be "latest" or "reported", got {sizes!r:.80}: '
                "`flwr supernode list` shows the ids"
            )
        self._sizes = {int(node): size for node, size in sizes.items()}
        check_sizes(self._sizes, operator, f)
        self._smallest = min(self._sizes.values())
        self._started = False
        self._undeclared: set[int] = set()

    def get_declared(self) -> Mapping[int, float]:
        return self._sizes

    def check_nodes(self, connected: Collection[int], sampled: int, f: int, is_resumed: bool = False) -> None:
        """Log the protection that is left. Raises FederationError if a node of the first round has no size.

        A node that connects later must not end the run. It gets the smallest size, also after a resume, unless most
        nodes are new then.
        """
        unknown = sorted(set(connected) - self._sizes.keys() - self._undeclared)
        node_ids = join_names(unknown, MAX_SHOWN_NODES)
        if not self._started:
            if unknown and (not is_resumed or 2 * len(unknown) > len(connected)):
                raise FederationError(f"sizes lacks the connected nodes {node_ids}: declare a size for each node id")
            sample = sampled if sampled < len(self._sizes) else None  # declared nodes may connect later
            protection, needs_trust = assess_protection(self._sizes, f, sample)
            logger.log(WARNING if needs_trust else INFO, "%s", protection)
        if unknown:
            logger.warning("sizes lacks the new nodes %s, so each gets the smallest size, %g", node_ids, self._smallest)
        self._started = True
        self._undeclared.update(unknown)

    def list_for_round(
        self, replied: Sequence[int], sampled: Sequence[int], connected: Collection[int], n: int
    ) -> list[float]:
        """Return n sizes: of the nodes that replied, of the other sampled ones, and of the largest that have left."""
        silent = (Counter(sampled) - Counter(replied)).elements()
        sizes = [self._sizes.get(node, self._smallest) for node in (*replied, *silent)]
        departed = sorted((size for node, size in self._sizes.items() if node not in connected), reverse=True)
        return [*sizes, *departed, *[self._smallest] * n][:n]
