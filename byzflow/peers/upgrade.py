"""The converter for pickled peers."""

from byzflow.aggregation.state import pack_tables
from byzflow.peers.gossip_peer import LoopHost
from byzflow.peers.mixer import MixOptions
from byzflow.peers.peer_log import PeerLog
from byzflow.upgrade.states import Converter, State


def convert_peer(peer: object, state: State) -> State:
    """In 0.12, a `GossipPeer` kept its f and its reports itself. Up to 0.17, it stored no attribute at its default."""
    state.pop("_mixer", None)  # up to 0.15; each `with` block makes its own
    f = state.pop("_f", None)  # up to 0.16; it follows from the options, as at a new peer
    if "_history" in state:
        state["_options"] = MixOptions(f=f)
        state["_log"] = PeerLog(reports=state.pop("_history"))
    added: State = {"_file": None, "_local": (), "_lacks_local": False, "_first_buffers": "whole", "_compression": None}
    added |= {"_loop_host": LoopHost(), "_is_resumed": False, "_has_joined_late": False, "_finished_mixes": 0}
    added |= {"_earlier_mixes": 0, "_settings": {}, "_rule_memory": pack_tables({}), "_notices": {}}
    return added | state


CONVERTERS: dict[str, Converter] = {
    "byzflow.peers.gossip_peer.GossipPeer": convert_peer,
}
