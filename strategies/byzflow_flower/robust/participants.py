"""The nodes that take part in a round: connected, sampled and asked."""

from collections.abc import Collection, Mapping, Sequence

from flwr.app import Message

from byzflow_flower.robust.sizes import NodeSizes


class Participants:
    """The nodes of the latest round, with their declared sizes, and the largest counts of the run."""

    departed: tuple[int, ...] = ()
    """The nodes that were connected in the round before, and no longer are."""
    has_warned_of_growth = False
    names: Mapping[int, str] = {}

    def __init__(self, sizes: NodeSizes | None) -> None:
        self.sizes = sizes
        self.max_connected = self.max_sampled = 0  # they never fall, because the nodes that stay may be malicious
        self.connected: frozenset[int] = frozenset()  # when the round began
        self.requests: list[Message] = []  # of training, also those to excluded nodes
        self.asked: dict[str, list[int]] = {"train": [], "evaluate": []}

    def select_requests(self, step: str, requests: Sequence[Message], excluded: Collection[int]) -> list[Message]:
        """Return the requests to nodes that are not excluded, and record these nodes as asked.

        This follows the sampling: Flower waits without limit for as many nodes as it is to sample from.
        """
        requests = [request for request in requests if request.metadata.dst_node_id not in excluded]
        self.asked[step] = [request.metadata.dst_node_id for request in requests]
        return requests

    def record_connected(self, nodes: frozenset[int]) -> None:
        self.departed, self.connected = tuple(sorted(self.connected - nodes)), nodes
        self.max_connected = max(self.max_connected, len(nodes), len(self.requests))
        self.max_sampled = max(self.max_sampled, len(self.requests))

    def list_declared_sizes(self, replied: Sequence[int]) -> list[float] | None:
        """Return the size of each node that replied, and then of each missing one; None if no sizes are declared."""
        if self.sizes is None:
            return None
        sampled = [request.metadata.dst_node_id for request in self.requests]
        return self.sizes.list_for_round(replied, sampled, self.connected, self.max_sampled)
