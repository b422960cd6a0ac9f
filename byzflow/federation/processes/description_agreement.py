"""How nodes with files of their own agree on one description of the data, before their first round.

In a star, each worker sends its claim, and the server sends back the description. Without a server, peers pass the
claims on, and each finds the same description from them. A node that starts later, or again, gets the description from
the nodes that have begun: from the server, or from f + 1 neighbours. It then sends no claim.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

import msgspec

from byzflow.actors.mailbox import Message
from byzflow.errors import ActorError, CutShort, DataError, FederationError, QuorumLost, sanitize_line
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.processes.node_process import NodeProcess, Outcome, format_dial_hints
from byzflow.learning.description.claims import format_claim, list_disputes, merge_claims
from byzflow.learning.description.odd_sites import MAX_NAMED_UNITS, Moments, list_odd_classes, list_odd_units
from byzflow.learning.description.schema import RARE, Description, Input, Label, fold_name, fold_word, join_words
from byzflow.learning.description.screening import FEW_PEOPLE_REASON
from byzflow.peers.network.description_frames import MAX_BYTES, check_bytes, pack_bytes, unpack_bytes
from byzflow.peers.network.messages import SERVER, NodeId
from byzflow.peers.network.protocol import Check
from byzflow.peers.network.tcp import Handler
from byzflow.topology.topology import Topology
from byzflow.transport.hub import HANDSHAKE_TIMEOUT_S, MAX_BACKOFF_S

FLUSH_S = 2.0
# A neighbour needs this time to dial again, and to receive the claims.
HAND_OVER_S = MAX_BACKOFF_S + HANDSHAKE_TIMEOUT_S
SEND_INTERVAL_S = 0.1  # claims that arrive together are passed on together
MAX_CLAIM_BYTES = MAX_BYTES // 4
MakeProcess = Callable[..., NodeProcess]


class Agreement(NodeProcess):
    """A node until it knows the description. `make_successor` returns the server, worker or peer that follows."""

    def __init__(self, deployment: Deployment, id: NodeId, make_process: MakeProcess, **options: Any) -> None:
        super().__init__(deployment, id, **options)
        if self.writes_metrics:
            deployment.checkpoint.check()
        assert deployment.pending is not None
        self._pending, self._make_process, self._options = deployment.pending, make_process, options
        self._contributors = [node for node in self.common.at(0).nodes if node in self.common.contributors]
        if id == SERVER:  # the scales of the schema are a part of the model
            self._contributors = [node for node in self._contributors if node not in self.common.set_aside]
        self._max_claim_bytes = MAX_CLAIM_BYTES if self.common.centre else MAX_BYTES // (2 * len(self._contributors))
        self._own = None if id == SERVER and self._pending.recover else self._pending.make_claim(id)
        if self._own is not None and id != SERVER and (size := len(self._own.to_json())) > self._max_claim_bytes:
            raise DataError(
                f"the description of this node's data has {size} bytes, at most {self._max_claim_bytes} are sent: "
                "write one with `byzflow describe`, and set data.description"
            )
        for line in format_claim(self._own) if self._own is not None and id in self._contributors else ():
            self.say(f"will send: {line}")
        self._claims: dict[NodeId, bytes] = {}
        self._reported: dict[NodeId, bytes] = {}  # the descriptions with which other nodes have begun
        self.network.on_description = self._handle_description

    async def run(self) -> Outcome:
        return await (await self.make_successor()).run()

    async def make_successor(self) -> NodeProcess:
        """Agree on the description, and return the node that trains with it.

        Raises QuorumLost if too few nodes describe their data, and DataError if no model can learn from these data.
        """
        async with self.network:
            agreeing = asyncio.create_task(self._agree_on_description())
            refused = asyncio.create_task(self.network.run())
            try:
                await asyncio.wait([agreeing, refused], return_when=asyncio.FIRST_COMPLETED)
                description = await (agreeing if agreeing.done() else refused)
            finally:
                for task in (agreeing, refused):
                    task.cancel()
                await asyncio.gather(agreeing, refused, return_exceptions=True)
        assert description is not None
        self.say(f"the data schema is {description.digest()}")
        successor = self._make_process(self._pending.deploy(description), self.id, **self._options)
        successor.basis = self.basis
        return successor

    async def _agree_on_description(self) -> Description:
        raise NotImplementedError

    def _on_connect(self, node: NodeId) -> None:
        self.changed.set()

    def _on_disconnect(self, node: NodeId, reason: str) -> None:
        self.changed.set()  # no warning: a node also leaves when it has the description

    def _on_dial_error(self, where: str, error: ActorError, pause: float) -> None:
        if self._find_running_description() is None:
            super()._on_dial_error(where, error, pause)

    def _handle_description(self, node: NodeId, data: bytes) -> None:
        with suppress(DataError):
            description = Description.from_json(data)
            description.check()
            self._reported[node] = description.to_json()
            self.changed.set()

    def _find_running_description(self) -> Description | None:
        """Return the description with which the server has begun, or more than f other nodes."""
        data = self._reported.get(SERVER)
        for candidate, count in Counter(self._reported.values()).most_common(1):
            data = data or (candidate if count > self.common.f else None)
        return None if data is None else Description.from_json(data)

    async def _collect_claims(self, trusted_classes: Iterable[str] = ()) -> Description:
        """Wait for the claims of all nodes, or until the patience ends, and return the description."""
        nodes, patience = self._contributors, self.common.rounds.patience
        where = f"listening at {self.network.hub.url}; " if self.network.hub.port else ""
        self.say(f"{where}waiting until {', '.join(map(str, nodes))} have described their data")
        await self._wait_until(
            lambda: self._find_running_description() is not None or len(self._claims) == len(nodes), patience
        )
        if (adopted := self._find_running_description()) is not None:
            return adopted
        claims = {}
        for node, data in self._claims.items():
            try:
                claims[node] = Description.from_json(data)
            except DataError as error:
                self.warn(f"the claim of {node} is rejected: {error}")
        missing = ", ".join(str(node) for node in nodes if node not in claims)
        rejected = min(len(self._claims) - len(claims), self.common.f)  # these count like other false claims
        if len(claims) + rejected < (needed := self.common.compute_quorum(nodes)):
            raise QuorumLost(f"{len(claims)} of {needed} needed nodes described their data; missing: {missing}")
        description = self._decide_description([*claims.values()], [*trusted_classes])
        if missing:
            self.warn(f"the description is made without the data of {missing}")
        if outside := sorted(map(str, self.common.contributors - claims.keys())):
            self.basis["outside_schema"] = outside
        withheld = [c.name for c in description.columns if c.reason == FEW_PEOPLE_REASON]
        if withheld:
            self.warn(f"the sites withhold the columns {join_words(withheld, 20)}: their logs name the key to set")
        for node in (node for node in nodes if node in claims):
            for difference in _list_differences(claims[node], description):
                self.warn(f"node {node} {difference}")
        by_site = {f"node {node}": claims[node] for node in nodes if node in claims}
        for line in list_odd_classes({site: claim.label.classes for site, claim in by_site.items()}):
            self.warn(line)
        for odd in list_odd_units(_collect_moments(by_site, description)):
            self.warn(f"{odd.finding}: check the unit and the cells")  # a site's claim must not end the run
            self.basis["units"] = [*self.basis.get("units", ()), odd.finding][:MAX_NAMED_UNITS]
        return description

    def _decide_description(self, claims: list[Description], trusted_classes: list[str]) -> Description:
        """Return the description of these claims. Raises QuorumLost if it needs those of the late nodes."""
        f, late = self.common.f, [str(node) for node in self._contributors if node not in self._claims]
        try:
            description = merge_claims(claims, f, trusted_classes, late=len(late))
            if late and len(self._claims) <= 2 * f and (parts := list_disputes(description, claims, f)):
                raise DataError(f"more than f={f} nodes must agree on {join_words(parts)}")
            return description
        except DataError as error:
            if not late:
                raise
            step = f"missing: {', '.join(late)}; start the missing nodes, or set data.description"
            raise QuorumLost(f"too few nodes described their data ({sanitize_line(str(error))}); {step}") from None


class ServerAgreement(Agreement):
    """The server, which may have no data. Of its own samples, only the classes count."""

    def _list_message_checks(self) -> dict[str, Check | tuple[Check, Handler]]:
        return {"claim": (check_bytes, self._handle_claim)}

    def _handle_claim(self, message: Message) -> None:
        if message.sender in self._contributors:
            is_small = len(message.value) <= self._max_claim_bytes
            self._claims[message.sender] = unpack_bytes(message.value) if is_small else b""
            self.changed.set()

    async def _agree_on_description(self) -> Description:
        if self._pending.recover is not None:
            return self._pending.recover()
        description = await self._collect_claims(() if self._own is None else self._own.label.classes)
        self.network.post(self.network.linked, "description", pack_bytes(description.to_json()), 0)
        await self._wait_until(lambda: not self.network.lines, FLUSH_S)
        return description


class WorkerAgreement(Agreement):
    """A worker, which takes the server's description."""

    def _list_message_checks(self) -> dict[str, Check | tuple[Check, Handler]]:
        def on_description(message: Message) -> None:
            self._handle_description(SERVER, unpack_bytes(message.value))

        return {"description": (check_bytes, on_description)}

    def _on_connect(self, node: NodeId) -> None:
        super()._on_connect(node)
        if self._own is not None:
            self.network.post([SERVER], "claim", pack_bytes(self._own.to_json()), 0)
            self.say("has described its data to the server, and waits for the other nodes")

    async def _agree_on_description(self) -> Description:
        patience, url = self.common.rounds.patience, self.deployment.get_node_url(SERVER)
        while (description := self._find_running_description()) is None:
            if not await self._wait_until(lambda: self._reported or self.network.lines, patience):
                raise CutShort(f"no link to {url} for {patience:g} s: {format_dial_hints(url)}")
            await self._wait_until(lambda: self._reported or not self.network.lines, None)
        return description


