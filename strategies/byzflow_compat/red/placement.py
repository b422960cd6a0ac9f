"""The placement group in which the nodes of one federation live on a Ray cluster."""

import asyncio
import math
from collections.abc import Mapping
from typing import Any

from byzflow.actors.schemes import resolve
from byzflow.peers.network.messages import NodeId
from byzflow_compat.red.resources import UNITS, Resources


class Placement:
    """One bundle for each node, reserved when the first one starts. A restarted node returns to its bundle.

    A node's `demands` are options of its `remote` decorator, and replace its share in the `plan`. With
    `may_shrink`, the plan is one for this machine, and a smaller cluster gives each node fewer CPUs.
    """

    def __init__(self, plan: Resources, may_shrink: bool) -> None:
        self._plan = plan
        self._may_shrink = may_shrink
        self._demands: dict[NodeId, tuple[int, Mapping[str, Any]]] = {}
        self._options: dict[NodeId, dict[str, Any]] = {}
        self._cluster: Any = None  # a backend that starts no worker, and holds the group
        self._group: Any = None
        self._lock = asyncio.Lock()

    def add_node(self, node: NodeId, index: int, demands: Mapping[str, Any]) -> None:
        self._demands[node] = index, demands

    async def reserve(self, node: NodeId) -> dict[str, Any]:
        """Return the options of a node's `ray:` worker. Raises ActorError if the cluster has no room for all nodes."""
        async with self._lock:
            if self._group is None:
                self._cluster = resolve("ray:")
                self._options = self._plan_options()
                label = f"a federation of {len(self._options)} nodes"
                self._group = await self._cluster._reserve_group([*self._options.values()], label, self._plan.strategy)
        return self._options[node] | {"placement_group": self._group, "bundle": [*self._options].index(node)}

    def release(self) -> None:
        if self._group is not None:
            self._cluster._release_group()
            self._group = None

    def _plan_options(self) -> dict[NodeId, dict[str, Any]]:
        cluster_cpus = self._cluster._count_cluster_cpus()
        scale = 1.0
        if self._may_shrink:
            scale = min(1.0, cluster_cpus / self._plan.cpus)
        options = {}
        for node, (index, demands) in self._demands.items():
            bundle = self._plan.bundles[index]
            cpus = max(1, math.floor(scale * bundle.cpus * UNITS)) / UNITS
            options[node] = {"num_cpus": cpus, "num_gpus": bundle.gpus, **demands}
        return options
