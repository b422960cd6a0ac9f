"""Nodes that train together, around a server or over any graph without one."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import export_lazily

if TYPE_CHECKING:
    from byzflow.federation.clusters import Clusters as Clusters
    from byzflow.federation.federation import Federation as Federation
    from byzflow.federation.nodes import AttackNode as AttackNode
    from byzflow.federation.nodes import ByzantineNode as ByzantineNode
    from byzflow.federation.nodes import HonestNode as HonestNode
    from byzflow.federation.nodes import LearnerNode as LearnerNode
    from byzflow.federation.nodes import PoisonedNode as PoisonedNode
    from byzflow.federation.round_report import History as History
    from byzflow.federation.round_report import Reports as Reports
    from byzflow.federation.round_report import RoundReport as RoundReport
    from byzflow.federation.rounds.adversary import Adversary as Adversary
    from byzflow.federation.rounds.node_context import NodeContext as NodeContext
    from byzflow.federation.rounds.schedule import Rounds as Rounds
    from byzflow.federation.runtime.checkpoint import Checkpoint as Checkpoint
    from byzflow.federation.runtime.members import VirtualNode as VirtualNode
    from byzflow.federation.runtime.supervision import Supervision as Supervision

__all__, __getattr__, __dir__ = export_lazily(
    __name__,
    {
        "rounds.adversary": "Adversary",
        "runtime.checkpoint": "Checkpoint",
        "clusters": "Clusters",
        "federation": "Federation",
        "runtime.members": "VirtualNode",
        "rounds.node_context": "NodeContext",
        "nodes": "AttackNode ByzantineNode HonestNode LearnerNode PoisonedNode",
        "round_report": "History Reports RoundReport",
        "rounds.schedule": "Rounds",
        "runtime.supervision": "Supervision",
    },
)
