"""Red's names: replace its own imports by `from byzflow_compat.red import ...`.

- `nodes`: nodes that run their own programs on threads, their messages and published versions
- `topology_manager`: the graph of such nodes, and their mailboxes
- `federations`: federations of such nodes, with a class for each kind of graph
- `ray`: the functions of Ray that Red's programs call
- `monitor`: measurements of a running federation
- `resources`: the share of a machine that each node gets
- `red_config`: the keys of Red's files
"""

from __future__ import annotations

from importlib import import_module

from byzflow.common.lazy import exports

__all__, __getattr__, __dir__ = exports(
    __name__,
    {
        "federations": "ClusterFederatedLearningSchema FederatedBase KRegularFederatedLearningSchema "
        "MeshFederatedLearningSchema RingFederatedLearningSchema StarFederatedLearningSchema",
        "nodes": "EndProcessException FederatedNode Message VirtualNode",
        "ray": "Queue remote",
        "topology_manager": "TopologyManager",
    },
)
ray = import_module("byzflow_compat.red.ray")
