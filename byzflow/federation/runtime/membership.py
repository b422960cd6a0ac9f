"""Nodes that join and leave between two rounds, and how the graph changes with them."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

from byzflow.errors import FederationError
from byzflow.federation.network.messages import Heard, NodeId
from byzflow.federation.rounds.aggregation import NodeAggregator, without_own
from byzflow.federation.rounds.node_context import ask, can
from byzflow.federation.runtime.lifecycle import Lifecycle, RunState
from byzflow.federation.runtime.members import Member
from byzflow.federation.runtime.observer import Observer
from byzflow.topology.repair import joined, without
from byzflow.topology.topology import Topology
from byzflow.topology.varying import Varying

OWN = ("epoch", "position", "mean")
"""The parts of a node's state that come from its own data. They are never copied from another node."""


class Membership:
    """The nodes and edges of a federation, which change only between two rounds."""

    def __init__(self, state: RunState, lifecycle: Lifecycle, observer: Observer) -> None:
        self._state, self._lifecycle, self._observer = state, lifecycle, observer
        self._next: Topology | Varying | None = None

    def change(self, graph: Topology | Varying) -> None:
        """Set the graph from the next round on. Raises FederationError if it has other nodes."""
        if set(graph.nodes) != set(self._state.network.topology.nodes):
            raise FederationError("another graph must have the same nodes; `add` and `remove` change these")
        self._next = graph

    async def settle(self) -> None:
        """Apply the new graph, and let waiting nodes join, between two rounds."""
        self.rewire()
        state = self._state
        for member in [each for each in state.members.values() if each.away and not each.lost]:
            await self._catch_up(member)
            await self._enter(member)

    def rewire(self) -> None:
        """Apply the graph that `change` set, without the lost nodes."""
        state, graph = self._state, self._next or self._state.network.topology
        self._next = None
        gone = [member.id for member in state.members.values() if member.lost and member.id in graph.nodes]
        if isinstance(graph, Topology):
            honest = {each.id for each in state.members.values() if not (each.lost or each.byzantine)}
            for id in gone:
                if len(graph) > 2:
                    graph = without(graph, id, honest | ({state.run.centre} if state.run.centre else set()))
        self._take(graph)

    async def add(self, member: Member, neighbours: Sequence[NodeId] | None) -> None:
        """Add a member. Raises FederationError for an id that is taken, or a graph that is a function of the round."""
        state, graph = self._state, self._state.network.topology
        if member.id in graph.nodes or member.id in state.members:
            raise FederationError(f"there is a node {member.id!r} already")
        if isinstance(graph, Varying):
            raise FederationError("a graph that is a function of the round has fixed nodes: set a fixed one first")
        self._take(joined(graph, member.id, neighbours if state.run.centre is None else [state.run.centre]))
        state.members[member.id] = member
        if member.byzantine:
            state.accomplices.append(member.id)
        if member.trains():
            state.run.contributors |= {member.id}
        if self._lifecycle.tasks:
            try:
                await state.supervisor.build([member])
                await self._catch_up(member)
            except BaseException:
                await self.remove(member.id)
                raise
            await self._enter(member)
        state.supervisor.events[member.id] = "added"

    async def remove(self, id: NodeId) -> None:
        """Remove a member. Raises FederationError if it is unknown, or if too few nodes would be left."""
        state, graph = self._state, self._state.network.topology
        if id not in state.members:
            raise FederationError(f"no node {id!r}; there are {', '.join(map(str, state.members))}")
        member = state.members[id]
        left = sum(1 for each in state.members.values() if each.here and each.trains() and each.id != id)
        if left < state.least:
            raise FederationError(f"without {id} {left} training nodes are left, of at least {state.least}")
        if isinstance(graph, Varying):
            raise FederationError("a graph that is a function of the round has fixed nodes: set a fixed one first")
        member.lost = "removed"
        self.rewire()
        del state.members[id]
        state.run.contributors -= {id}
        if id in state.accomplices:
            state.accomplices.remove(id)
        await state.drop(id)
        if (task := self._lifecycle.tasks.pop(id, None)) is not None:
            task.cancel()
        await state.barrier.leave([id])
        await state.supervisor.forget(member)
        state.supervisor.events[id] = "removed"

    # ------------------------------------------------------------------ internals

    def _take(self, graph: Topology | Varying) -> None:
        state, before = self._state, self._state.network.topology
        if graph is before:
            return
        if isinstance(graph, Topology) and isinstance(before, Topology) and graph.version <= before.version:
            graph = replace(graph, version=before.version + 1)
        state.network.topology = graph

    async def _enter(self, member: Member) -> None:
        """Let a member take part from the next round on."""
        member.away = False
        self._state.network.up(member.id)
        await self._state.adversary_view.back(member.id)
        self._lifecycle.begin(member)

    async def _catch_up(self, member: Member) -> None:
        """Give a node the current model: in a star that of most nodes, else the aggregate of its neighbours' models."""
        if not len(self._state.history) or member.byzantine:
            return
        if self._state.run.centre is not None:
            await self._follow_most(member)
        else:
            await self._ask_neighbours(member)

    async def _follow_most(self, member: Member) -> None:
        state, supervisor = self._state, self._state.supervisor
        done = len(state.history) - 1
        found = await self._observer.digests(done)
        digest, holders = max(found.items(), key=lambda each: len(each[1]), default=("", ()))
        for donor in (state.members[id] for id in holders if id != member.id):
            theirs = await supervisor.reach(donor, supervisor.state_of, done)
            own = await supervisor.state_of(member.node)
            if theirs is None or own is None or not own.keys() - set(OWN) <= theirs.keys():
                continue
            kept: Mapping[str, Any] = supervisor.kept.get(member.id, (0, own))[1]
            mine = {name: kept[name] for name in OWN if name in kept}
            await supervisor.give_state(
                member.node, {name: each for name, each in theirs.items() if name not in OWN} | mine
            )
            limit = supervisor.policy.call_timeout
            if not can(member.node, "digest") or await ask(member.node, "digest", limit=limit) == digest:
                return  # otherwise the donor sent another model than its digest said
            await supervisor.give_state(member.node, own)

    async def _ask_neighbours(self, member: Member) -> None:
        state, supervisor = self._state, self._state.supervisor
        done = len(state.history)

        async def model(node: Any) -> Any:
            return await ask(node, "get_parameters", limit=supervisor.policy.call_timeout)

        graph = state.run.at(done)
        around = [state.members[id] for id in graph.in_neighbours(member.id)]
        honest = [each for each in around if callable(getattr(each.node, "get_parameters", None)) and each.here]
        models = {each.id: await supervisor.reach(each, model, done - 1) for each in honest}
        heard = Heard({id: each for id, each in models.items() if each is not None})
        outcome = NodeAggregator(without_own(state.operator, state.run.f), state.run.f, "none", audit=False).aggregate(
            heard
        )
        if outcome.value is not None and callable(getattr(member.node, "set_parameters", None)):
            await ask(member.node, "set_parameters", outcome.value, limit=supervisor.policy.call_timeout)


