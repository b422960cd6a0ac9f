"""Robust training for Lightning (lightning or pytorch_lightning >= 2.6), and Lightning for Flower.
Importing this package imports neither lightning nor torch."""

from typing import TYPE_CHECKING, Any

from byzflow.common.lazy import export_lazily

if TYPE_CHECKING:
    from byzflow_lightning.attacks.ddp import AttackedDDP as AttackedDDP
    from byzflow_lightning.attacks.gossip import AttackedGossip as AttackedGossip
    from byzflow_lightning.ddp.callback import RobustDDP as RobustDDP
    from byzflow_lightning.ddp.strategy import RobustDDPStrategy as RobustDDPStrategy
    from byzflow_lightning.flower.arrays import collect_trained_arrays as collect_trained_arrays
    from byzflow_lightning.flower.client import client_app as client_app
    from byzflow_lightning.gossip.callback import RobustGossip as RobustGossip
    from byzflow_lightning.gossip.simulation.training import GossipTraining as GossipTraining
    from byzflow_lightning.reducer.robust_reducer import RobustReducer as RobustReducer
    from byzflow_lightning.virtual_workers.callback import VirtualWorkers as VirtualWorkers
    from byzflow_lightning.watch.rank_watch import RankWatch as RankWatch

__all__, _exported, __dir__ = export_lazily(
    __name__,
    {
        "attacks.ddp": "AttackedDDP",
        "attacks.gossip": "AttackedGossip",
        "flower.arrays": "collect_trained_arrays",
        "flower.client": "client_app",
        "gossip.simulation.training": "GossipTraining",
        "gossip.callback": "RobustGossip",
        "watch.rank_watch": "RankWatch",
        "ddp.callback": "RobustDDP",
        "reducer.robust_reducer": "RobustReducer",
        "ddp.strategy": "RobustDDPStrategy",
        "virtual_workers.callback": "VirtualWorkers",
    },
)


def __getattr__(name: str) -> Any:
    try:
        return _exported(name)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "flwr":
            raise
        raise ModuleNotFoundError(f"{name} needs Flower: pip install 'flwr[simulation]'", name="flwr") from None
