"""Clusters: nodes mix within their own cluster in each round, and with other clusters every few rounds.

There are three ways to form them:

    Federation(nodes, Clusters(groups=[["a", "b", "c"], ["d", "e", "f"]], period=5), "trimmed_mean", f=1)
    Federation(nodes, Clusters(count=3, every=10), ...)     # grouped by the similarity of their models
    Federation(nodes, "cluster:3", ...)                     # count=3, never regrouped
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations, pairwise
from typing import Any

import torch
from torch import Tensor

from byzflow.aggregation.participation import aggregator_for
from byzflow.errors import SpecError
from byzflow.federation.network.messages import Heard, NodeId
from byzflow.federation.rounds.aggregation import NodeAggregator, fits
from byzflow.federation.rounds.node_context import NodeContext
from byzflow.learning.model_vector import is_finite
from byzflow.ranks import middle
from byzflow.topology.topology import Topology

SETTING = "clusters"
BETWEEN = "between"
"""The name of the stage in which heads mix, which has its own aggregator."""


@dataclass(frozen=True)
class Clusters:
    """The groups in which nodes mix, and how often these change and mix with each other.

    Parameters
    ----------
    groups : the clusters, each a list of node ids. By default `count` clusters, in the order of the nodes.
    count : number of clusters; about the square root of half the nodes by default.
    period : rounds between two mixings of the clusters' heads.
    every : rounds between two groupings by the similarity of the nodes' models; 0 keeps the groups.
    between : the aggregator of the heads' models, with its f if it needs one, such as "trimmed_mean(f=1)".

    Before each mixing, every cluster gets a head: the node whose model is nearest to most of the others. So a node with
    an unusual model is no head. The other nodes adopt the mixed model of their head as it is. A head that attacks only
    then misleads its cluster until the next round.
    """

    groups: Sequence[Sequence[NodeId]] | None = None
    count: int | None = None
    period: int = 5
    every: int = 0
    between: str = "median"

    def __post_init__(self) -> None:
        if self.period < 1 or self.every < 0 or (self.count is not None and self.count < 1):
            raise SpecError(
                f"clusters need period >= 1, every >= 0, count >= 1, got {self.period}, {self.every}, {self.count}"
            )

    @classmethod
    def read(cls, spec: str) -> Clusters | None:
        """Return the clusters for "cluster" or "cluster:3"; None for other words. Raises SpecError for "cluster:x"."""
        name, colon, count = spec.partition(":")
        if name.strip() != "cluster":
            return None
        if colon and not count.strip().isdecimal():
            raise SpecError(f"write cluster or cluster:3, the number of clusters, got {spec[:60]!r}")
        return cls(count=int(count) if colon else None)

    def initial(self, nodes: Sequence[NodeId]) -> tuple[tuple[NodeId, ...], ...]:
        """Return the first groups. Raises SpecError unless each node is in one group, and no group is empty."""
        if self.groups is None:
            count = max(1, round((len(nodes) / 2) ** 0.5)) if self.count is None else self.count
            if count > len(nodes):
                raise SpecError(f"{count} clusters of {len(nodes)} nodes: take at most one a node")
            bounds = [round(place * len(nodes) / count) for place in range(count + 1)]
            return tuple(tuple(nodes[a:b]) for a, b in pairwise(bounds))
        given = [node for group in self.groups for node in group]
        if sorted(map(str, given)) != sorted(map(str, nodes)) or not all(self.groups):
            odd = sorted({str(node) for node in given} ^ {str(node) for node in nodes})
            raise SpecError(
                f"groups name each node once, and none is empty; unknown or left out: {', '.join(odd) or '-'}"
            )
        return tuple(map(tuple, self.groups))


@dataclass(frozen=True)
class Groups:
    """The nodes and the head of each cluster."""

    members: tuple[tuple[NodeId, ...], ...]
    heads: tuple[NodeId, ...]
    """One for each cluster, in the same order."""
    period: int

    def mates(self, node: NodeId) -> frozenset[NodeId]:
        """Return the other nodes of a node's cluster."""
        return frozenset(other for group in self.members if node in group for other in group if other != node)

    def head(self, node: NodeId) -> NodeId | None:
        """Return the head of a node's cluster; None for a node that joined in this round."""
        return next((head for group, head in zip(self.members, self.heads, strict=True) if node in group), None)

    def mix(self, t: int) -> bool:
        """Return whether the heads mix in round t."""
        return len(self.heads) > 1 and (t + 1) % self.period == 0

    def graph(self, nodes: Sequence[NodeId], version: int = 0) -> Topology:
        """Return the graph that joins all nodes of a cluster with each other, and all heads with each other."""
        edges = {pair for group in self.members for pair in combinations(group, 2)} | set(combinations(self.heads, 2))
        place: Mapping[NodeId, int] = {node: k for k, node in enumerate(nodes)}
        ordered = {(a, b) if place[a] < place[b] else (b, a) for a, b in edges}
        return Topology(tuple(nodes), tuple(ordered), version=version)