async def begin_alike(state: RunState, begin: Literal["check", "copy"]) -> None:
    """Check that all honest nodes begin with the same model; "copy" first gives them the model of the first node.

    The check covers nodes with a `digest` method, and the server's own model. Raises FederationError if models differ.
    """
    holders = [member for member in state.members.values() if member.here and not member.byzantine]
    if state.server is not None:
        holders.append(Member("the server", state.server))
    supervisor = state.supervisor
    if begin == "copy":
        first, *others = (each.node for each in holders if can(each.node, "set_parameters"))
        limit = supervisor.policy.call_timeout
        model = await ask(first, "get_parameters", limit=limit)
        await asyncio.gather(*(ask(each, "set_parameters", model, limit=limit) for each in others))
    told = [member for member in holders if can(member.node, "digest")]
    digests = await asyncio.gather(*(supervisor.ask(member, "digest", -1) for member in told))
    groups: dict[Any, list[str]] = {}
    for member, digest in zip(told, digests, strict=True):
        if isinstance(digest, str) and digest:
            groups.setdefault(digest, []).append(str(member.id))
    if len(groups) > 1:
        nodes = " | ".join(", ".join(names) for names in groups.values())
        raise FederationError(
            f"the nodes begin with {len(groups)} different models ({nodes}), and steps would keep them different: "
            "make all from one seed, load one state into all, or say begin='copy' (begin='own' if it is meant)"
        )
