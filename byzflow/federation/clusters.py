"""Clusters: nodes mix within their own cluster in each round, and with other clusters every few rounds.

There are three ways to form them:

    Federation(nodes, Clusters(groups=[["a", "b", "c"], ["d", "e", "f"]], period=5), "trimmed_mean", f=1)
    Federation(nodes, Clusters(count=3, every=10), ...)     # grouped by the similarity of their models
    Federation(nodes, "cluster:3", ...)                     # count=3, never regrouped
"""

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, combinations, pairwise
from typing import Any

import torch
from torch import Tensor

from byzflow.aggregation.participation import resolve_aggregator
from byzflow.aggregation.state import ByNode
from byzflow.common.arrays.numerics import is_finite
from byzflow.errors import FederationError, SpecError
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.rounds.node_context import NodeContext
from byzflow.peers.network.messages import Heard, NodeId
from byzflow.peers.vector_aggregator import is_valid_vector
from byzflow.ranks import compute_median
from byzflow.registry.auto import names_auto
from byzflow.topology.topology import Topology

GROUPS_SETTING = "clusters"
HEAD_STAGE = "between"
"""The name of the stage in which heads mix, which has its own aggregator."""


@dataclass(frozen=True)
class Clusters:
    """Settings for clustered (hierarchical) training.

    Parameters
    ----------
    groups : the clusters, each a list of node ids. By default `count` clusters, in the order of the nodes.
    count : number of clusters; about the square root of half the nodes by default.
    period : rounds between two mixings of the clusters' heads.
    every : rounds between two groupings by the similarity of the nodes' models; 0 keeps the groups.
    between : the aggregator of the heads' models, with its f if it needs one, such as "trimmed_mean(f=1)".

    Before each mixing, every cluster gets a head: the node whose model is nearest to most of the others. So a node with
    an unusual model is not a head. The other nodes adopt their head's mixed model as it is. A head that attacks only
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
        if names_auto(self.between):
            raise SpecError('between: "auto" does not support cluster heads: use median, the default')

    @classmethod
    def read(cls, spec: str) -> Clusters | None:
        """Return the clusters for "cluster" or "cluster:3"; None for other words. Raises SpecError for "cluster:x"."""
        name, colon, count = spec.partition(":")
        if name.strip() != "cluster":
            return None
        if colon and not count.strip().isdecimal():
            raise SpecError(f"expected cluster or cluster:3, with the number of clusters, got {spec[:60]!r}")
        return cls(count=int(count) if colon else None)

    def initial(self, nodes: Sequence[NodeId]) -> tuple[tuple[NodeId, ...], ...]:
        """Return the first groups. Raises SpecError unless each node is in one group, and no group is empty."""
        if self.groups is None:
            count = max(1, round((len(nodes) / 2) ** 0.5)) if self.count is None else self.count
            if count > len(nodes):
                raise SpecError(f"{count} clusters of {len(nodes)} nodes: there can be at most one for each node")
            bounds = [round(index * len(nodes) / count) for index in range(count + 1)]
            return tuple(tuple(nodes[a:b]) for a, b in pairwise(bounds))
        listed = [node for group in self.groups for node in group]
        if sorted(map(str, listed)) != sorted(map(str, nodes)) or not all(self.groups):
            unmatched = sorted({str(node) for node in listed} ^ {str(node) for node in nodes})
            raise SpecError(
                f"groups name each node once, and none is empty; unknown or missing: {', '.join(unmatched) or '-'}"
            )
        return tuple(map(tuple, self.groups))


@dataclass(frozen=True)
class Groups:
    """The nodes and the head of each cluster."""

    members: tuple[tuple[NodeId, ...], ...]
    heads: tuple[NodeId, ...]
    """One for each cluster, in the same order."""
    period: int

    def find_mates(self, node: NodeId) -> frozenset[NodeId]:
        return frozenset(other for group in self.members if node in group for other in group if other != node)

    def find_head(self, node: NodeId) -> NodeId | None:
        """Return the head of a node's cluster; None for a node that joined in this round."""
        return next((head for group, head in zip(self.members, self.heads, strict=True) if node in group), None)

    def should_mix_heads(self, t: int) -> bool:
        return len(self.heads) > 1 and (t + 1) % self.period == 0

    def graph(self, nodes: Sequence[NodeId], version: int = 0) -> Topology:
        """Return the graph that joins all nodes of a cluster with each other, and all heads with each other."""
        edges = {pair for group in self.members for pair in combinations(group, 2)} | set(combinations(self.heads, 2))
        index: Mapping[NodeId, int] = {node: k for k, node in enumerate(nodes)}
        ordered = {(a, b) if index[a] < index[b] else (b, a) for a, b in edges}
        return Topology(tuple(nodes), tuple(ordered), version=version)


