"""The rounds of a `GossipPeer` with `compression`.

A connection delivers its messages in order, or ends. So a change need not name its base: each connection begins with a
whole model, and the receiver decodes every later message, even one that is too late for its round. A first model
travels only if its digest differs from the receiver's.

Coding runs on other threads than the network, whose heartbeats must go on.
"""

import asyncio
import hashlib
import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Any

import torch

from byzflow.actors.mailbox import Message
from byzflow.common.arrays.numerics import is_finite, view_bits
from byzflow.errors import NotWritten, WireError
from byzflow.peers.compression import Change, Encoder, decode_change, is_change, measure_distance, store_state
from byzflow.peers.loop_peer import FIRST, MIXED, LoopPeer, Offer
from byzflow.peers.mixer import Received
from byzflow.peers.module_state import State
from byzflow.peers.network.messages import NodeId
from byzflow.peers.network.protocol import Contract, check_digest
from byzflow.records.record import RoundRecord


@dataclass
class _Bases:
    """The models that the changes on one connection refer to."""

    received: State | None = None
    is_sent: bool = False
    """Whether the other end has this peer's `Encoder.sent`."""
    owes_first: bool = False
    """Whether the digest of the first model is all that the other end has."""


class CompressingPeer(LoopPeer):
    _slow_link_remedy = "raise timeout. A restart and unequal first models send whole models"

    def __init__(self, *arguments: Any, bits: int, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.state = self._first = store_state(self.state)
        self._own_offer = Offer(FIRST, self._first)
        digest = hashlib.sha256()
        for vector in self._first:
            digest.update(vector.numpy().data)
        self._first_digest = digest.hexdigest()
        self._encoder = Encoder(self._first, bits)
        self._bases: dict[NodeId, _Bases] = {}
        self._last_move = 0.0
        self._disk_error: NotWritten | None = None

    async def end_mix(self, received: Received, state: State, record: RoundRecord) -> RoundRecord:
        models = state.parameters.numpy(), received.start.parameters.numpy()
        self._last_move = await asyncio.to_thread(measure_distance, *models)
        return await super().end_mix(received, state, record)

    async def _publish_offer(self, own: Offer) -> Offer:
        if own.state is None:
            return await super()._publish_offer(own)
        state, change = await asyncio.to_thread(self._encode_state, own.state)
        self._own_offer = own = own._replace(state=state)
        receivers = self._offers.keys() - self._leavers
        if change is not None:
            holders = {node for node in receivers & self._bases.keys() if self._bases[node].is_sent}
            self.network.post(tuple(holders), own.type, list(change), self._round)
            receivers -= holders
        self._send_offer(receivers, own, self._round)
        return own

    def _encode_state(self, state: State) -> tuple[State, Change | None]:
        """Peers whose first models differed begin from a whole one, so that untrained numbers keep their bits."""
        start = self.state.parameters
        is_first = self._encoder.sent is self._first
        if is_first and is_finite(state.parameters) and not torch.equal(view_bits(start), view_bits(self._first[0])):
            return self._encoder.restart(state), None
        norms = measure_distance(state.parameters.numpy(), start.numpy()), self._last_move
        return self._encoder.encode(state, max(filter(math.isfinite, norms), default=0.0))

    def _send_offer(self, receivers: Collection[NodeId], offer: Offer, round: int) -> None:
        if offer.type == FIRST:
            self.network.post(tuple(receivers), FIRST, self._first_digest, round)
        else:
            super()._send_offer(receivers, offer, round)
        for node in self._bases.keys() & receivers:
            bases = self._bases[node]
            bases.owes_first = offer.type == FIRST
            bases.is_sent |= offer.type not in (FIRST, MIXED) and offer.state is self._encoder.sent

    def _check_state(self, contract: Contract, value: Any) -> str | None:
        if is_change(value, self.state) or check_digest(contract, value) is None:
            return None
        return super()._check_state(contract, value)

    async def _receive_offer(self, message: Message) -> None:
        node = message.sender
        bases = self._bases[node]
        if isinstance(message.value, str):
            self._compare_digests(message, bases)
            return
        try:
            state = await asyncio.to_thread(_decode_offer, message, bases)
        except WireError as fault:
            self.network.disconnect(node, str(fault))
            return
        except NotWritten as error:
            self._disk_error = error
            self.changed.set()
            return
        self._keep_offer(replace(message, value=state))

    def _compare_digests(self, message: Message, bases: _Bases) -> None:
        """Take this peer's first model for an equal one. Otherwise both ends send theirs."""
        is_equal = message.value == self._first_digest
        if bases.owes_first and not is_equal:
            super()._send_offer([message.sender], Offer(FIRST, self._first), 0)
        bases.is_sent |= bases.owes_first
        bases.owes_first = False
        if is_equal:
            bases.received = self._first
        if is_equal or self._round:
            self._keep_offer(replace(message, type=FIRST, value=self._first, round=0))

    def _list_absent(self) -> set[NodeId]:
        """Each wait asks for these, so it ends with an error of a decoding thread."""
        if self._disk_error is not None:
            raise self._disk_error
        return super()._list_absent()

    def _on_connect(self, node: NodeId) -> None:
        self._bases[node] = _Bases()
        super()._on_connect(node)

    def _on_disconnect(self, node: NodeId, reason: str) -> None:
        self._bases.pop(node, None)
        super()._on_disconnect(node, reason)


def _decode_offer(message: Message, bases: _Bases) -> State | None:
    """Return the offered state, and keep it as the next base unless its sender does not."""
    if message.value is None:
        return None
    if len(message.value) != len(Change._fields):
        state = store_state(State(*message.value))
    elif bases.received is None:
        raise WireError("it sent a change of a model that has not arrived here")
    else:
        state = decode_change(bases.received, Change(*message.value))
    if message.type != MIXED and is_finite(state.parameters):
        bases.received = state
    return state
