"""Gossip that a Flower server relays: each client mixes its model with those of its neighbours."""

from byzflow.common.lazy import exports

__all__, __getattr__, __dir__ = exports(__name__, {})  # an old module had this name