async def cluster(node: NodeContext) -> None:
    """Train, and mix within the cluster. Every `period` rounds heads mix, and their clusters adopt the result."""
    while (t := await node.turn()) is not None:
        groups: Groups = node.run.settings[GROUPS_SETTING]
        mates = groups.find_mates(node.id)
        receivers = [peer for peer in node.receivers(t) if peer in mates]
        own = await node.train(t) if node.contributes else None
        if node.contributes:
            await node.send(receivers, "half", own, t)
        heard = await node.recv("half", t, [peer for peer in node.senders(t) if peer in mates])
        model = await node.aggregate(t, heard, own)
        if groups.should_mix_heads(t):
            neighbours = node.run.at(t).in_neighbours(node.id)
            if node.id in groups.heads:
                others = [peer for peer in groups.heads if peer in neighbours]
                await node.send(others, "head", model, t)
                received: Heard = await node.recv("head", t, others, quorum=0)
                model = await node.aggregate(t, received, model, HEAD_STAGE)
                await node.send(receivers, "mixed", model, t)
            elif (head := groups.find_head(node.id)) in neighbours:
                received = await node.recv("mixed", t, [head], quorum=0)
                mixed = received.values.get(head)
                if mixed is not None and is_valid_vector(mixed, model):
                    model = mixed if model is None else mixed.to(model)
        await node.adopt(model, t)


MAX_MEDOID_MOVES = 10


def compute_cosine_distances(vectors: Mapping[NodeId, Any]) -> tuple[list[NodeId], Tensor]:
    """Return the nodes with usable vectors, and the distances (n, n) between them: 1 - cosine, float64, from 0 to 2.

    A vector is usable if it is finite and has the most common shape. Directions start from the coordinate-wise median
    of all vectors. A vector that equals the median has distance 1 to all others.
    """
    shapes = [vector.shape for vector in vectors.values() if isinstance(vector, Tensor)]
    usual = max(set(shapes), key=shapes.count, default=None)
    rows = {node: vector.detach().cpu().double().flatten() for node, vector in vectors.items()
            if isinstance(vector, Tensor) and vector.shape == usual}  # fmt: skip
    rows = {node: vector for node, vector in rows.items() if is_finite(vector)}
    if not rows:
        return [], torch.zeros(0, 0, dtype=torch.float64, device="cpu")
    x = torch.stack(list(rows.values()))
    x = x - compute_median(x)
    x = x / x.abs().amax(1, keepdim=True).clamp(min=torch.finfo(torch.float64).tiny)  # 1e200 squared is Inf
    unit = x / x.norm(dim=1, keepdim=True).clamp(min=torch.finfo(torch.float64).tiny)
    return list(rows), (1 - unit @ unit.T).clamp(0, 2).fill_diagonal_(0)


