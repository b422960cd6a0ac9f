"""The meaning of a configuration: its attackers, graph, aggregator, exchange and local step."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from functools import cached_property

from byzflow.aggregation.participation import aggregator_for
from byzflow.config.config import ClustersSection, Config, TrainingSection
from byzflow.config.typed_file import at
from byzflow.errors import SpecError
from byzflow.federation.clusters import Clusters
from byzflow.federation.network.messages import SERVER, NodeId
from byzflow.federation.rounds.aggregation import tell_if_layers_are_missing
from byzflow.federation.runtime.validation import check_names, check_on_graph
from byzflow.learning.description.schema import Description
from byzflow.learning.optimizer import OptimizerStep
from byzflow.learning.partitions import OWN
from byzflow.operators import Operator
from byzflow.registry.spec import parse_rule
from byzflow.topology.topology import Topology, topology
from byzflow.topology.varying import Varying


@dataclass(frozen=True, eq=False)
class Resolved:
    """A configuration over its graph. Each property answers one question, once.

    The graph is "star", "cluster" or any other topology; `schemas.graph` finds it. A property raises SpecError, with
    the key, for settings that cannot work together.
    """

    config: Config
    graph: str
    description: Description | None = None
    """The description of the data on which the nodes have agreed, or which a checkpoint keeps."""

    @property
    def star(self) -> bool:
        """Whether a server aggregates."""
        return self.graph == "star"

    @cached_property
    def byzantine(self) -> tuple[int, ...]:
        """The ids of the Byzantine nodes."""
        given, count = self.config.nodes.byzantine, self.config.nodes.count
        found = tuple(range(count - given, count)) if isinstance(given, int) else tuple(sorted(set(given)))
        if len(found) >= count or any(not 0 <= node < count for node in found):
            raise SpecError(
                f"nodes.byzantine: must be fewer than the {count} nodes, or ids 0 to {count - 1}, got {given}"
            )
        return found

    @cached_property
    def roles(self) -> dict[NodeId, str]:
        """The roles of each node, joined by "-"."""
        given, count = self.config.nodes.roles, self.config.nodes.count
        if isinstance(given, Mapping) and (strangers := [node for node in given if not 0 <= node < count]):
            raise SpecError(f"nodes.roles: no node {strangers[0]}: ids are 0 to {count - 1}")
        roles: dict[NodeId, str] = {
            node: given if isinstance(given, str) else given.get(node, "train-eval") for node in range(count)
        }
        with at("nodes.roles"):
            check_names(roles, (), roles)
        return roles

    @cached_property
    def trainers(self) -> tuple[int, ...]:
        """The nodes that train. One of them at least is honest."""
        found = tuple(node for node in range(self.config.nodes.count) if "train" in self.roles[node].split("-"))
        if not set(found) - set(self.byzantine):
            raise SpecError("nodes.roles: no honest node trains: give one of them the role train")
        return found

    @cached_property
    def topology(self) -> Topology | Varying:
        """The topology of nodes without a server and without clusters."""
        with at("federation.topology"):
            return topology(self.graph, self.config.nodes.count, self.config.federation.seed)

    @cached_property
    def clusters(self) -> Clusters | None:
        """The clusters for the graph "cluster", else None."""
        given = self.config.clusters
        if self.graph != "cluster":
            if given != ClustersSection():
                raise SpecError(f"clusters: mean nothing over {self.graph}: set federation.topology to cluster")
            return None
        with at("clusters.between"):
            parse_rule(given.between)
        return Clusters(count=given.count, period=given.period, every=given.every, between=given.between)

    @cached_property
    def heard(self) -> int:
        """The fewest vectors that any node aggregates, with its own."""
        count, speak = self.config.nodes.count, set(self.trainers)
        if self.star:
            return max(1, round(self.config.federation.fraction * len(speak)))
        if self.clusters is not None:
            with at("clusters"):
                return min(len(speak & set(group)) for group in self.clusters.initial(range(count)))
        with at("federation.topology"):
            shown = self.topology.at(0) if isinstance(self.topology, Varying) else self.topology
        return min(1 + sum(other in speak for other in shown.in_neighbours(node)) for node in range(count))

    @cached_property
    def byzantine_heard(self) -> int:
        """The most Byzantine nodes whose vectors one honest node, or the server, receives; all if that changes."""
        attackers = set(self.byzantine)
        if self.graph in ("star", "cluster") or len(attackers) < 2 or isinstance(self.topology, Varying):
            return len(attackers)
        honest = (node for node in range(self.config.nodes.count) if node not in attackers)
        return max(len(attackers & set(self.topology.in_neighbours(node))) for node in honest)

    @cached_property
    def aggregator(self) -> Operator:
        """The aggregator. Without a number in the file, its f is `byzantine_heard`."""
        given, own = self.config.aggregation, not self.star
        f = self.byzantine_heard if given.f is None else given.f
        with at("aggregation"):
            if given.f is None and given.aggregator is not None:
                plain = parse_rule(given.aggregator, f)
                if plain.made_for is None:  # such as the mean, which shows the effect of an attack without a defence
                    return aggregator_for(plain, own=own)
                f = plain.made_for
            return aggregator_for(given.aggregator, f, own=own)

    @property
    def trains_server(self) -> bool:
        """Whether the aggregator gets the server's own vector: it needs one, or takes one that the server has."""
        data, operator = self.config.data, self.aggregator
        has_data = self.star and (data.server_share is not None or data.partition == OWN)
        return operator.needs_server_update or (has_data and SERVER in operator.vector_names)

    def check_aggregator(self) -> None:
        """Raise SpecError if the aggregator needs more vectors than some node aggregates, or one of the server."""
        tell_if_layers_are_missing(self.aggregator)  # a sweep hides the warnings of its runs
        heard, operator, data = self.heard, self.aggregator, self.config.data
        if self.trains_server and not self.star:
            told = f"{operator} needs an update of the server, and this graph has no server: take the topology star"
            raise SpecError(f"aggregation.aggregator: {told}")
        if self.trains_server and data.server_share is None and data.partition != OWN:
            told = f"{operator} needs an update of the server: give it data, such as 0.05 of them"
            raise SpecError(f"data.server_share: {told}")
        with at("aggregation"):
            if self.star:
                operator.check(heard)
            else:
                check_on_graph(operator, heard, operator.declared)

    @cached_property
    def exchange(self) -> str:
        """The kind of vectors that the nodes exchange: "gradients" or "updates" in a star, else "models".

        Gradients are the default with worker momentum, and where no Byzantine node is there or expected. The aggregator
        has no say, so that a comparison trains all of them alike.
        """
        given, training, local = self.config.federation.exchange, self.config.training, self._local
        if training.local_steps is not None and training.local_epochs is not None:
            raise SpecError("training.local_steps: local_epochs says it too: give one of them")
        if not self.star:
            if given:
                raise SpecError("federation.exchange: nodes without a centre exchange models: leave it out")
            if self.config.federation.bits is not None:
                raise SpecError("federation.bits: is for gradients and updates: leave it out without a server")
            for key in ("training.server_lr", "training.server_momentum"):
                if local[key]:
                    raise SpecError(f"{key}: there is no server: leave it out, or take the topology star")
            if training.worker_momentum:
                raise SpecError("training.worker_momentum: peers have it by training.momentum: set that one")
            return "models"
        if given == "updates" and training.worker_momentum:
            raise SpecError("training.worker_momentum: is of gradients: leave federation.exchange out")
        given = given or ("gradients" if training.worker_momentum else "")
        if given == "gradients" and (used := next((key for key, used in local.items() if used), "")):
            step = "leave out worker_momentum" if training.worker_momentum else "set federation.exchange to updates"
            raise SpecError(f"{used}: means nothing where gradients are exchanged: {step}")
        return given or ("updates" if self.byzantine or self.protects_or_steps else "gradients")

    @property
    def protects_or_steps(self) -> bool:
        """Whether the aggregator has an f > 0, or the file settings of several local steps.

        Release 7c9663f chose the exchange of a star by this alone.
        """
        return bool(self.aggregator.declared or any(self._local.values()) or self.config.training.weight_decay)

    @property
    def _local(self) -> dict[str, bool]:
        """Which keys of local steps, and of the step with an aggregated update, are set."""
        training = self.config.training
        return {
            "training.local_steps": (training.local_steps or 1) > 1,
            "training.local_epochs": training.local_epochs is not None,
            "training.prox_mu": training.prox_mu > 0,
            "training.server_lr": training.server_lr != 1,
            "training.server_momentum": training.server_momentum > 0,
        }

    @cached_property
    def momentum(self) -> float:
        """The momentum of the nodes' steps: none beside worker momentum unless it is said."""
        given = self.config.training
        return given.momentum if given.momentum is not None else 0.0 if given.worker_momentum else 0.9

    def local_step(self, number: int = 0) -> OptimizerStep:
        """Return the step of all nodes in a round, from 0. Each of its numbers is the key of the same name."""
        training = self.config.training
        numbers = {each.name: getattr(training, each.name) for each in fields(OptimizerStep)}
        return OptimizerStep(**numbers | {"lr": lr(training, number), "momentum": self.momentum})

    @property
    def server_step(self) -> OptimizerStep:
        """The step that a server takes with the aggregated vector."""
        training = self.config.training
        if self.exchange == "updates":
            return OptimizerStep(training.server_lr, training.server_momentum)
        return self.local_step()


def lr(training: TrainingSection, number: int) -> float:
    """Return the step size of a round, from 0."""
    decay = 0.5 if training.lr_decay is None else training.lr_decay
    return training.lr * decay ** sum(number >= each for each in training.milestones)