async def cluster(node: NodeContext) -> None:
    """Train, and mix within the cluster. Every `period` rounds heads mix, and their clusters adopt the result."""
    while (t := await node.turn()) is not None:
        groups: Groups = node.run.settings[SETTING]
        mates = groups.mates(node.id)
        receivers = [each for each in node.receivers(t) if each in mates]
        own = await node.train(t) if node.contributes else None
        if node.contributes:
            await node.send(receivers, "half", own, t)
        heard = await node.recv("half", t, [each for each in node.senders(t) if each in mates])
        model = await node.aggregate(t, heard, own)
        if groups.mix(t):
            around = node.run.at(t).in_neighbours(node.id)
            if node.id in groups.heads:
                others = [each for each in groups.heads if each in around]
                await node.send(others, "head", model, t)
                told: Heard = await node.recv("head", t, others, quorum=0)
                model = await node.aggregate(t, told, model, BETWEEN)
                await node.send(receivers, "mixed", model, t)
            elif (head := groups.head(node.id)) in around:
                told = await node.recv("mixed", t, [head], quorum=0)
                handed = told.values.get(head)
                if handed is not None and fits(handed, model):
                    model = handed if model is None else handed.to(model)
        await node.adopt(model, t)


PASSES = 10


def cosine_distances(vectors: Mapping[NodeId, Any]) -> tuple[list[NodeId], Tensor]:
    """Return the nodes with usable vectors, and the distances (n, n) between them: 1 - cosine, float64, from 0 to 2.

    A vector is usable if it is finite and has the most common shape. Directions start from the coordinate-wise median
    of all vectors. A vector that equals the median has distance 1 to all others.
    """
    shapes = [each.shape for each in vectors.values() if isinstance(each, Tensor)]
    usual = max(set(shapes), key=shapes.count, default=None)
    rows = {node: each.detach().double().flatten() for node, each in vectors.items()
            if isinstance(each, Tensor) and each.shape == usual}  # fmt: skip
    rows = {node: each for node, each in rows.items() if is_finite(each)}
    if not rows:
        return [], torch.zeros(0, 0, dtype=torch.float64)
    x = torch.stack(list(rows.values()))
    x = x - middle(x)
    x = x / x.abs().amax(1, keepdim=True).clamp(min=torch.finfo(torch.float64).tiny)  # 1e200 squared is Inf
    unit = x / x.norm(dim=1, keepdim=True).clamp(min=torch.finfo(torch.float64).tiny)
    return list(rows), (1 - unit @ unit.T).clamp(0, 2).fill_diagonal_(0)


