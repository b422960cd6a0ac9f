"""Rounds: the nodes that take part in one, and the barrier before the next one."""

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from random import Random
from typing import Any

from torch import Tensor

from byzflow.errors import FederationError
from byzflow.federation.rounds.virtual_time import Clocks
from byzflow.learning.description.schema import Description
from byzflow.learning.linear_solver import LinearSolver
from byzflow.peers.lone_heads import LoneHeads
from byzflow.peers.network.messages import NodeId
from byzflow.registry.policies import NAMED, Policy
from byzflow.topology.bridges import find_bridges
from byzflow.topology.mixing_weights import Weights, mixing
from byzflow.topology.topology import Topology
from byzflow.topology.varying import Varying

SIMULATED = ("churn", "loss", "cuts", "latency", "bandwidth", "stragglers", "staleness")
"""The settings of a simulated network."""
CUT_DURATION_ROUNDS = 5  # how long a network stays in two parts


@dataclass(frozen=True)
class Rounds:
    """Round settings: client sampling, weighting, quorum and deadlines.

    Missing nodes never lower f, see `byzflow.aggregation.participation`.

    Parameters
    ----------
    fraction : share of the training nodes that is sampled for each round; at least one node.
    quorum : number of vectors that a node needs for a round; None for all but f.
    deadline : seconds that a node waits for more vectors than its quorum; None to wait for all live nodes. A node
        that misses it is not waited for until it answers again. A second miss in a row pauses it for
        10 f deadlines.
    grace : seconds that a node waits after all but f vectors have arrived. A node that is always slower never counts.
    patience : seconds after which a node that waits for its quorum gives up, and the run ends; None to wait for ever.
    weights : weight of each node, such as its number of samples, for aggregators that take `sample_weights`; 1 by
        default.
    sample_cap : also use the nodes' own claims of `samples()` as weights, but count each as at most this number. None
        ignores these claims.
    lockstep : run equal steps of all nodes as one operation, in this process. Use it for hundreds of nodes or more
        without a server. The models are the same as without it.
    churn : chance that an honest node is away in a round, without a server. It then skips the round.
    loss : chance that a message of an honest node is lost, without a server. The same seed gives the same events.
        Malicious nodes are never away, and all their messages arrive in time.
    cuts : chance that a network without a server is in two parts for 5 rounds. The honest nodes of one half then
        receive nothing from those of the other. Each cut has other halves.
    latency : virtual seconds that a message takes on average, without a server. A step of a node takes one.
    bandwidth : models that an honest node sends in a virtual second, one after the other, without a server; 0 for no
        limit.
    stragglers : chance that the step of an honest node takes 10 virtual seconds in a round, without a server. With
        latency, bandwidth or stragglers, the deadline is virtual, too, and the reports tell the time of each round.
    staleness : largest age, in rounds, of a model that still counts; 0 to wait for the models of each round. Above 0,
        gossip is asynchronous: a round takes one virtual second, and each node uses the newest models that it has. The
        mixing weight of a model is divided by 1 + age. It needs an unreliable network, see above.
    sizes : the number of samples of each node that trains, as the owner of a star declares it. Larger nodes then count
        more, also with the default aggregator; see `byzflow.aggregation.declared_sizes`. None counts all nodes alike.

    Raises
    ------
    FederationError : for a value out of its range.
    """

    fraction: float = 1.0
    quorum: int | None = None
    deadline: float | None = None
    patience: float | None = 60.0
    weights: Mapping[NodeId, float] = field(default_factory=dict)
    sample_cap: float | None = None
    lockstep: bool = False
    churn: float = 0.0
    loss: float = 0.0
    cuts: float = 0.0
    latency: float = 0.0
    bandwidth: float = 0.0
    stragglers: float = 0.0
    staleness: int = 0
    sizes: Mapping[NodeId, float] | None = field(default=None, repr=False)
    grace: float | None = field(default=None, repr=False, kw_only=True)
    _examples: Mapping[NodeId, float] | None = field(default=None, repr=False, compare=False, kw_only=True)
    """The number of examples of each node, if its steps grow with it. Only the verdict uses it."""

    def __post_init__(self) -> None:
        if self.sizes is not None and not isinstance(self.sizes, Mapping):
            raise FederationError(f"sizes must map node ids to numbers, like {{0: 600, 1: 40}}, got {self.sizes!r:.60}")
        if self.sizes is not None and (self.weights or self.sample_cap is not None):
            raise FederationError("sizes already weigh the nodes: do not set weights or sample_cap with them")
        if not 0 < self.fraction <= 1:
            raise FederationError(f"fraction must be > 0 and <= 1, got {self.fraction!r}")
        if self.quorum is not None and self.quorum < 1:
            raise FederationError(f"quorum must be >= 1 vectors, or None, got {self.quorum!r}")
        for name in ("churn", "loss", "cuts", "stragglers"):
            if not 0 <= (value := getattr(self, name)) < 1:
                raise FederationError(f"{name} must be >= 0 and < 1, got {value!r}")
        for name in ("latency", "bandwidth"):
            if not 0 <= (value := getattr(self, name)) < math.inf:
                raise FederationError(f"{name} must be a finite number >= 0, got {value!r}")
        for name in ("deadline", "patience", "grace"):
            if (value := getattr(self, name)) is not None and not value > 0:
                raise FederationError(f"{name} must be > 0 seconds, or None, got {value!r}")
        if self.lockstep and self.real_deadline is not None:
            raise FederationError(f"no node is late: remove lockstep or deadline={self.deadline!r}, or set latency")
        if self.staleness < 0:
            raise FederationError(f"staleness must be >= 0 rounds, got {self.staleness!r}")
        if self.staleness and self.deadline is not None:
            raise FederationError(f"with staleness, no node waits: remove deadline={self.deadline!r}")
        if list(self.simulated) == ["staleness"]:
            raise FederationError("staleness is for gossip in which models arrive late: also set latency or stragglers")
        if self.sample_cap is not None and not 0 < self.sample_cap < math.inf:
            raise FederationError(
                f"sample_cap must be a finite number > 0, or None to count all nodes alike, got {self.sample_cap!r}"
            )

    @property
    def simulated(self) -> dict[str, float]:
        """The settings that simulate an unreliable network, by name, without those that are 0."""
        return {name: value for name in SIMULATED if (value := getattr(self, name))}

    @property
    def virtual(self) -> bool:
        """Whether the time of this run is simulated."""
        return bool(self.latency or self.bandwidth or self.stragglers or self.staleness)

    @property
    def real_deadline(self) -> float | None:
        """The deadline in real seconds. None without a deadline, and with simulated time."""
        return None if self.virtual else self.deadline


