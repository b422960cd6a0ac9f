"""A real gossip peer: its connections, its rules for catching up, and `GossipPeer`."""
