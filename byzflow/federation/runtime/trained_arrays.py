"""The model that a federation saves: one honest node's parameters, and the median of the nodes' buffers."""

from collections.abc import Collection, Mapping

from torch import Tensor

from byzflow.aggregation.arrays.model_arrays import find_statistics
from byzflow.errors import FederationError
from byzflow.federation.rounds.node_context import has_method
from byzflow.federation.runtime.lifecycle import RunState
from byzflow.federation.runtime.members import Member
from byzflow.peers.catch_up import compute_median_buffer
from byzflow.peers.network.messages import NodeId


async def fetch_trained_arrays(state: RunState) -> tuple[NodeId, dict[str, Tensor]]:
    """Return the first honest node that gives its model, and the arrays. Raises FederationError if none does."""
    supervisor, number = state.supervisor, len(state.history) - 1
    honest = _select_honest(state)
    for owner in honest.values():
        if (arrays := await supervisor.call_method(owner, "trained", number)) is not None:
            arrays = dict(arrays)
            if state.history:
                arrays |= await combine_buffers(state, owner, arrays, number, state.history[-1].missing)
            return owner.id, arrays
    reason = next((supervisor.events[id] for id in honest if id in supervisor.events), "")
    raise FederationError(f"no honest node gives its model: {reason or 'it needs a method trained(), as LearnerNode'}")


async def fetch_buffer_names(state: RunState, member: Member, number: int) -> list[str]:
    """Return the names of a node's buffers; [] if it does not tell them."""
    if not has_method(member.node, "list_buffers"):
        return []
    return await state.supervisor.call_method(member, "list_buffers", number) or []


async def combine_buffers(
    state: RunState, owner: Member, arrays: Mapping[str, Tensor], number: int, missing: Collection[NodeId]
) -> dict[str, Tensor]:
    """Return the medians over the nodes whose vectors of a round are in the model, as `byzflow node` saves them."""
    run, supervisor = state.run, state.supervisor
    buffer_names = await fetch_buffer_names(state, owner, number) or find_statistics(arrays)
    names = [name for name in buffer_names if name in arrays]
    if names and has_method(owner.node, "describe_layers"):  # the vector may have the buffers too
        layers = await supervisor.call_method(owner, "describe_layers", number) or {}
        names = [name for name in names if name not in layers]
    if not names:
        return {}
    senders = run.senders(run.centre or owner.id, number)
    if run.centre is None and owner.is_trainer():
        senders = (owner.id, *senders)
    honest = _select_honest(state)
    claims = []
    for id in senders:
        if id in honest and id not in missing:
            model = await supervisor.call_method(honest[id], "trained", number) or {}
            claims.append({name: model[name] for name in names if name in model})
    medians = {}
    for name in names:
        own = arrays[name]
        buffers = [claim[name] for claim in claims if name in claim and claim[name].shape == own.shape]
        medians[name] = compute_median_buffer(own, buffers, 0)
    return medians


def _select_honest(state: RunState) -> dict[NodeId, Member]:
    members = (member for member in state.members.values() if member.is_present and not member.byzantine)
    return {member.id: member for member in members if has_method(member.node, "trained")}
