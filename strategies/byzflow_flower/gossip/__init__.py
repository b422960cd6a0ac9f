"""Gossip that a Flower server relays: each client mixes its model with those of its neighbours."""

from byzflow.common.lazy import export_lazily

__all__, __getattr__, __dir__ = export_lazily(__name__, {})  # an old module had this name
