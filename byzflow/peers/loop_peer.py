"""The rounds of a `GossipPeer`. Its user begins each one, so their number is unknown, and nothing here trains.

Each peer sends one state a round to all others: FIRST in round 0, then TRAINED, and DONE once its loop has ended.
The first round with more than f DONE is the last. All peers take the median of that round, and so end with one model.
A peer that connects later gets MIXED, the model from which the sender's next round starts.
Before any state, each peer sends RESUMED: the mixes of its save, and once it has joined, the number that it has taken.
"""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from itertools import combinations
from logging import getLogger
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor

from byzflow.actors.mailbox import Message
from byzflow.errors import ActorError, FederationError, QuorumLost
from byzflow.peers.catch_up import compute_median_state, find_agreed_round, find_run_progress
from byzflow.peers.first_model import choose_first_state
from byzflow.peers.links import CONNECT_GRACE_S, NEVER_CONNECTED, Address, LinkedNode, format_url, resolve_key_folder
from byzflow.peers.mixer import Received
from byzflow.peers.module_state import ModuleState, State
from byzflow.peers.network.local import FIRST_WAIT_WARNING_S
from byzflow.peers.network.messages import NodeId
from byzflow.peers.network.protocol import MAX_ROUND, Contract, check_no_value
from byzflow.peers.network.tcp import EARLIER_RUN, TcpNetwork
from byzflow.peers.notices import NOTICE, PLAN, Notice, Notices, check_notice, check_plan, is_unchanged
from byzflow.records.record import RoundRecord
from byzflow.topology.graph import Topology
from byzflow.transport.handshake import OtherTerms
from byzflow.transport.hub import MAX_BACKOFF_S, Unreachable
from byzflow.transport.quota import UNTRUSTED
from byzflow.verdicts.hosts import PEER
from byzflow.verdicts.pace import MIN_DELAY_S, StepTimes

log = getLogger("byzflow")
FIRST, TRAINED, DONE, MIXED = STATE_TYPES = ("first", "trained", "done", "mixed")
LEAVING = "leaving"
RESUMED = "resumed"
FINISHED_EARLY = "it had finished its training, so the later mixes lack its data"
MAX_TIMEOUTS = 2  # in a row; then a late peer must first show that it is fast enough


class LoopContract(Contract):
    _remedy = "it must be the same at all peers"


class Offer(NamedTuple):
    type: str
    state: State | None
    """None from a peer that is too late for the round."""
    time: float = 0.0


class _Progress(NamedTuple):
    """The latest round of a sender that is behind, and when its offer arrived."""

    round: int = -1
    time: float = -math.inf


