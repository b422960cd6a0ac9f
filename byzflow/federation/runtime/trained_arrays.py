"""The model that a federation saves: one honest node's parameters, and the median of the nodes' buffers."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from byzflow.aggregation.model_arrays import find_statistics
from byzflow.errors import FederationError
from byzflow.federation.rounds.node_context import has_method
from byzflow.federation.runtime.lifecycle import RunState
from byzflow.federation.runtime.members import Member
from byzflow.peers.catch_up import compute_median_buffer
from byzflow.peers.network.messages import NodeId


async def fetch_trained_arrays(state: RunState) -> tuple[NodeId, dict[str, Tensor]]:
    """Return the first honest node that gives its model, and the arrays. Raises FederationError if none does."""
    supervisor, number = state.supervisor, len(state.history) - 1
    honest = {m.id: m for m in state.members.values() if m.is_present and not m.byzantine}
    honest = {id: member for id, member in honest.items() if has_method(member.node, "trained")}
    for owner in honest.values():
        if (arrays := await supervisor.call_method(owner, "trained", number)) is not None:
            return owner.id, {**arrays, **await _combine_buffers(state, owner, arrays, honest)}
    reason = next((supervisor.events[id] for id in honest if id in supervisor.events), "")
    raise FederationError(f"no honest node gives its model: {reason or 'it needs a method trained(), as LearnerNode'}")


async def _combine_buffers(
    state: RunState, owner: Member, arrays: Mapping[str, Tensor], honest: Mapping[NodeId, Member]
) -> dict[str, Tensor]:
    """Return the medians over the nodes whose last vectors are in the model, as the server of `byzflow node` does."""
    if not state.history:
        return {}
    report, run = state.history[-1], state.run
    layers = None
    if has_method(owner.node, "describe_layers"):
        layers = await state.supervisor.call_method(owner, "describe_layers", report.round)
    names = find_statistics(arrays) if layers is None else [name for name in arrays if name not in layers]
    if not names:
        return {}
    senders = run.senders(run.centre or owner.id, report.round)
    if run.centre is None and owner.is_trainer():
        senders = (owner.id, *senders)
    claims = []
    for id in senders:
        if id in honest and id not in report.missing:
            model = await state.supervisor.call_method(honest[id], "trained", report.round) or {}
            claims.append({name: model[name] for name in names if name in model})
    medians = {}
    for name in names:
        own = arrays[name]
        buffers = [claim[name] for claim in claims if name in claim and claim[name].shape == own.shape]
        medians[name] = compute_median_buffer(own, buffers, 0)
    return medians