def find_medoid(distance: Tensor, indices: Sequence[int]) -> int:
    """Return the index that is nearest to the nearer half of these indices; the first one in a tie."""
    among = distance[list(indices)][:, list(indices)]
    near = among.sort(1).values[:, : len(indices) // 2 + 1].sum(1)
    return indices[int(near.argmin())]


def group_by_medoids(distance: Tensor, count: int, min_size: int) -> list[list[int]]:
    """Return up to `count` groups of at least `min_size` indices each, around medoids.

    A medoid has `min_size` - 1 others near it. So fewer attackers than that, however similar, form no group of their
    own. The result is deterministic, and has at least one group. Medoids move at most 10 times.
    """
    n = len(distance)
    min_size = max(1, min(min_size, n))
    spread = distance.sort(1).values[:, :min_size].sum(1)
    dense = spread <= spread.median() + 1e-12
    medoids = [int(spread.argmin())]
    while len(medoids) < min(count, n // min_size):
        gaps = distance[:, medoids].min(1).values.masked_fill(~dense, -1.0)
        if float(gaps.max()) <= 0:
            break
        medoids.append(int(gaps.argmax()))
    for _ in range(MAX_MEDOID_MOVES):
        groups = _assign_to_medoids(distance, medoids)
        moved = [find_medoid(distance, group) for group in groups]
        if moved == medoids:
            break
        medoids = moved
    while len(medoids) > 1 and min(map(len, groups)) < min_size:
        smallest = min(range(len(groups)), key=lambda index: len(groups[index]))
        medoids.pop(smallest)
        groups = _assign_to_medoids(distance, medoids)
    return groups


def _assign_to_medoids(distance: Tensor, medoids: list[int]) -> list[list[int]]:
    """Return the group of each medoid: the medoid itself, and the indices that are nearest to it."""
    nearest = distance[:, medoids].argmin(1).tolist()
    for group, index in enumerate(medoids):
        nearest[index] = group
    return [[index for index, group in enumerate(nearest) if group == number] for number in range(len(medoids))]


class Grouping:
    """The clusters of a run, which change with the vectors that the nodes send."""

    def __init__(self, plan: Clusters, nodes: Sequence[NodeId], trainers: Sequence[NodeId], f: int) -> None:
        """Form the first groups, with heads from `trainers`. Raises SpecError for groups that do not fit the nodes."""
        self.plan, self._f = plan, f
        self._trainers = frozenset(trainers)
        members = plan.initial(nodes)
        self.groups = Groups(members, tuple(map(self._find_first_trainer, members)), plan.period)
        self._first_members = members
        self._sent: dict[NodeId, Any] = {}
        self.head_aggregators = defaultdict[NodeId, NodeAggregator](self.make_head_aggregator)

    def state(self) -> dict[str, Any]:
        """Return the entry of a checkpoint."""
        groups = {"first": self._first_members, "members": self.groups.members, "heads": self.groups.heads}
        memory = ByNode({node: aggregator.state for node, aggregator in self.head_aggregators.items()})
        return {"groups": json.dumps(groups), "between": self.plan.between, "memory": memory}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from a result of `state`. Raises FederationError if the same nodes began in other groups."""
        groups = json.loads(state["groups"])
        first = tuple(map(tuple, groups["first"]))
        has_same_nodes = set(chain(*first)) == set(chain(*self._first_members))
        if has_same_nodes and first != self._first_members:
            raise FederationError(f"the checkpoint began with the clusters {first}: pass these, or use another folder")
        self.groups = Groups(tuple(map(tuple, groups["members"])), tuple(groups["heads"]), self.plan.period)
        if state["between"] == self.plan.between:  # another aggregator has other memory
            for node, memory in state["memory"].items():
                self.head_aggregators[node].receiver.resume_memory(memory)

    def make_head_aggregator(self) -> NodeAggregator:
        operator = resolve_aggregator(self.plan.between, own=True)
        if operator.needs_server_loss:
            raise SpecError(f"between: {operator} needs a loss of the server, and clusters have none: use median")
        return NodeAggregator(operator, neutral="own")

    def record_vectors(self, heard: Heard) -> None:
        self._sent |= heard.values

    def update_after_round(self, round: int, nodes: Sequence[NodeId]) -> bool:
        """Update groups and heads after a round, for the nodes that are left. Return whether anything changed."""
        before, present = self.groups, set(nodes)
        sent = {node: self._sent[node] for node in nodes if node in self._sent}
        regroup = self.plan.every > 0 and (round + 1) % self.plan.every == 0
        remaining = [group for old in before.members if (group := [node for node in old if node in present])]
        members = self._complete_groups(remaining, nodes)
        if regroup or before.should_mix_heads(round + 1):
            usable, distance = compute_cosine_distances(sent)
            index = {node: k for k, node in enumerate(usable)}
            if regroup and len(usable) > 1:
                groups = group_by_medoids(distance, self.plan.count or len(before.members), 2 * self._f + 1)
                members = self._complete_groups([[usable[k] for k in group] for group in groups], nodes)
            heads = tuple(self._choose_head(group, index, distance) for group in members)
        else:
            heads = tuple(self._keep_head(group, before) for group in members)
        self._sent = {}
        self.groups = Groups(members, heads, self.plan.period)
        return self.groups != before

    def _complete_groups(self, groups: list[list[NodeId]], nodes: Sequence[NodeId]) -> tuple[tuple[NodeId, ...], ...]:
        """Return the groups in the order of the nodes. A node without a group joins the smallest one."""
        for node in nodes:
            if not any(node in group for group in groups):
                min(groups, key=len).append(node)
        order = {node: index for index, node in enumerate(nodes)}
        ordered = (tuple(sorted(group, key=order.__getitem__)) for group in groups)
        return tuple(sorted(ordered, key=lambda group: order[group[0]]))

    def _keep_head(self, group: Sequence[NodeId], before: Groups) -> NodeId:
        return next((head for head in before.heads if head in group), self._find_first_trainer(group))

    def _choose_head(self, group: Sequence[NodeId], index: dict[NodeId, int], distance: Any) -> NodeId:
        candidates = [index[node] for node in group if node in index and node in self._trainers]
        return list(index)[find_medoid(distance, candidates)] if candidates else self._find_first_trainer(group)

    def _find_first_trainer(self, group: Sequence[NodeId]) -> NodeId:
        return next((node for node in group if node in self._trainers), group[0])


def restore_grouping(grouping: Grouping | None, checkpoint: Mapping[str, Any], file: object) -> None:
    """Load a checkpoint's clusters, if it has any. One without the key "clusters" fits every run."""
    stored = checkpoint.get("clusters")
    if "clusters" in checkpoint and (stored is None) != (grouping is None):
        raise FederationError(f"only one of {file} and this run has clusters: use another folder")
    if grouping is not None and stored is not None:
        grouping.load_state(stored)
