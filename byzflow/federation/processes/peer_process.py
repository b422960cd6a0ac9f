"""A peer of a federation without a server, whose nodes are processes."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from itertools import chain
from typing import Any

from byzflow.actors.mailbox import Message
from byzflow.actors.ref import spawn
from byzflow.federation.network import protocol
from byzflow.federation.network.local import MAX_ROUNDS_AHEAD
from byzflow.federation.network.messages import NodeId
from byzflow.federation.network.protocol import Check
from byzflow.federation.network.tcp import MAX_RESENT_MESSAGES, Handler
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.processes.node_process import DEFAULT_DEADLINE_S, NEVER_CONNECTED, Follower, Outcome
from byzflow.federation.rounds.node_context import has_method
from byzflow.federation.rounds.schedule import RoundBarrier
from byzflow.federation.setup import make_aggregator


class Peer(Follower):
    """A node of a graph without a server: it trains, exchanges models with neighbours, and catches up if it is late.

    After a restart or a lost connection, a node may find f + 1 neighbours two or more rounds ahead. It then jumps to
    their round, sends nothing there, and continues from the aggregate of their models.
    """

    def __init__(self, deployment: Deployment, id: NodeId, **options: Any) -> None:
        super().__init__(deployment, id, **options)
        self._check_run({})
        self._done: set[NodeId] = set()
        self._early: dict[NodeId, deque[Message]] = {}
        """The last vectors that came too early, because this node was behind. It needs them where it jumps to."""

    def _list_message_checks(self, check_vector: Check) -> dict[str, Check | tuple[Check, Handler]]:
        return {
            self._resolve_message_type("half"): (check_vector, self._handle_vector),
            "done": (protocol.check_no_value, self._handle_done),
        }

    async def run(self) -> Outcome:
        """Take part in all rounds. Raises QuorumLost if too few neighbours connect or send."""
        total = self.deployment.total
        self._over = asyncio.get_running_loop().create_future()
        async with await spawn(lambda: self.deployment.node(self.id)) as self.node, self.network:
            self.on_open()
            try:
                await self._wait_for_quorum()
                if self._session is None:  # it has not jumped yet
                    self._run_program_from(0)
                await self._over
                await self._wait_for_neighbours_to_finish(total)
                if has_method(self.node, "trained"):
                    await self._save_final_model()
            finally:
                await self._cancel_tasks()
            return await self._make_outcome(total)

    async def _wait_for_neighbours_to_finish(self, total: int) -> None:
        """Stay for at most a deadline. A neighbour that was cut off lately may return for the last vectors."""
        receivers, senders = {*self.common.receivers(self.id, total)}, {*self.common.senders(self.id, total)}
        self.network.post(tuple(receivers), "done", None, total)
        deadline = self.common.rounds.deadline or DEFAULT_DEADLINE_S
        recent = time.monotonic() - deadline

        def is_expected(node: NodeId) -> bool:
            reason, since = self._since[node]
            return node in self.network.lines or (node in senders and reason != NEVER_CONNECTED and since > recent)

        await self._wait_until(lambda: not any(map(is_expected, receivers - self._done)), deadline)

    def _run_program_from(self, round: int, jumped: bool = False) -> None:

        async def session(barrier: RoundBarrier) -> None:
            context = self._make_context(barrier, make_aggregator(self.deployment.operator, self.common))
            context.jumped = round if jumped else None
            await self._select_program()(context)
            if not self._over.done():
                self._over.set_result(None)

        self._start_session(round, session, self.deployment.total)

    def _handle_vector(self, message: Message) -> None:
        mailbox, f = self.network.mailbox(self.id), self.common.f
        ahead = sorted(self.network.rounds.values(), reverse=True)
        target = min(ahead[f], self.deployment.total - 1) if len(ahead) > f else 0  # "done" comes with round = total
        if target >= mailbox.round + MAX_ROUNDS_AHEAD and not self._over.done():
            self.warn(f"{target - mailbox.round} rounds behind {f + 1} neighbours: on with round {target + 1}")
            mailbox.begin_round(target)
            for stored in chain.from_iterable(self._early.values()):
                if mailbox.accepts_round(stored.round or 0):
                    mailbox.deliver(stored)
            self._early.clear()
            self._run_program_from(target, jumped=True)
        elif (message.round or 0) > mailbox.round + MAX_ROUNDS_AHEAD:
            self._early.setdefault(message.sender, deque(maxlen=MAX_RESENT_MESSAGES)).append(message)
        mailbox.deliver(message)

    def _handle_done(self, message: Message) -> None:
        self._done.add(message.sender)
        self.changed.set()