@dataclass(eq=False)
class Run:
    """The settings that all nodes of a run know. Its owner may change them between rounds.

    `graph()` returns the current topology. The `contributors` send vectors; the other nodes only receive.
    """

    graph: Callable[[], Topology | Varying]
    contributors: frozenset[NodeId]
    f: int = 0
    centre: NodeId | None = None
    rounds: Rounds = Rounds()
    seed: int = 0
    aggregator: str = ""
    """The aggregator as text. Attackers know it, too."""
    settings: dict[str, Any] = field(default_factory=dict)
    """Further settings, for programs that have some."""
    exchange: str = ""
    """The kind of vectors that the nodes send: "gradients", "updates" or "models"."""
    bits: int | None = None
    """16 if gradients and updates travel as bfloat16."""
    byzantine: Collection[NodeId] = ()
    """The nodes that an unreliable network spares."""
    server_trains: bool = False
    """Whether the server has data, and the aggregator takes its update."""
    layers: Mapping[str, Sequence[int]] | None = None
    """The shapes in the vectors by name, if an aggregator needs them: for attackers, and receivers without a model."""
    server_loss: Callable[[Any], Any] | None = None
    """The server's loss after a step (d,), if the aggregator needs it. Attackers in this process know it, too."""
    lr: Callable[[int], float] | None = field(default=None, kw_only=True)
    """The step size of all nodes in a round, from 0. With None each node keeps its own."""
    solver: LinearSolver | None = field(default=None, kw_only=True)
    """Turns the server's aggregates into steps, for the model "linear"."""
    description: Description | None = field(default=None, kw_only=True, repr=False)
    """The description of the data, in the run of a configuration."""
    policy: Policy = field(default=NAMED, kw_only=True, repr=False)
    set_aside: frozenset[NodeId] = field(default=frozenset(), kw_only=True, repr=False)
    """The workers whose vectors the server never takes. They count as missing."""
    trusted: Collection[NodeId] = field(default=frozenset(), kw_only=True, repr=False)
    """The workers that the server never excludes, with the norms up to which it does not clip them."""
    lone_heads: LoneHeads | None = field(default=None, kw_only=True, repr=False)
    """Gets the first updates of the honest nodes, in a simulation of gossip with "auto"."""
    _mixing: tuple[Topology | Varying, int, Weights] | None = field(default=None, init=False, repr=False)
    _bridges: tuple[object, Mapping[NodeId, frozenset[NodeId]]] | None = field(default=None, init=False, repr=False)

    def __post_init__(self) -> None:
        rounds = self.rounds
        if rounds.grace is not None and (rounds.lockstep or rounds.virtual):
            raise FederationError(f"grace={rounds.grace!r} needs real time: remove it, or lockstep and latency")
        if rounds.grace is not None and not self.f and rounds.quorum is None:
            raise FederationError(f"with f = 0, a round needs all nodes: remove grace={rounds.grace!r}, or set f")
        self.clocks = Clocks(self)
        self._sent: dict[tuple[str, int], dict[NodeId, Any]] = {}

    def at(self, round: int) -> Topology:
        graph = self.graph()
        return graph.at(round) if isinstance(graph, Varying) else graph

    def is_sparse(self, round: int) -> bool:
        """Return whether some node does not hear all others."""
        graph = self.at(round)
        return any(len(graph.in_neighbours(node)) < len(graph) - 1 for node in graph.nodes)

    def sampled(self, round: int) -> frozenset[NodeId]:
        """Return the contributors whose vectors count in this round. The result is the same at every node."""
        return _sample_nodes(self.contributors, self.rounds.fraction, f"{self.seed}/sampled/{round}")

    def mixing(self, round: int) -> Weights:
        graph, source = self.at(round), self.graph()
        if self._mixing is None or self._mixing[0] is not source or self._mixing[1] != graph.version:
            self._mixing = source, graph.version, mixing(graph)
        return self._mixing[2]

    def find_bridges(self) -> Mapping[NodeId, frozenset[NodeId]]:
        source = self.graph()
        if self._bridges is None or self._bridges[0] is not source:
            self._bridges = source, find_bridges(source)
        return self._bridges[1]

    def receivers(self, node: NodeId, round: int) -> tuple[NodeId, ...]:
        return self.at(round).neighbours(node)

    def senders(self, node: NodeId, round: int) -> tuple[NodeId, ...]:
        """Return the nodes whose vectors a node waits for in a round, in their order."""
        sampled, neighbours = self.sampled(round), self.at(round).in_neighbours(node)
        return neighbours if sampled.issuperset(neighbours) else tuple(id for id in neighbours if id in sampled)

    def quantize_for_wire(self, value: Any) -> Any:
        """Return a vector as its receiver gets it: with `bits`, rounded to bfloat16. Any other value stays as it is."""
        if self.bits is None or not isinstance(value, Tensor) or not value.is_floating_point():
            return value
        return value.bfloat16().to(value.dtype)

    def find_away_nodes(self, round: int) -> frozenset[NodeId]:
        away = self.draw_honest_nodes(self.rounds.churn, f"away/{round}")
        return _union(away, self.clocks.find_busy_nodes(round)) if self.rounds.staleness else away

    def draw_honest_nodes(self, chance: float, event: str) -> frozenset[NodeId]:
        if not chance:
            return frozenset()
        return _draw_nodes(self.contributors, frozenset(self.byzantine), chance, f"{self.seed}/{event}")

    def find_lost_senders(self, node: NodeId, round: int) -> frozenset[NodeId]:
        """Return the nodes whose messages do not reach this one in a round, or not in time."""
        dropped = self.find_dropped_senders(node, round)
        if self.set_aside and node == self.centre:
            dropped |= self.set_aside
        return dropped.union(self.clocks.find_late_senders(node, round)) if self.rounds.virtual else dropped

    def find_stale_ages(self, node: NodeId, round: int) -> dict[NodeId, int]:
        """Return the ages of the vectors that count for a node in place of lost ones, in rounds, by sender."""
        if not self.rounds.staleness:
            return {}
        return {sender: age for sender, age in self.clocks.find_late_senders(node, round).items() if age}

    def store_sent_vector(self, node: NodeId, to: Collection[NodeId], type: str, round: int, value: Any) -> None:
        """Keep the vector of an honest node for as long as it can count.

        Raises FederationError if the node does not send it to all its neighbours: each may get an old vector.
        """
        if self.rounds.staleness:
            if len(to) != len(self.receivers(node, round)):
                raise FederationError("with staleness, a program sends each vector to all receivers(t)")
            self._sent.setdefault((type, round), {})[node] = value
            self._sent.pop((type, round - self.rounds.staleness - 1), None)

    def get_sent_vector(self, node: NodeId, type: str, round: int) -> Any:
        """Return the vector that a node sent in an earlier round; None if it sent none."""
        return self._sent.get((type, round), {}).get(node)

    def find_dropped_senders(self, node: NodeId, round: int) -> frozenset[NodeId]:
        """Return the nodes whose messages never reach this one in a round."""
        away = self.find_away_nodes(round)
        if not (away or self.rounds.loss or self.rounds.cuts):
            return frozenset()
        draw = Random(f"{self.seed}/lost/{round}/{node}").random
        neighbours, half = self.at(round).in_neighbours(node), self._find_cut_half(round)
        lost = {other for other in neighbours if draw() < self.rounds.loss or other in away}
        lost |= {other for other in neighbours if (other in half) != (node in half)}
        return frozenset(lost.difference(self.byzantine))

    def _find_cut_half(self, round: int) -> frozenset[NodeId]:
        """Return the nodes of one part of a network that is in two parts; none if it is whole."""
        seed = f"{self.seed}/cut/{round // CUT_DURATION_ROUNDS}"
        if not self.rounds.cuts or Random(seed).random() >= self.rounds.cuts:
            return frozenset()
        return _sample_nodes(self.contributors, 0.5, seed)

    def compute_quorum(self, senders: Collection[NodeId]) -> int:
        quorum = len(senders) - self.f if self.rounds.quorum is None else self.rounds.quorum
        return max(0, min(quorum, len(senders)))


