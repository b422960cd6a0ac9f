"""Byzantine-robust aggregation for federated learning and data-parallel training in PyTorch.

ARCHITECTURE.md in the source has the map of the modules.

Pass updates as one (n, d) tensor or array, or as a list of n tensors, arrays or state dicts, in any floating-point
dtype and on any device. Results keep the structure, dtype and device, and inputs are never modified.
"""

from typing import TYPE_CHECKING

from byzflow.common.lazy import export_lazily

__version__ = "0.18.0.dev0"

if TYPE_CHECKING:
    from byzflow import upgrade as upgrade
    from byzflow.aggregation.kappa_search import kappa_search as kappa_search
    from byzflow.aggregation.theory import theory as theory
    from byzflow.aggregation.validation_loss import ValidationLoss as ValidationLoss
    from byzflow.api import aggregate as aggregate
    from byzflow.api import attack as attack
    from byzflow.engine.result import Aggregation as Aggregation
    from byzflow.engine.screening import ScreenedMixing as ScreenedMixing
    from byzflow.errors import ByzflowError as ByzflowError
    from byzflow.federation.federation import Federation as Federation
    from byzflow.federation.nodes import AttackNode as AttackNode
    from byzflow.federation.nodes import LearnerNode as LearnerNode
    from byzflow.hookspecs import hookimpl as hookimpl
    from byzflow.operators import Attack as Attack
    from byzflow.operators import Chain as Chain
    from byzflow.operators import CoordinateWise as CoordinateWise
    from byzflow.operators import Mixing as Mixing
    from byzflow.operators import Operator as Operator
    from byzflow.operators import PreAggregator as PreAggregator
    from byzflow.operators import RowsOperator as RowsOperator
    from byzflow.operators import sender_state as sender_state
    from byzflow.operators import shared_state as shared_state
    from byzflow.peers.attacked_peer import AttackedPeer as AttackedPeer
    from byzflow.peers.gossip_peer import GossipPeer as GossipPeer
    from byzflow.registry.plugins import installed as installed
    from byzflow.registry.spec import parse as parse
    from byzflow.rows import Streamed as Streamed
    from byzflow.server import RobustServer as RobustServer
    from byzflow.verdicts.files import make_verdict as make_verdict
    from byzflow.verdicts.verdict import Verdict as Verdict

__all__, __getattr__, __dir__ = export_lazily(
    __name__,
    {
        "api": "aggregate attack",
        "engine.result": "Aggregation",
        "errors": "ByzflowError",
        "federation": "AttackNode Federation LearnerNode",
        "peers.attacked_peer": "AttackedPeer",
        "peers.gossip_peer": "GossipPeer",
        "hookspecs": "hookimpl",
        "operators": "Attack Chain CoordinateWise Mixing Operator PreAggregator RowsOperator sender_state shared_state",
        "engine.screening": "ScreenedMixing",
        "server": "RobustServer",
        "registry.plugins": "installed",
        "aggregation.theory": "theory",
        "aggregation.validation_loss": "ValidationLoss",
        "rows": "Streamed",
        "registry.spec": "parse",
        "aggregation.kappa_search": "kappa_search",
        "upgrade": "upgrade",
        "verdicts.files": "make_verdict",
        "verdicts.verdict": "Verdict",
    },
)
