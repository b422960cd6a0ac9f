"""Simulation of n workers and their attackers in one process."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import exports

if TYPE_CHECKING:
    from byzflow_lightning.virtual_workers.callback import VirtualWorkers as VirtualWorkers
    from byzflow_lightning.virtual_workers.callback import split_loaders as split_loaders

__all__, __getattr__, __dir__ = exports(__name__, {"callback": "VirtualWorkers split_loaders"})
