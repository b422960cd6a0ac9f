"""Robust strategies, gossip and attacks for Flower (Message API, flwr 1.47).
Importing this package imports neither flwr nor torch."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import export_lazily

if TYPE_CHECKING:
    from byzflow_flower.audit.round_audit import Rejection as Rejection
    from byzflow_flower.audit.round_audit import RoundAudit as RoundAudit
    from byzflow_flower.gossip.client import gossip_client as gossip_client
    from byzflow_flower.gossip.client import mix as mix
    from byzflow_flower.gossip.strategy import GossipStrategy as GossipStrategy
    from byzflow_flower.grids.attacked import AttackedGrid as AttackedGrid
    from byzflow_flower.grids.attacked import first_partitions as first_partitions
    from byzflow_flower.grids.local import LocalGrid as LocalGrid
    from byzflow_flower.mods import byzantine as byzantine
    from byzflow_flower.mods import reveal_partition as reveal_partition
    from byzflow_flower.mods import wants_backdoor as wants_backdoor
    from byzflow_flower.mods import wants_label_flip as wants_label_flip
    from byzflow_flower.robust.client_loss import ClientLoss as ClientLoss
    from byzflow_flower.robust.strategy import Robust as Robust

__all__, __getattr__, __dir__ = export_lazily(
    __name__,
    {
        "grids.attacked": "AttackedGrid first_partitions",
        "audit.round_audit": "Rejection RoundAudit",
        "gossip.strategy": "GossipStrategy",
        "grids.local": "LocalGrid",
        "gossip.client": "gossip_client mix",
        "mods": "byzantine mods reveal_partition wants_backdoor wants_label_flip",
        "robust.client_loss": "ClientLoss",
        "robust.strategy": "Robust",
    },
)