class LoopPeer(LinkedNode):
    """The stages of a peer. Await them one at a time, while the network is open. Each result is in `state`.

    `join` comes first, and `finish` last. A round begins with `exchange`. If that returns models, `end_mix` follows.
    """

    _slow_link_remedy = 'raise timeout, or pass compression="int4" at all peers'
    _has_logged_arrival = False

    def __init__(
        self,
        id: int,
        addresses: Mapping[NodeId, Address],
        contract: Contract,
        state: State,
        *,
        f: int,
        timeout: float,
        keys: str | Path | None,
    ) -> None:
        super().__init__(id, addresses, addresses, log.info, log.warning)
        self.state = state
        self.is_over = False
        self.unfinished: list[NodeId] = []
        """The peers that still trained when the run ended."""
        self.finished: list[NodeId] = []
        """The peers whose loops had ended in the latest round."""
        self.has_uncertain_result = False
        """Whether the last median lacked a model that may have reached other peers, and changed theirs."""
        self.earlier_mixes = 0
        """Those before all peers were resumed. The rounds on the wire begin anew."""
        self._resumed: dict[NodeId, int] = {}  # as the other peers claim them
        self._round = 0  # the next one to finish
        self._own_offer: Offer | None = Offer(FIRST, state)
        self._offers: dict[NodeId, dict[int, Offer]] = {node: {} for node in self._since}
        self._stalled: set[NodeId] = set()
        self._timeouts = Counter[NodeId]()
        self._offer_times: dict[NodeId, float] = {}
        self._progress = dict.fromkeys(self._since, _Progress())
        self._round_end = time.monotonic()
        self._training_s = 0.0
        self._has_trained = False
        self._times = StepTimes()
        self.notices = Notices(id, f)
        self._leavers: set[NodeId] = set()
        self._mismatches: dict[NodeId, str] = {}
        self._dial_reasons: dict[NodeId, str] = {}
        self._f = f
        self.quorum = max(1, min(2 * f, len(self._offers) - f))
        self._timeout = timeout
        self.network = self._make_network(id, contract, keys)

    @property
    def finished_mixes(self) -> int:
        """Those of the run, which this peer may have joined late."""
        return self.earlier_mixes + max(self._round - 1, 0)

    async def join(self, module: ModuleState, first_buffers: str, last_start: int) -> None:
        """Agree on a first model and on `earlier_mixes`, or catch up with a run that has begun.

        `last_start` stands for the earlier mixes of such a run if its peers do not agree on them.
        """
        await self._wait_for_peers()
        oldest = {node: min(offers.items()) for node, offers in self._offers.items() if offers}
        started = {node: (round, offer) for node, (round, offer) in oldest.items() if offer.type != FIRST}
        if len(started) > self._f:
            self._round = find_run_progress((round for round, _ in started.values()), self._f)
            claims = [claim for node, claim in self._resumed.items() if node in started]
            self.earlier_mixes = find_agreed_round(claims, self._f, last_start)
            self.say(f"the run has begun: continuing after round {self.earlier_mixes + self._round}")
            state = await self._compute_median([offer for _, offer in started.values()])
        else:
            claims = [self.earlier_mixes, *self._resumed.values()]
            self.earlier_mixes = find_agreed_round(claims, self._f, self.earlier_mixes)
            others = [offer.state for _, offer in oldest.values() if offer.state]
            state = await asyncio.to_thread(choose_first_state, module, self.state, others, self._f, first_buffers)
        self.network.post(tuple(self._offers), RESUMED, self.earlier_mixes, 0)
        self._end_round(state)

    async def exchange(self, state: State, type: str = TRAINED) -> Received | None:
        """Return the models to mix with this one. If the peer follows the others instead, the round ends with None."""
        self._training_s = time.monotonic() - self._round_end
        self._has_trained = not is_unchanged(state.parameters, self.state.parameters)
        offers = await self._exchange_offers(Offer(type, state))
        done = self._leavers | {node for node, offer in offers.items() if offer.type == DONE}
        self.finished = sorted(done)
        self.is_over = len(done) > self._f or done >= offers.keys()
        is_behind = offers[self.id].state is None or sum(offer.type == MIXED for offer in offers.values()) > self._f
        if self.is_over or is_behind or type == DONE:
            self.has_uncertain_result = self.is_over and self._is_any_arriving() and _do_models_differ(offers.values())
            self._end_round(await self._compute_median(offers.values()))
            if self.is_over:
                self.unfinished = sorted(node for node, offer in offers.items() if offer.type == TRAINED)
                self.network.post(tuple(self._offers), LEAVING, None, self._round)
            return None
        trained = {node: offer.state for node, offer in offers.items() if offer.state and offer.type == TRAINED}
        for node in trained:
            del self._timeouts[node]
        missing = tuple(node for node in self._offers if node not in offers)
        following = tuple(node for node in offers if node not in trained)
        return Received(self.id, self.finished_mixes, self.state, trained, missing, following)

    async def wait_for_models(self, nodes: Collection[NodeId]) -> dict[NodeId, State]:
        """Return the trained models of these peers, before `exchange`. They wait for this one from their own on."""

        def list_awaited() -> set[NodeId]:
            return self._list_awaited().intersection(nodes)

        await self._wait_until(lambda: not list_awaited() or not self._list_absent() >= set(nodes), self._timeout)
        if not await self._wait_until(lambda: not list_awaited(), self._timeout / 2):
            late = ", ".join(f"node {node}" for node in list_awaited())
            self.warn(f"attacking without the model of {late}: if that is an attacker too, list it in attackers")
        offers = {node: self._offers[node].get(self._round) for node in nodes}
        return {node: offer.state for node, offer in offers.items() if offer and offer.state and offer.type == TRAINED}

    async def end_mix(self, received: Received, state: State, record: RoundRecord) -> RoundRecord:
        """End the round with the mixed state. Return the mixer's record, with what the connections have shown."""
        self._end_round(state)
        receivers = self.network.lines.keys() - self._leavers
        for node, notice in self.notices.update(record, receivers, self._has_trained).items():
            self.network.post([node], NOTICE, list(notice), received.round - self.earlier_mixes)
        absent = self._explain_missing(received.missing) | dict.fromkeys(self.finished, FINISHED_EARLY)
        basis = record.basis.copy()
        if "loss" in basis:
            basis["is_loss_of_sites"] = True
        if delays := self._times.summarize(min(MIN_DELAY_S, self._timeout)):
            basis |= delays
            basis["host"] = PEER.name
        facts: dict[str, Any] = {"absent": absent, "missing": tuple(absent), **self._measure_traffic()}
        connected = record.connected or self.network.linked
        record = self.notices.add_findings(record)
        return replace(record, connected=connected, refused=self._pop_new_refusals(), basis=basis, **facts)

    async def finish(self, state: State) -> None:
        """Follow the peers that still train, until the run is over."""
        while not self.is_over:
            await self.exchange(state, DONE)
            state = self.state

    def _make_network(self, id: int, contract: Contract, keys: str | Path | None) -> TcpNetwork:
        """Of two peers, the later one in the list dials the other."""
        nodes = tuple(self._addresses)
        urls = {node: format_url(str(at.host), at.port or 0) for node, at in self._addresses.items()}
        own = self._addresses[id]
        accepts: dict[str, Any] = dict.fromkeys(STATE_TYPES, (self._check_state, self._receive_offer))
        accepts[LEAVING] = check_no_value, self._note_leaver
        accepts[NOTICE] = check_notice, self._keep_notice
        accepts[RESUMED] = _check_mixes, self._keep_resumed
        accepts[PLAN] = check_plan, self._keep_plan
        network = TcpNetwork(
            id,
            Topology(nodes, tuple(combinations(nodes, 2))),
            contract,
            accepts,
            listen=None if id == nodes[-1] else format_url(own.bind_host, own.port or 0),
            dial={node: urls[node] for node in nodes[:id]},
            names={f"node-{node}": node for node in nodes},
            keys=resolve_key_folder(keys),
            linger=self._timeout,
            frame_timeout=self._timeout,
        )
        network.on_link = self._on_connect
        network.on_end = self._on_disconnect
        network.on_trouble = self._on_dial_error
        network.on_mismatch = self._on_mismatch
        network.is_done_with = lambda node: self.is_over or node in self._leavers
        return network

    async def _wait_for_peers(self) -> None:
        def have_all_answered() -> bool:
            return self._mismatches.keys() >= self._list_absent()

        def is_decided() -> bool:
            training = sum(any(offer.type != FIRST for offer in offers.values()) for offers in self._offers.values())
            can_catch_up = training > self._f and self._has_quorum()
            return have_all_answered() or can_catch_up or len(self._mismatches) > self._f

        began = time.monotonic()
        remaining = self._timeout - FIRST_WAIT_WARNING_S
        if not await self._wait_until(is_decided, min(self._timeout, FIRST_WAIT_WARNING_S)) and remaining > 0:
            self.warn(f"waiting up to {remaining:g} s more for {self._describe_absent()}")
            await self._wait_until(is_decided, remaining)
        if is_decided():  # the others may be in the pause between two dials
            await self._wait_until(have_all_answered, min(self._timeout / 2, MAX_BACKOFF_S + CONNECT_GRACE_S))
        if len(self._mismatches) > self._f:
            node, reason = next(iter(self._mismatches.items()))
            raise FederationError(f"node {self.id} differs from {len(self._mismatches)} peers. Node {node}: {reason}")
        await self._wait_for_quorum(began)
        if self._list_absent():
            self.warn(f"starting without {self._describe_absent()}")

    async def _exchange_offers(self, own: Offer) -> dict[NodeId, Offer]:
        """Send an offer, and return those of its round. A peer that is behind f + 1 others skips to their round."""
        progress = find_run_progress((max(offers, default=0) for offers in self._offers.values()), self._f)
        if progress > self._round or len(self._leavers) > self._f:
            self.warn("this peer missed a round, and takes the model of the others: if it is slow, raise their timeout")
            self._round = max(progress, self._round)
            own = Offer(own.type, None)
        own = await self._publish_offer(own)
        began = time.monotonic()
        await self._wait_for_offers(lambda: self._has_quorum() and not self._list_awaited())
        await self._wait_for_quorum(began)
        late: set[Any] = self._list_awaited()
        for node in late:
            line = f"node {node} sent no model within timeout={self._timeout:g} s: going on without it"
            if arrival := self.network.describe_arrival(node):
                line += f". Its model is still arriving, {arrival}: {self._slow_link_remedy}"
            self.warn(line)
            self._stalled.add(node)
            self._timeouts[node] += 1
        received = {node: offers[self._round] for node, offers in self._offers.items() if self._round in offers}
        offers = {self.id: own, **received}
        waits: dict[Any, float] = {node: max(offer.time - began, 0.0) for node, offer in offers.items()}
        self._times.add_step(began, time.monotonic() - began, waits, late)
        return offers

    async def _publish_offer(self, own: Offer) -> Offer:
        """Send an offer to all peers, and return it as they get it."""
        self._own_offer = own
        self._send_offer(self._offers.keys() - self._leavers, own, self._round)
        return own

    async def _wait_for_offers(self, is_complete: Callable[[], bool]) -> None:
        """Wait for one timeout at most. The first long wait for models on their way logs their progress."""
        first_s = min(self._timeout, FIRST_WAIT_WARNING_S)
        if await self._wait_until(is_complete, first_s) or first_s == self._timeout:
            return
        if self._is_any_arriving() and not self._has_logged_arrival:
            self._has_logged_arrival = True
            self.warn(f"waiting for {self._describe_absent()}. If the time runs out, {self._slow_link_remedy}")
        await self._wait_until(is_complete, self._timeout - first_s)

    async def _wait_for_quorum(self, began: float) -> None:
        """Raise QuorumLost unless enough peers have answered since `began`, or are connected and catch up.

        A faulty peer can send to this one at once, and let others wait. Each of their rounds then takes a timeout
        besides their training. They have only so many rounds to go, so this wait ends.
        """

        def is_decided() -> bool:
            return self._has_quorum() or len(self.network.lines.keys() | self._leavers) < self.quorum

        while not is_decided():
            progress = max([began, *(self._progress[node].time for node in self._list_absent())])
            remaining = progress + 2 * self._timeout - time.monotonic()
            if remaining <= 0:
                break
            await self._wait_until(is_decided, remaining)
        if not self._has_quorum():
            remedy = self._slow_link_remedy if self._is_any_arriving() else "start them, or raise timeout"
            raise QuorumLost(
                f"node {self.id} needs {self.quorum} other peers within timeout={self._timeout:g} s, and lacks "
                f"{self._describe_absent()}: {remedy}"
            )

    def _end_round(self, state: State) -> None:
        self.state = state
        self._own_offer = None
        self._round += 1
        self._round_end = time.monotonic()
        for node, offers in self._offers.items():
            self._offers[node] = {round: offer for round, offer in offers.items() if round >= self._round}

    async def _compute_median(self, offers: Collection[Offer]) -> State:
        states = [offer.state for offer in offers if offer.state]
        return await asyncio.to_thread(compute_median_state, states, self.state, self._f)

    def _list_absent(self) -> set[NodeId]:
        return {node for node, offers in self._offers.items() if max(offers, default=-1) < self._round}

    def _list_awaited(self) -> set[NodeId]:
        return self._list_absent().intersection(self.network.lines) - self._stalled - self._leavers

    def _is_any_arriving(self) -> bool:
        return any(map(self.network.describe_arrival, self._list_absent()))

    def _has_quorum(self) -> bool:
        return len(self._offers) - len(self._list_absent() - self._leavers) >= self.quorum

    def _describe_absent(self) -> str:
        return ", ".join(f"node {node} ({cause})" for node, cause in self._explain_missing(self._list_absent()).items())

    def _explain_missing(self, missing: Iterable[NodeId]) -> dict[NodeId, str]:
        """A refusal explains more than the time of absence. A refused certificate does not tell its sender."""
        reasons = super()._explain_missing(missing)
        refusals = self._dial_reasons | self._mismatches
        has_untrusted = any(UNTRUSTED in kinds for kinds in self.network.refused.values())
        for node in reasons:
            if node in refusals:
                reasons[node] = refusals[node]
            elif has_untrusted and self._since[node][0] == NEVER_CONNECTED:
                reasons[node] += "; it may be the peer whose certificate is not trusted here (byzflow keys trust)"
        return reasons

    def _send_offer(self, receivers: Collection[NodeId], offer: Offer, round: int) -> None:
        self.network.post(tuple(receivers), offer.type, offer.state and offer.state.list_vectors(), round)

    def _check_state(self, contract: Contract, value: Any) -> str | None:
        match value:
            case None:
                return None
            case [Tensor(), Tensor()] | [Tensor(), Tensor(), Tensor()]:
                own = self.state.list_vectors()
                if [(part.shape, part.dtype) for part in value] == [(part.shape, part.dtype) for part in own]:
                    return None
        return "not the arrays of this model"

    async def _receive_offer(self, message: Message) -> None:
        self._keep_offer(message)

    def _keep_offer(self, message: Message) -> None:
        """Keep a sender's last two rounds: it can be one ahead of a peer that it waits for."""
        node = message.sender
        latest = message.round or 0
        now = time.monotonic()
        if node in self._leavers:  # it has begun another run
            return
        offers = {round: offer for round, offer in self._offers[node].items() if latest - 1 <= round <= latest}
        if latest >= self._round:
            offers[latest] = Offer(message.type, message.value and State(*message.value), now)
        self._offers[node] = offers
        if self._progress[node].round < latest < self._round:
            self._progress[node] = _Progress(latest, now)
        epoch_s = now - self._offer_times.get(node, -math.inf)
        self._offer_times[node] = now
        if self._timeouts[node] < MAX_TIMEOUTS or epoch_s < self._training_s + self._timeout:
            self._stalled.discard(node)
        self.changed.set()

    def _keep_notice(self, message: Message) -> None:
        self.notices.received[message.sender] = Notice(*message.value)

    def _keep_plan(self, message: Message) -> None:
        self.notices.plans[message.sender] = message.value

    def _keep_resumed(self, message: Message) -> None:
        self._resumed[message.sender] = message.value

    def _note_leaver(self, message: Message) -> None:
        if self._round or self._offers[message.sender]:  # else it ends an earlier run at the same addresses
            self._leavers.add(message.sender)
            self.changed.set()

    def _has_finished(self, node: NodeId) -> bool:
        is_new = not self._round and not self._offers[node]
        return is_new or self.is_over or node in self._leavers or super()._has_finished(node)

    def _on_connect(self, node: NodeId) -> None:
        super()._on_connect(node)
        self._mismatches.pop(node, None)
        self._dial_reasons.pop(node, None)
        self.notices.received.pop(node, None)
        if self.is_over or node in self._leavers:
            return
        self.network.post([node], RESUMED, self.earlier_mixes, 0)
        if node in self.notices.sent:  # before any model, so that the next mix knows it
            self.network.post([node], NOTICE, list(self.notices.sent[node]), max(self._round - 1, 0))
        if self._round:
            self._send_offer([node], Offer(MIXED, self.state), self._round - 1)
        elif self.notices.planned_mixes is not None:
            self.network.post([node], PLAN, self.notices.planned_mixes, 0)
        if self._own_offer is not None:
            self._send_offer([node], self._own_offer, self._round)

    def _on_mismatch(self, node: NodeId, reason: str) -> None:
        self._mismatches[node] = reason
        self.changed.set()

    def _on_dial_error(self, url: str, error: ActorError, pause: float) -> None:
        """Peers start in any order, so only a refusal or a problem with keys is worth a warning."""
        node = self._find_node(url)
        reason = str(error)
        if isinstance(error, OtherTerms):
            self._on_mismatch(node, reason)
        is_unanswered = isinstance(error, Unreachable) or reason == self._since[node][0]
        if is_unanswered and self._since[node][0] == NEVER_CONNECTED:
            self._dial_reasons.setdefault(node, reason)  # an earlier refusal explains more
        if is_unanswered or self.is_over or node in self._leavers:
            return
        self._dial_reasons[node] = reason
        if not reason.endswith(EARLIER_RUN) and self._dial_errors.should_log((url, reason)):
            self.warn(f"node {node}: {reason}")


def _check_mixes(contract: Contract, value: Any) -> str | None:
    return None if type(value) is int and 0 <= value < MAX_ROUND else "no number of mixes"


def _do_models_differ(offers: Iterable[Offer]) -> bool:
    models = [offer.state.parameters for offer in offers if offer.state]
    return not all(model.equal(models[0]) for model in models[1:])
