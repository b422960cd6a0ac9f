"""The nodes that take part in a round: connected, sampled and asked."""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from logging import getLogger
from typing import Any, ClassVar

from flwr.app import Message

from byzflow.common.attributes import StoredPart
from byzflow.errors import FederationError
from byzflow_flower.audit.round_audit import DROPOUT_REASONS, Rejection, RoundAudit
from byzflow_flower.robust.nodes.members import Members
from byzflow_flower.robust.nodes.sizes import NodeSizes, ReportedSizes

logger = getLogger("flwr")  # Flower's own


class Participants(StoredPart):
    """The nodes of the latest round, with their declared sizes, and the members of the run."""

    STORED: ClassVar = {
        "num_members": "num_members",
        "max_sampled": "max_sampled",
        "connected": "connected",
        "departed": "departed",
        "joined": "joined",
        "saved": "saved",
        "configured": "configured",
        "excluded": "excluded",
        "population": "population",
        "counts_listed": "counts_listed",
        "has_warned_of_growth": "has_warned_of_growth",
        "names": "names",
        "registered_names": "registered_names",
        "requests": "requests",
        "asked": "asked",
    }
    departed: tuple[int, ...] = ()
    joined: tuple[int, ...] = ()
    """These two are as in `RoundAudit`."""
    saved: frozenset[int] = frozenset()
    """The nodes that were connected in the last round before a resume."""
    configured: frozenset[str] = frozenset()
    """The steps for which the wrapped strategy was ever asked for messages."""
    excluded: frozenset[int] = frozenset()
    """The nodes of `exclude_nodes`."""
    population = 0
    """The number of members from which the round is sampled; 0 if it asks all connected nodes."""
    counts_listed = False
    """Whether a listed node is a member without a reply. A malicious fraction refers to all that have connected."""
    has_warned_of_growth = False
    accepted: Sequence[int] = ()
    """The nodes with a valid update, also with `audit=False`."""
    test_losses: Mapping[int, float] = {}
    """As the nodes have reported them in the latest evaluation."""
    names: Mapping[int, str] = {}
    registered_names: dict[int, str] | None = None
    """The same object as `names`, if the user has given none."""

    def __init__(self, sizes: NodeSizes | ReportedSizes | None) -> None:
        self.sizes = sizes
        self.members = Members()
        self.num_members = 0  # connected or not
        self.max_sampled = 0
        self.connected: frozenset[int] = frozenset()  # when the round began
        self.requests: list[Message] = []  # of training, also those to excluded nodes
        self.asked: dict[str, list[int]] = {"train": [], "evaluate": []}

    @property
    def retired(self) -> frozenset[int]:
        """The excluded nodes that are not connected."""
        return self.excluded - self.connected

    def select_requests(self, step: str, requests: Sequence[Message], excluded: Collection[int]) -> list[Message]:
        """Return the requests to nodes that are not excluded, and record these nodes as asked.

        This follows the sampling: Flower waits without limit for as many nodes as it is to sample from.
        """
        requests = [request for request in requests if request.metadata.dst_node_id not in excluded]
        self.asked[step] = [request.metadata.dst_node_id for request in requests]
        self.configured |= {step}
        return requests

    def check_replies_were_requested(self, step: str, api_step: str, replies: Iterable[Any]) -> None:
        """Raise FederationError if a step gets replies, and was never configured. Warn if it has asked nobody.

        `api_step` is the step's name in the app's API, such as "fit". `replies` is consumed only if nobody was asked.
        """
        if self.asked[step] or not list(replies):
            return
        if step not in self.configured:
            raise FederationError(
                f"aggregate_{api_step} needs an earlier call of configure_{api_step} on the same Robust, because it "
                f"accepts only replies to those messages: call configure_{api_step} first, also in a test"
            )
        logger.warning("aggregate_%s: all replies are ignored, because configure_%s asked no node", api_step, api_step)

    def record_connected(self, nodes: frozenset[int], excluded: Collection[int]) -> None:
        before = self.connected or self.saved
        self.joined = tuple(sorted(nodes - before)) if before else ()
        self.departed = tuple(sorted(before - nodes))
        if not self.connected and len(self.joined) >= len(self.departed):  # a restart may give each site a new id
            self.departed = ()
        self.connected = nodes
        self.excluded = frozenset(excluded)
        disconnected = self.members.begin_round(nodes, excluded)
        num_members = len(nodes) + disconnected
        if self.counts_listed:
            self.members.admit_nodes(nodes)
            num_members = min(num_members, self.num_members)  # never more than were connected at once
        self.num_members = max(num_members, len(nodes), len(self.requests))
        is_sample = len(self.requests) < len(nodes)
        self.population = self.num_members - len(nodes.intersection(excluded)) if is_sample else 0
        self.max_sampled = max(self.max_sampled, len(self.requests))

    def record_replies(self, step: str, rejected: Iterable[Rejection]) -> None:
        silent = {rejection.node_id for rejection in rejected if rejection.reason.startswith(DROPOUT_REASONS)}
        alive = self.connected if self.counts_listed and step == "train" else set(self.asked[step])
        self.members.record_replies(alive - silent)

    def count_expected(self, excluded: Collection[int]) -> int:
        """Return the number of clients that the round asks, plus the same share of the disconnected members."""
        asked = sum(request.metadata.dst_node_id not in excluded for request in self.requests)
        listed = max(len(self.connected), len(self.requests))
        disconnected = (self.num_members - listed) * len(self.requests) // listed
        return min(asked + disconnected, self.max_sampled)

    def count_without_dropouts(self, excluded: Collection[int]) -> int:
        """Return the most clients that the round would ask if all members were connected. Flower rounds down."""
        listed = max(len(self.connected), len(self.requests))
        largest = math.ceil((len(self.requests) + 1) * self.num_members / listed) - 1
        unasked = sum(request.metadata.dst_node_id in excluded for request in self.requests)
        return min(largest, self.max_sampled, self.num_members) - unasked

    def warn_of_absent_trusted(self, trusted: Collection[int]) -> None:
        if absent := [str(node) for node in trusted if node not in self.connected]:
            logger.warning(
                "configure_train: node %s of trusted_nodes is not connected. A SuperNode without a registered key gets "
                "a new id at each start, and is then not trusted",
                ", ".join(absent),
            )

    def complete_audit(self, audit: RoundAudit, excluded: Collection[int]) -> RoundAudit:
        """Return the audit with the changes of the connections. `excluded` is the option `exclude_nodes`."""
        unmatched = tuple(sorted(self.retired))
        joined = tuple(node for node in self.joined if node not in excluded)
        return replace(audit, departed=self.departed, joined=joined, unmatched_exclusions=unmatched)

    def get_state(self) -> dict[str, Any]:
        ids = " ".join(map(str, sorted(self.connected)))
        state = {"connected": self.num_members, "expected": self.max_sampled, "ids": ids}
        state["members"] = self.members.get_state()
        if isinstance(self.sizes, ReportedSizes):
            state["reported_sizes"] = self.sizes.get_state()
        return state

    def set_state(self, state: Mapping[str, Any]) -> None:
        self.num_members = int(state["connected"])
        self.max_sampled = int(state["expected"])
        self.saved = frozenset(map(int, state["ids"].split()))
        self.members = Members()
        self.members.set_state(state["members"])
        if isinstance(self.sizes, ReportedSizes):
            self.sizes.set_state(state.get("reported_sizes", ""))

    def list_declared_sizes(self, replied: Sequence[int]) -> list[float] | None:
        """Return the size of each node that replied, and then of each missing one; None if no sizes are declared."""
        if self.sizes is None:
            return None
        if isinstance(self.sizes, ReportedSizes):
            return self.sizes.list_for_round(replied, self.max_sampled)
        sampled = [request.metadata.dst_node_id for request in self.requests]
        return self.sizes.list_for_round(replied, sampled, self.connected | self.retired, self.max_sampled)

    def list_member_sizes(self, replied: Sequence[int]) -> list[float]:
        """Return the sizes of the federation, with the nodes that are absent or not sampled; [] if they are unknown."""
        declared = {} if self.sizes is None else self.sizes.get_declared()
        unreported = self.members.get_ids().difference(declared, self.excluded)
        if unreported and isinstance(self.sizes, ReportedSizes):
            return []
        others = declared.keys() - self.retired - set(replied)
        sizes = self.list_declared_sizes(replied) or []
        return sizes[: len(replied)] + [declared[node] for node in others]
