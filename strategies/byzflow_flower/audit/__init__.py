"""The weight, distance and reputation of each client, as data, files, tables and plots."""

from byzflow.common.lazy import exports

__all__, __getattr__, __dir__ = exports(__name__, {})  # an old module had this name