class PeerAgreement(Agreement):
    """A peer. It accepts the claim of a node from that node itself, or from f + 1 neighbours that forward it.

    This is certified propagation (Koo, PODC 2004). Where the graph has too few edges for it, fewer neighbours suffice.
    """

    def __init__(self, deployment: Deployment, id: NodeId, make_process: MakeProcess, **options: Any) -> None:
        super().__init__(deployment, id, make_process, **options)
        graph, f = self.common.at(0), self.common.f
        counts = (count for count in range(f + 1, 0, -1) if _can_propagate_claims(graph, self._contributors, count))
        self._needed = next(counts, 0)
        if not self._needed:
            raise FederationError("the graph is not connected, so its nodes cannot agree: set data.description")
        if self._needed <= f:
            self.warn("this graph has too few edges to check the claims that peers pass on: set data.description")
        if self._own is not None and id in self._contributors:
            self._claims[id] = self._own.to_json()
        self._forwarded: dict[NodeId, dict[NodeId, bytes]] = {node: {} for node in self._contributors}
        """For each node whose claim is not certain yet, the version of each neighbour."""
        self._sent: dict[NodeId, int] = {}
        self._complete: set[NodeId] = set()  # the neighbours that have passed on all claims, and so need none

    def _list_message_checks(self) -> dict[str, Check | tuple[Check, Handler]]:
        return {"claims": (check_bytes, self._handle_claims)}

    def _on_connect(self, node: NodeId) -> None:
        self._sent.pop(node, None)
        self._complete.discard(node)  # it may have started again
        super()._on_connect(node)

    def _handle_claims(self, message: Message) -> None:
        try:
            claims = msgspec.msgpack.decode(unpack_bytes(message.value), type=dict[int, bytes])
        except msgspec.MsgspecError:
            return
        if claims.keys() >= {*range(len(self._contributors))}:
            self._complete.add(message.sender)
        for index, node in enumerate(self._contributors):
            if node not in self._claims and index in claims and len(claims[index]) <= self._max_claim_bytes:
                versions = self._forwarded[node]
                versions[message.sender] = data = claims[index]
                if node == message.sender or [*versions.values()].count(data) >= self._needed:
                    self._claims[node] = data
                    versions.clear()
        self.changed.set()

    def _forward_claims(self) -> None:
        if behind := [node for node in self.network.linked if self._sent.get(node, 0) < len(self._claims)]:
            claims = {i: self._claims[node] for i, node in enumerate(self._contributors) if node in self._claims}
            self.network.post(behind, "claims", pack_bytes(msgspec.msgpack.encode(claims)), 0)
            self._sent |= dict.fromkeys(behind, len(claims))

    async def _collect_and_hand_over(self) -> Description:
        """Return the description once all neighbours have all claims, too.

        A neighbour that does not confirm this delays the peer once, by `HAND_OVER_S` at most, and never until other
        nodes lose their patience. It later gets the description from the nodes that have begun.
        """
        description = await self._collect_claims()
        neighbours = {*self.common.at(0).neighbours(self.id)}

        def may_leave() -> bool:
            return neighbours <= self._complete | self._reported.keys() or self._find_running_description() is not None

        if len(self._claims) == len(self._contributors):  # else the patience is over, or the run has begun
            await self._wait_until(may_leave, min(HAND_OVER_S, (self.common.rounds.patience or math.inf) / 2))
        return description

    async def _agree_on_description(self) -> Description:
        collecting = asyncio.create_task(self._collect_and_hand_over())
        try:
            while not collecting.done():
                await asyncio.wait([collecting], timeout=SEND_INTERVAL_S)
                self._forward_claims()
            return collecting.result()
        finally:
            collecting.cancel()