def medoid(distance: Tensor, places: Sequence[int]) -> int:
    """Return the place that is nearest to the nearer half of these places; the first one in a tie."""
    among = distance[list(places)][:, list(places)]
    near = among.sort(1).values[:, : len(places) // 2 + 1].sum(1)
    return places[int(near.argmin())]


def groups_of(distance: Tensor, count: int, least: int) -> list[list[int]]:
    """Return up to `count` groups of at least `least` places each, around medoids.

    A medoid has `least` - 1 others near it. So fewer attackers than `least`, however similar, form no group of their
    own. The result is deterministic, and has at least one group. Medoids move at most 10 times.
    """
    n = len(distance)
    least = max(1, min(least, n))
    crowd = distance.sort(1).values[:, :least].sum(1)
    dense = crowd <= crowd.median() + 1e-12
    medoids = [int(crowd.argmin())]
    while len(medoids) < min(count, n // least):
        apart = distance[:, medoids].min(1).values.masked_fill(~dense, -1.0)
        if float(apart.max()) <= 0:
            break
        medoids.append(int(apart.argmax()))
    for _ in range(PASSES):
        groups = _assigned(distance, medoids)
        moved = [medoid(distance, group) for group in groups]
        if moved == medoids:
            break
        medoids = moved
    while len(medoids) > 1 and min(map(len, groups)) < least:
        smallest = min(range(len(groups)), key=lambda place: len(groups[place]))
        medoids.pop(smallest)
        groups = _assigned(distance, medoids)
    return groups


def _assigned(distance: Tensor, medoids: list[int]) -> list[list[int]]:
    """Return the group of each medoid: the medoid itself, and the places that are nearest to it."""
    nearest = distance[:, medoids].argmin(1).tolist()
    for group, place in enumerate(medoids):
        nearest[place] = group
    return [[place for place, group in enumerate(nearest) if group == number] for number in range(len(medoids))]


class Grouping:
    """The clusters of a run, which change with the vectors that the nodes send."""

    def __init__(self, plan: Clusters, nodes: Sequence[NodeId], trainers: Sequence[NodeId], f: int) -> None:
        """Form the first groups, with heads from `trainers`. Raises SpecError for groups that do not fit the nodes."""
        self.plan, self._f = plan, f
        self._trainers = frozenset(trainers)
        members = plan.initial(nodes)
        self.groups = Groups(members, tuple(map(self._first, members)), plan.period)
        self._sent: dict[NodeId, Any] = {}

    def between(self) -> NodeAggregator:
        """Return a new aggregator for the heads' models."""
        return NodeAggregator(aggregator_for(self.plan.between, own=True), neutral="own")

    def note(self, heard: Heard) -> None:
        """Remember the vectors that a node received within its cluster."""
        self._sent |= heard.values

    def after(self, round: int, nodes: Sequence[NodeId]) -> bool:
        """Update groups and heads after a round, for the nodes that are left. Return whether anything changed."""
        before, there = self.groups, set(nodes)
        sent = {node: self._sent[node] for node in nodes if node in self._sent}
        regroup = self.plan.every > 0 and (round + 1) % self.plan.every == 0
        kept = [group for each in before.members if (group := [node for node in each if node in there])]
        members = self._placed(kept, nodes)
        if regroup or before.mix(round + 1):
            known, distance = cosine_distances(sent)
            place = {node: k for k, node in enumerate(known)}
            if regroup and len(known) > 1:
                found = groups_of(distance, self.plan.count or len(before.members), 2 * self._f + 1)
                members = self._placed([[known[k] for k in group] for group in found], nodes)
            heads = tuple(self._head(group, place, distance) for group in members)
        else:
            heads = tuple(
                next((head for head in before.heads if head in group), self._first(group)) for group in members
            )
        self._sent = {}
        self.groups = Groups(members, heads, self.plan.period)
        return self.groups != before

    def _placed(self, found: list[list[NodeId]], nodes: Sequence[NodeId]) -> tuple[tuple[NodeId, ...], ...]:
        """Return the groups in the order of the nodes. A node without a group joins the smallest one."""
        for node in nodes:
            if not any(node in group for group in found):
                min(found, key=len).append(node)
        order = {node: place for place, node in enumerate(nodes)}
        return tuple(
            sorted((tuple(sorted(group, key=order.__getitem__)) for group in found), key=lambda g: order[g[0]])
        )

    def _head(self, group: Sequence[NodeId], place: dict[NodeId, int], distance: Any) -> NodeId:
        fit = [place[node] for node in group if node in place and node in self._trainers]
        return list(place)[medoid(distance, fit)] if fit else self._first(group)

    def _first(self, group: Sequence[NodeId]) -> NodeId:
        return next((node for node in group if node in self._trainers), group[0])
