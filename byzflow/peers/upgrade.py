"""The converter for pickled peers."""

from byzflow.upgrade.objects import convert_peer
from byzflow.upgrade.states import Converter

CONVERTERS: dict[str, Converter] = {
    "byzflow.peers.gossip_peer.GossipPeer": convert_peer,
}
