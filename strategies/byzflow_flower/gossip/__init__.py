"""Gossip that a Flower server relays: each client mixes its model with those of its neighbours."""
