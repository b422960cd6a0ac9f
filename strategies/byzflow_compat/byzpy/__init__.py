"""ByzPy's names: replace its own imports by `from byzflow_compat.byzpy import ...`."""

from importlib import import_module
from typing import Any

from byzflow.errors import suggest_names

NAMES = {
    "byzflow.actors": "SubTask spawn",
    "byzflow.federation.nodes": "ByzantineNode HonestNode Node",
    "byzflow.graph": "CallableOp ComputationGraph GraphInput GraphNode MessageSource "
    "OpContext Operator make_single_operator_graph",
    "byzflow_compat.byzpy.actors": "ActorPoolConfig ActorRef ByzantineNodeActor GPUActorBackend HonestNodeActor "
    "ProcessActorBackend RemoteActorBackend ThreadActorBackend UCXRemoteActorBackend resolve_backend set_actor "
    "have_ucx open_channel start_actor_server start_ucx_actor_server",
    "byzflow_compat.byzpy.applications": "ByzantineNodeApplication HonestNodeApplication NodeApplication "
    "NodePipeline OperatorExecutor run_operator",
    "byzflow_compat.byzpy.builder": "GraphBuilder LazyNode",
    "byzflow_compat.byzpy.custom": "Aggregator Attack PreAggregator",
    "byzflow_compat.byzpy.contexts": "InProcessContext MeshRemoteContext NodeContext ProcessContext",
    "byzflow_compat.byzpy.decentralized": "DecentralizedCluster DecentralizedNode MessageRouter",
    "byzflow_compat.byzpy.node_runners": "NodeCluster NodeRunner ParameterServerRunner",
    "byzflow_compat.byzpy.nodes": "DistributedByzantineNode DistributedHonestNode P2PByzantineMixin P2PHonestMixin",
    "byzflow_compat.byzpy.operators": "ARC Bucketing CAF CenteredClipping Clipping ComparativeGradientElimination "
    "CoordinateWiseMedian CoordinateWiseTrimmedMean EmpireAttack GaussianAttack GeometricMedian InfAttack Krum "
    "LabelFlipAttack LittleAttack MeanOfMedians MimicAttack MinimumDiameterAveraging MoNNA MultiKrum "
    "NearestNeighborMixing SMEA SignFlipAttack",
    "byzflow_compat.byzpy.pool": "ActorPool ActorPoolChannel",
    "byzflow_compat.byzpy.runners": "DecentralizedPeerToPeer Edge ParameterServer PeerToPeer Topology "
    "train_with_progress",
    "byzflow_compat.byzpy.session": "ExecutionFuture ExecutionSession",
    "byzflow_compat.byzpy.steps": "MessageAwareNodeScheduler MessageTriggerOp NodeScheduler ParallelScheduler "
    "RemoteCallableOp graph_input",
}
"""Module -> its names."""
_HOME = {name: module for module, names in NAMES.items() for name in names.split()}
__all__ = sorted(_HOME)


def __getattr__(name: str) -> Any:
    if name not in _HOME:
        raise AttributeError(f"byzflow has no {name!r} of ByzPy's; {suggest_names(name, _HOME)}")
    return getattr(import_module(_HOME[name]), name)