def _can_propagate_claims(graph: Topology, origins: Iterable[NodeId], needed: int) -> bool:
    """Return whether each claim reaches all nodes, if those that do not hear it directly need so many neighbours."""
    for origin in origins:
        reached, votes = {origin, *graph.neighbours(origin)}, Counter[NodeId]()
        waiting = [*graph.neighbours(origin)]
        while waiting and len(reached) < len(graph.nodes):
            for node in graph.neighbours(waiting.pop()):
                votes[node] += 1
                if node not in reached and votes[node] >= needed:
                    reached.add(node)
                    waiting.append(node)
        if len(reached) < len(graph.nodes):
            return False
    return True


def _collect_moments(claims: dict[str, Description], description: Description) -> dict[str, dict[str, Moments]]:
    """Return the claimed moments by column and site, for the columns of the description."""
    names = {fold_name(name): name for name in (description.label.name, *(c.name for c in description.columns))}
    moments: dict[str, dict[str, Moments]] = {}
    for site, claim in claims.items():
        parts: list[Label | Input] = [claim.label, *claim.columns]
        for part in parts:
            if fold_name(part.name) in names and part.centre is not None and part.scale is not None:
                moments.setdefault(names[fold_name(part.name)], {})[site] = Moments(part.centre, part.scale)
    return moments


def _list_differences(claim: Description, description: Description) -> list[str]:
    """Return how the data of a node differ from the description, where that costs it samples or columns."""
    classes = {fold_word(name) for name in (*description.label.classes, RARE)}
    claimed = {fold_name(column.name) for column in claim.columns}
    described = {fold_name(column.name) for column in description.columns}
    names = {
        "has classes that do not count": [name for name in claim.label.classes if fold_word(name) not in classes],
        "has columns that too few nodes have": [c.name for c in claim.columns if fold_name(c.name) not in described],
        "lacks the columns": [c.name for c in description.columns if c.width and fold_name(c.name) not in claimed],
    }
    return [f"{label}: {join_words(words)}" for label, words in names.items() if words]
