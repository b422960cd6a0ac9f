"""`Robust`, which gives any Flower strategy a robust aggregate in place of its average."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import export_lazily

if TYPE_CHECKING:
    from byzflow_flower.robust.strategy import Robust as Robust

__all__, __getattr__, __dir__ = export_lazily(__name__, {"strategy": "Robust"})
