"""Plugins, their operators by name, and chains of operators as text."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import exports

if TYPE_CHECKING:
    from byzflow.registry.plugins import installed as installed

__all__, __getattr__, __dir__ = exports(__name__, {"plugins": "installed"})
