"""The layers of a federation's model, which its owner finds once, before the first round."""

from collections import Counter

from byzflow.aggregation.arrays.layers import Layers, needs_layers
from byzflow.federation.clusters import Grouping
from byzflow.federation.rounds.node_context import call_node, has_method
from byzflow.federation.runtime.lifecycle import RunState
from byzflow.peers.vector_aggregator import check_single_layer


async def find_layers(state: RunState, grouping: Grouping | None) -> Layers | None:
    """Return the layers of the server's model, or else those of most honest nodes; None if no aggregator needs them.

    They serve receivers without a model of their own. Raises FederationError if an aggregator needs weight matrices,
    and no node describes its layers.
    """
    operators = [state.operator, *([] if grouping is None else [grouping.make_head_aggregator().operator])]
    if not any(map(needs_layers, operators)):
        return None
    if has_method(state.server, "describe_layers"):
        layers: Layers = await call_node(state.server, "describe_layers", limit=state.policy.call_timeout)
        return layers
    counts = Counter[tuple[tuple[str, tuple[int, ...]], ...]]()
    for member in state.members.values():
        if not member.byzantine and has_method(member.node, "describe_layers"):
            layers = await state.supervisor.call_method(member, "describe_layers", len(state.history) - 1)
            if layers:
                counts[tuple((name, tuple(shape)) for name, shape in layers.items())] += 1
    if counts:
        return dict(counts.most_common(1)[0][0])
    for operator in operators:
        check_single_layer(operator)
    return None