@lru_cache(maxsize=64)
def _sample_nodes(contributors: frozenset[NodeId], fraction: float, seed: str) -> frozenset[NodeId]:
    if fraction >= 1:
        return contributors
    order = sorted(contributors, key=str)
    return frozenset(Random(seed).sample(order, max(1, round(fraction * len(order)))))


@lru_cache(maxsize=64)
def _draw_nodes(nodes: frozenset[NodeId], spared: frozenset[NodeId], chance: float, seed: str) -> frozenset[NodeId]:
    draw = Random(seed).random
    return frozenset(other for other in sorted(nodes - spared, key=str) if draw() < chance)


_union = lru_cache(maxsize=4)(frozenset[NodeId].union)


class RoundBarrier:
    """The barrier at which each node waits until its next round may begin. Belongs to one event loop."""

    def __init__(self, allowed: int = 0, skips: bool = False) -> None:
        """Allow rounds 0 to `allowed` - 1 at once. With `skips`, a late node skips rounds that are over."""
        self.allowed, self.skips = allowed, skips
        self.current_round: dict[NodeId, int] = {}  # the round that each node is in, or waits for
        self.finished_rounds = 0  # number of rounds for which the owner no longer waits
        self._jumped: set[NodeId] = set()
        self._stopped = False
        self._changed = asyncio.Condition()

    async def wait_for_turn(self, node: NodeId) -> int | None:
        """Finish the node's last round, and wait until the next one may begin. Return its number; None after `stop`."""
        async with self._changed:
            self.current_round[node] = round = self.current_round.get(node, -1) + 1
            if self.skips and round < self.finished_rounds and node not in self._jumped:
                self.current_round[node] = round = self.finished_rounds
            self._jumped.discard(node)
            self._changed.notify_all()
            await self._changed.wait_for(lambda: self._stopped or self.allowed > self.current_round[node])
            return None if self._stopped else self.current_round.get(node, round)

    async def jump_to_round(self, node: NodeId, round: int) -> None:
        """Make this round the node's next turn, even if the round is over."""
        async with self._changed:
            self._jumped.add(node)
            self.current_round[node] = round - 1

    async def leave(self, nodes: Iterable[NodeId]) -> None:
        """Stop waiting for these nodes."""
        async with self._changed:
            for node in nodes:
                self.current_round.pop(node, None)
            self._changed.notify_all()

    async def allow_rounds(self, rounds: int) -> None:
        """Let rounds up to `rounds` - 1 begin."""
        async with self._changed:
            self.allowed = max(self.allowed, rounds)
            self._changed.notify_all()

    async def stop(self) -> None:
        """Allow no further turns. Rounds that have begun can still finish."""
        async with self._changed:
            self._stopped = True
            self._changed.notify_all()

    async def wait_until_finished(self, round: int, waiting: Collection[NodeId]) -> None:
        """Wait until all nodes of `waiting` have finished the round or left. `waiting` may shrink meanwhile."""
        async with self._changed:
            await self._changed.wait_for(
                lambda: self._stopped or all(self.current_round.get(node, round + 1) > round for node in waiting)
            )
            self.finished_rounds = max(self.finished_rounds, round + 1)
