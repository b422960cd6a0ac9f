"""Red's names: replace its own imports by `from byzflow_compat.red import ...`."""

from importlib import import_module

from byzflow.common.lazy import export_lazily

__all__, __getattr__, __dir__ = export_lazily(
    __name__,
    {
        "federations": "ClusterFederatedLearningSchema FederatedBase KRegularFederatedLearningSchema "
        "MeshFederatedLearningSchema RingFederatedLearningSchema StarFederatedLearningSchema",
        "nodes": "EndProcessException FederatedNode Message VirtualNode",
        "ray": "Queue remote",
        "schema_executors": "schema_factory",
        "topology_manager": "TopologyManager",
    },
)
ray = import_module("byzflow_compat.red.ray")
