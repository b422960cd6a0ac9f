"""The weight, distance and reputation of each client, as data, files, tables and plots."""

from byzflow.common.lazy import export_lazily

__all__, __getattr__, __dir__ = export_lazily(__name__, {})  # an old module had this name
