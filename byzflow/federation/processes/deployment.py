"""The settings of a run whose nodes are processes."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from byzflow.errors import FederationError
from byzflow.federation.rounds.schedule import Run
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.federation.runtime.lifecycle import Program
from byzflow.learning.description.schema import Description
from byzflow.operators import Operator
from byzflow.peers.links import Address as Address
from byzflow.peers.links import format_url
from byzflow.peers.network.messages import SERVER, NodeId
from byzflow.peers.network.protocol import Contract


@dataclass(frozen=True, eq=False)
class Pending:
    """The part of a deployment whose nodes have not agreed on the description of their data."""

    make_claim: Callable[[NodeId], Description | None]
    """Describes the data of this process. The server may have none."""
    deploy: Callable[[Description], Deployment]
    """Returns the deployment that trains with the agreed description."""
    recover: Callable[[], Description] | None = None
    """Gives the server the description of a checkpoint that has none. The sites are then not asked."""


@dataclass(frozen=True, eq=False)
class Deployment:
    """The settings of one run, the same for all its processes.

    Parameters
    ----------
    run : the graph, f, and the rounds, as in a `Federation`.
    operator : the aggregator of each node that aggregates.
    contract : terms that the nodes compare when they connect.
    node : function that returns the node of an id; for "server" the `ServerModel`.
    total : number of rounds.
    exchange : "gradients" or "updates" in a star, else "models".
    byzantine : ids of the Byzantine nodes. Only these nodes use it.
    program : a program of your own, instead of those of server, worker and peer. Its messages are vectors of the
        model's length.
    addresses : by id.
    evaluate_every : rounds between two evaluations; 0 for none.
    checkpoint : where the server saves the run, always before it sends the saved step to a worker. Each peer saves
        itself in a folder of its own there.
    audit : whether each aggregation finds how much each node moved the model.
    site_metrics : the names of the metrics that workers report of their own test data. Without any, they report none.
    description : the description of the data, for nodes that join later.
    pending : set while the nodes must first agree on that description, see `description_agreement`.
    keep_checkpoints : whether the server keeps earlier checkpoints, for `byzflow rewind`.
    rounds_file : the file of the server's reports, from which that command takes the verdict.
    monitors : those of `metrics.monitors`, whose files that command lists.
    readmit : the workers that count again, although the server's checkpoint excludes them.
    staleness : for how many further rounds of its receiver a peer's model counts; 0 for synchronous rounds.
    start_wait : the least number of seconds for which the first round waits for the nodes beyond its quorum.
    units : the `Basis.units` of a table that all nodes read.
    """

    run: Run
    operator: Operator
    contract: Contract
    node: Callable[[NodeId], Any]
    total: int = 50
    exchange: str = "models"
    byzantine: frozenset[NodeId] = frozenset()
    program: Program | None = None
    addresses: Mapping[NodeId, Address] = field(default_factory=dict)
    evaluate_every: int = 1
    checkpoint: Checkpoint = Checkpoint()
    audit: bool = True
    site_metrics: tuple[str, ...] = ()
    description: Description | None = None
    pending: Pending | None = None
    keep_checkpoints: bool = field(default=False, kw_only=True)
    rounds_file: str | None = field(default=None, kw_only=True)
    monitors: tuple[str, ...] = field(default=(), kw_only=True)
    readmit: tuple[NodeId, ...] = field(default=(), kw_only=True)
    staleness: int = field(default=0, kw_only=True)
    start_wait: float = field(default=0.0, kw_only=True)
    units: tuple[str, ...] = field(default=(), kw_only=True)

    def get_node_url(self, node: NodeId) -> str:
        """Return the URL at which others reach a node. Raises FederationError if host or port is not given."""
        address = self.addresses.get(node, Address())
        if address.host is None or address.port is None:
            key = "server" if node == SERVER else f"nodes.addresses.{node}"
            raise FederationError(f"node {node} needs host and port, where the others reach it: set {key}")
        return format_url(address.host, address.port)

    def resolve_path(self, node: NodeId, path: str | Path | None) -> Path | None:
        """Return a node's file for a path of the configuration.

        The server has the path itself. Each peer has a file of its own, such as "rounds-3.csv", and a worker has none.
        """
        if path is None or self.run.centre not in (None, node):
            return None
        path = Path(path)
        return path if node == self.run.centre else path.with_name(f"{path.stem}-{node}{path.suffix}")

    def should_evaluate(self, rounds_done: int) -> bool:
        return bool(self.evaluate_every) and (rounds_done % self.evaluate_every == 0 or rounds_done == self.total)

    def map_key_names_to_ids(self) -> dict[str, NodeId]:
        ids = self.run.at(0).nodes
        return {self.addresses.get(id, Address()).name or (SERVER if id == SERVER else f"node-{id}"): id for id in ids}


def resolve_peer_folder(folder: str | Path, id: NodeId) -> Path:
    """Return a peer's own folder within `folder`. That folder itself, and a checkpoint's file, stay as they are."""
    path = Path(folder)
    name = f"node-{id}"
    if path.name == name or path.is_file():
        return path
    return path / name
