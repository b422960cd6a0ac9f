"""Red's schemas: kinds of federation by name. This module is imported whenever plugins load, so it stays light."""

from byzflow import hookimpl
from byzflow.hookspecs import Schema

SCHEMAS = {
    "star": (("StarFederatedLearning", "TraditionalFederatedLearning"), "star", ("star",)),
    "ring": (("RingFederatedLearning",), "ring", ("ring",)),
    "mesh": (("MeshFederatedLearning",), "mesh", ("mesh", "full", "complete")),
    "k_regular": (("KConnectFederatedLearning",), "k_regular:4", ("k_regular", "random_regular")),
    "cluster": (("ClusterFederatedLearning",), "cluster", ("cluster", "clusters", "two_worlds")),
    "custom": (("DecentralizedFederatedLearning", "CustomFederatedLearning"), "ring", ()),
}
"""Name -> aliases, default topology, and the topologies that fit."""


@hookimpl
def byzflow_schemas() -> list[Schema]:
    from byzflow.config.schemas import GraphSchema, build_on_topology

    return [GraphSchema(name, build_on_topology, *fields) for name, fields in SCHEMAS.items()]
