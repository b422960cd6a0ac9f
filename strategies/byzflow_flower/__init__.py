"""Robust aggregation and attacks for Flower (Message API, flwr 1.28 to 1.42).

    strategy = Robust(FedAvg(), f=2)                            # robust.py: any Flower strategy, made robust
    AttackedGrid(grid, "alie", f=2)                             # attacked_grid.py: omniscient attackers
    LocalGrid({0: app, 1: app})                                 # local_grid.py: ClientApps in this process
    ClientApp(mods=[byzantine(sign_flip, f=2)])                 # mods/: malicious clients
    GossipStrategy("k_regular:4", nodes=8)                      # gossip.py: the server relays, and neighbours mix
    gossip_client(app, f=1)                                     # mixing.py: the client's part of gossip
    legacy.Robust(flwr.server.strategy.FedAvg(), "median")      # legacy.py: for Flower's older, deprecated API

`robust` has the strategy. These files do its parts:

- `rule`: the aggregator of each round, and whether enough clients take part. `options` checks the other settings, and
  `run_config` reads them. `sizes` has the declared sizes of nodes.
- `replies`: the replies that count. `sent_model` and `npy` read them safely, compared with the model that was sent.
- `step`: the robust update. `server_model` makes the next model of it, with `partial` for the arrays that clients send
  back, `buffers` for those that are no weights, and `ties` for those with several names.
- `wrapped`: the calls of the wrapped strategy. `handover` makes its replies, with the protected values of `claims`.
  `metric_functions` get the exact ones. `inside` puts the robust result in place of Flower's average.
- `privacy`: Flower's wrappers for differential privacy.
- `checkpoint`: resumed runs. `strategy_state` has the attributes of the wrapped strategy for them.
- `round_audit`: the weight of each client in a round. `reputation` has that of all rounds.
- `audit_trail`: output to the log, a file (`audit_file`) and TensorBoard. `byzflow audit` shows the file.
- `compat`: all private parts of Flower that byzflow needs.

Importing this package imports neither flwr nor torch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from byzflow.common.lazy import exports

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
    from byzflow_flower.robust.strategy import Robust as Robust

__all__, __getattr__, __dir__ = exports(
    __name__,
    {
        "grids.attacked": "AttackedGrid first_partitions",
        "audit.round_audit": "Rejection RoundAudit",
        "gossip.strategy": "GossipStrategy",
        "grids.local": "LocalGrid",
        "gossip.client": "gossip_client mix",
        "mods": "byzantine mods reveal_partition wants_backdoor wants_label_flip",
        "robust.strategy": "Robust",
    },
)
