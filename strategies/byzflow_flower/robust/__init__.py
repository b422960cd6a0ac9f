"""`Robust`, which gives any Flower strategy a robust aggregate in place of its average."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import exports

if TYPE_CHECKING:
    from byzflow_flower.robust.strategy import Robust as Robust

__all__, __getattr__, __dir__ = exports(__name__, {"strategy": "Robust"})
