"""Plugins, their operators by name, and chains of operators as text."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import export_lazily

if TYPE_CHECKING:
    from byzflow.registry.plugins import installed as installed

__all__, __getattr__, __dir__ = export_lazily(__name__, {"plugins": "installed"})
