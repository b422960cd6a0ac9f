"""The rules with which a run begins. `Federation` and the nodes in processes call the same ones."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from byzflow.aggregation.rules.choice import Group
from byzflow.federation import programs
from byzflow.federation.clusters import GROUPS_SETTING, cluster
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.rounds.schedule import Run
from byzflow.federation.runtime.lifecycle import Program
from byzflow.federation.runtime.validation import check_declared_sizes, check_enough_senders, check_ranges
from byzflow.operators import Operator
from byzflow.peers.network.messages import SERVER, NodeId
from byzflow.peers.vector_aggregator import list_model_warnings
from byzflow.topology.topology import Topology
from byzflow.topology.varying import Varying


def make_star(ids: Sequence[NodeId]) -> Topology:
    return Topology((SERVER, *ids), tuple((SERVER, id) for id in ids))


def select_program(operator: Operator, run: Run, id: NodeId) -> Program:
    """Return the program of a node in a run without a program of the user's own."""
    if run.centre is not None:
        return programs.server if id == run.centre else programs.worker
    if GROUPS_SETTING in run.settings:
        return cluster
    return programs.mix_then_step if operator.mixes_first else programs.peer


def make_aggregator(operator: Operator, run: Run) -> NodeAggregator:
    """Return the aggregator of the server, or of one peer."""
    aggregator = NodeAggregator(operator, run.f, "own" if run.centre is None else "zero", trusted=run.trusted)
    aggregator.sample_weights = run.rounds.weights
    aggregator.sizes = run.rounds.sizes
    aggregator.examples = run.rounds._examples
    aggregator.server_loss = run.server_loss
    aggregator.solver = run.solver
    aggregator.description = run.description
    return aggregator


def measure_group(
    source: Topology | Varying | Sequence[Sequence[NodeId]] | None,
    trainers: Collection[NodeId],
    attackers: Collection[NodeId],
    fraction: float,
) -> Group:
    """Return the participants that decide an omitted f, for a graph, for clusters, or for a star, which is None."""
    senders = set(trainers)
    if source is None:
        return Group(max(1, round(fraction * len(senders))), len(senders), len(attackers))
    if not isinstance(source, Topology | Varying):
        return Group(min(len(senders.intersection(members)) for members in source), attackers=len(attackers))
    graph = source.at(0) if isinstance(source, Varying) else source
    size = min(1 + len(senders.intersection(graph.in_neighbours(node))) for node in graph.nodes)
    most_attackers = len(attackers)  # all may meet at one node, if the graph changes
    if len(attackers) > 1 and isinstance(source, Topology):
        honest = (node for node in graph.nodes if node not in attackers)
        most_attackers = max((len({*attackers} & {*graph.in_neighbours(node)}) for node in honest), default=0)
    return Group(size, attackers=most_attackers, is_sparse=size < len(senders))


def check_run(operator: Operator, run: Run, honest: Iterable[NodeId], names: Mapping[NodeId, str]) -> list[str]:
    """Return the warnings at the start of a run. Raises a ByzflowError for settings that cannot work."""
    protection = check_declared_sizes(operator, run, names)
    warnings = [protection] if protection else []
    if run.centre is None:
        warnings += list_model_warnings(operator)
    check_ranges(run)
    if GROUPS_SETTING not in run.settings:
        warnings += check_enough_senders(operator, run, honest)
    return warnings
