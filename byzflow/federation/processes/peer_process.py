"""A peer of a federation without a server, whose nodes are processes."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any

from byzflow.actors.mailbox import Message
from byzflow.actors.ref import spawn
from byzflow.federation import programs
from byzflow.federation.network import protocol
from byzflow.federation.network.local import AHEAD
from byzflow.federation.network.messages import NodeId
from byzflow.federation.network.protocol import Check
from byzflow.federation.network.tcp import LAST, Handler
from byzflow.federation.processes.node_process import LONGEST, Deployment, Follower, Outcome
from byzflow.federation.rounds.schedule import RoundBarrier


class Peer(Follower):
    """A node of a graph without a server: it trains, exchanges models with neighbours, and catches up if it is late.

    After a restart or a lost connection, a node may find f + 1 neighbours two or more rounds ahead. It then jumps to
    their round, sends nothing there, and continues from the aggregate of their models.
    """

    def __init__(self, deployment: Deployment, id: NodeId, **options: Any) -> None:
        super().__init__(deployment, id, **options)
        self._done: set[NodeId] = set()
        self._early: dict[NodeId, deque[Message]] = {}
        """The last vectors that came too early, because this node was behind. It needs them where it jumps to."""

    def _accepts(self, vector: Check) -> dict[str, Check | tuple[Check, Handler]]:
        return {
            self._types("half"): (vector, self._vector_came),
            "done": (protocol.nothing, self._done_came),
        }

    async def run(self) -> Outcome:
        """Take part in all rounds. Raises QuorumLost if too few neighbours connect or send."""
        total = self.deployment.total
        self._over = asyncio.get_running_loop().create_future()
        async with await spawn(lambda: self.deployment.node(self.id)) as self.node, self.network:
            self.on_open()
            try:
                await self._gathered()
                if self._session is None:  # it has not jumped yet
                    self._live(0)
                await self._over
                near = {*self.common.receivers(self.id, total)}
                self.network.post(tuple(near), "done", None, total)
                await self._until(
                    lambda: near & self.network.lines.keys() <= self._done, self.common.rounds.deadline or LONGEST
                )
                await self.network.flush(1.0)
                await self._save_model(self.node, total)
            finally:
                await self._cancelled()
            return await self._outcome(total)

    def _live(self, round: int, jumped: bool = False) -> None:
        """Run the program from this round on."""

        async def session(barrier: RoundBarrier) -> None:
            context = self._context(barrier, self._aggregator("own"))
            context.jumped = round if jumped else None
            await (self.deployment.program or programs.peer)(context)
            if not self._over.done():
                self._over.set_result(None)

        self._begin(round, session, self.deployment.total)

    def _vector_came(self, message: Message) -> None:
        mailbox, f = self.network.mailbox(self.id), self.common.f
        ahead = sorted(self.network.rounds.values(), reverse=True)
        place = min(ahead[f], self.deployment.total - 1) if len(ahead) > f else 0  # "done" comes with round = total
        if place >= mailbox.round + AHEAD and not self._over.done():
            self.warn(f"{place - mailbox.round} rounds behind {f + 1} neighbours: on with round {place + 1}")
            mailbox.begin(place)
            for each in (each for early in self._early.values() for each in early if mailbox.near(each.round or 0)):
                mailbox.deliver(each)
            self._early.clear()
            self._live(place, jumped=True)
        elif (message.round or 0) > mailbox.round + AHEAD:
            self._early.setdefault(message.sender, deque(maxlen=LAST)).append(message)
        mailbox.deliver(message)

    def _done_came(self, message: Message) -> None:
        self._done.add(message.sender)
        self.changed.set()
