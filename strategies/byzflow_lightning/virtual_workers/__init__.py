"""Simulation of n workers and their attackers in one process."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import export_lazily

if TYPE_CHECKING:
    from byzflow_lightning.virtual_workers.callback import VirtualWorkers as VirtualWorkers
    from byzflow_lightning.virtual_workers.callback import split_loaders as split_loaders

__all__, __getattr__, __dir__ = export_lazily(__name__, {"callback": "VirtualWorkers split_loaders"})
