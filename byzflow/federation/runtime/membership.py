"""Nodes that join and leave between two rounds, and how the graph changes with them."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal

from byzflow.errors import FederationError
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.rounds.node_context import call_node, has_method
from byzflow.federation.runtime.lifecycle import Lifecycle, RunState
from byzflow.federation.runtime.members import Member
from byzflow.federation.runtime.observer import Observer
from byzflow.peers.network.messages import Heard, NodeId
from byzflow.peers.vector_aggregator import adapt_to_no_own_row
from byzflow.topology.repair import add_node, remove_node
from byzflow.topology.topology import Topology
from byzflow.topology.varying import Varying

LOCAL_STATE_KEYS = ("epoch", "position", "mean")
"""The parts of a node's state that come from its own data. They are never copied from another node."""


class Membership:
    """The nodes and edges of a federation, which change only between two rounds."""

    def __init__(self, state: RunState, lifecycle: Lifecycle, observer: Observer) -> None:
        self._state, self._lifecycle, self._observer = state, lifecycle, observer
        self._next_graph: Topology | Varying | None = None

    async def align_initial_models(self, begin: Literal["check", "copy"]) -> None:
        """Check that all honest nodes begin with the same model; "copy" first gives them the model of the first node.

        The check covers nodes with a `digest` method, and the server's own model. Raises FederationError if models
        differ.
        """
        state = self._state
        holders = [member for member in state.members.values() if member.is_present and not member.byzantine]
        if state.server is not None:
            holders.append(Member("the server", state.server))
        if begin == "copy":
            first, *others = (holder.node for holder in holders if has_method(holder.node, "set_parameters"))
            limit = state.supervisor.policy.call_timeout
            model = await call_node(first, "get_parameters", limit=limit)
            await asyncio.gather(*(call_node(holder, "set_parameters", model, limit=limit) for holder in others))
        groups = await self._observer.group_by_digest(-1, holders)
        if len(groups) > 1:
            nodes = " | ".join(", ".join(map(str, ids)) for ids in groups.values())
            raise FederationError(
                f"the nodes begin with {len(groups)} different models ({nodes}), and steps would keep them different: "
                "make all from one seed, load one state into all, or pass begin='copy' "
                "(begin='own' if this is intended)"
            )

    def schedule_graph(self, graph: Topology | Varying) -> None:
        """Set the graph from the next round on. Raises FederationError if it has other nodes."""
        if set(graph.nodes) != set(self._state.network.topology.nodes):
            raise FederationError("another graph must have the same nodes; `add` and `remove` change these")
        self._next_graph = graph

    async def apply_pending_changes(self) -> None:
        self.apply_scheduled_graph()
        state = self._state
        for member in [other for other in state.members.values() if other.away and not other.lost]:
            await self._catch_up(member)
            await self._start_member(member)

    def apply_scheduled_graph(self) -> None:
        """Apply the graph that `schedule_graph` set, without the lost nodes."""
        state, graph = self._state, self._next_graph or self._state.network.topology
        self._next_graph = None
        lost = [member.id for member in state.members.values() if member.lost and member.id in graph.nodes]
        if isinstance(graph, Topology):
            honest = {other.id for other in state.members.values() if not (other.lost or other.byzantine)}
            for id in lost:
                if len(graph) > 2:
                    graph = remove_node(graph, id, honest | ({state.run.centre} if state.run.centre else set()))
        self._install_graph(graph)

    async def add(self, member: Member, neighbours: Sequence[NodeId] | None) -> None:
        """Add a member. Raises FederationError for an id that is taken, or a graph that is a function of the round."""
        state, graph = self._state, self._state.network.topology
        if member.id in graph.nodes or member.id in state.members:
            raise FederationError(f"there is a node {member.id!r} already")
        if isinstance(graph, Varying):
            raise FederationError("a graph that is a function of the round has fixed nodes: set a fixed one first")
        self._install_graph(add_node(graph, member.id, neighbours if state.run.centre is None else [state.run.centre]))
        state.members[member.id] = member
        if member.byzantine:
            state.accomplices.append(member.id)
        if member.is_trainer():
            state.run.contributors |= {member.id}
        if self._lifecycle.tasks:
            try:
                await state.supervisor.build_nodes([member])
                await self._catch_up(member)
            except BaseException:
                await self.remove(member.id)
                raise
            await self._start_member(member)
        state.supervisor.events[member.id] = "added"

    async def remove(self, id: NodeId) -> None:
        """Remove a member. Raises FederationError if it is unknown, or if too few nodes would be left."""
        state, graph = self._state, self._state.network.topology
        if id not in state.members:
            raise FederationError(f"unknown node {id!r}; there are {', '.join(map(str, state.members))}")
        member = state.members[id]
        remaining = sum(m.is_present and m.is_trainer() and m.id != id for m in state.members.values())
        if remaining < state.min_trainers:
            raise FederationError(f"without {id} {remaining} training nodes are left, of at least {state.min_trainers}")
        if isinstance(graph, Varying):
            raise FederationError("a graph that is a function of the round has fixed nodes: set a fixed one first")
        member.lost = "removed"
        self.apply_scheduled_graph()
        del state.members[id]
        state.run.contributors -= {id}
        if id in state.accomplices:
            state.accomplices.remove(id)
        await state.stop_waiting_for(id)
        if (task := self._lifecycle.tasks.pop(id, None)) is not None:
            task.cancel()
        await state.barrier.leave([id])
        await state.supervisor.remove_member(member)
        state.supervisor.events[id] = "removed"

    def _install_graph(self, graph: Topology | Varying) -> None:
        state, before = self._state, self._state.network.topology
        if graph is before:
            return
        if isinstance(graph, Topology) and isinstance(before, Topology) and graph.version <= before.version:
            graph = replace(graph, version=before.version + 1)
        state.network.topology = graph

    async def _start_member(self, member: Member) -> None:
        member.away = False
        self._state.network.mark_up(member.id)
        await self._state.adversary_view.mark_back(member.id)
        self._lifecycle.start_program(member)

    async def _catch_up(self, member: Member) -> None:
        """Give a node the current model: in a star that of most nodes, else the aggregate of its neighbours' models."""
        if not len(self._state.history) or member.byzantine:
            return
        if self._state.run.centre is not None:
            await self._copy_majority_model(member)
        else:
            await self._aggregate_neighbour_models(member)

    async def _copy_majority_model(self, member: Member) -> None:
        state, supervisor = self._state, self._state.supervisor
        done = len(state.history) - 1
        groups = await self._observer.group_by_digest(done)
        digest, holders = max(groups.items(), key=lambda item: len(item[1]), default=("", ()))
        for donor in (state.members[id] for id in holders if id != member.id):
            donated = await supervisor.call_until_answered(donor, supervisor.fetch_state, done)
            own = await supervisor.fetch_state(member.node)
            if donated is None or own is None or not own.keys() - set(LOCAL_STATE_KEYS) <= donated.keys():
                continue
            snapshot: Mapping[str, Any] = supervisor.snapshots.get(member.id, (0, own))[1]
            local = {name: snapshot[name] for name in LOCAL_STATE_KEYS if name in snapshot}
            shared = {name: item for name, item in donated.items() if name not in LOCAL_STATE_KEYS}
            await supervisor.load_node_state(member.node, shared | local)
            limit = supervisor.policy.call_timeout
            if not has_method(member.node, "digest") or await call_node(member.node, "digest", limit=limit) == digest:
                return  # otherwise the donor sent another model than its digest said
            await supervisor.load_node_state(member.node, own)

    async def _aggregate_neighbour_models(self, member: Member) -> None:
        state, supervisor = self._state, self._state.supervisor
        done = len(state.history)
        graph = state.run.at(done)
        neighbours = [state.members[id] for id in graph.in_neighbours(member.id)]
        honest = [other for other in neighbours if has_method(other.node, "get_parameters") and other.is_present]
        models = {other.id: await supervisor.call_method(other, "get_parameters", done - 1) for other in honest}
        heard = Heard({id: other for id, other in models.items() if other is not None})
        aggregator = NodeAggregator(adapt_to_no_own_row(state.operator, state.run.f), state.run.f, "none", audit=False)
        aggregator.layers = state.run.layers
        outcome = aggregator.aggregate(heard)
        if outcome.value is not None and has_method(member.node, "set_parameters"):
            await call_node(member.node, "set_parameters", outcome.value, limit=supervisor.policy.call_timeout)
