"""A peer of a federation without a server, whose nodes are processes."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import Any

from byzflow.actors.mailbox import Message
from byzflow.actors.ref import spawn
from byzflow.federation.processes.async_context import AsyncContext
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.processes.node_process import (
    DEFAULT_DEADLINE_S,
    CatchUpContext,
    Follower,
    Outcome,
)
from byzflow.federation.processes.peer_checkpoint import PeerCheckpoint
from byzflow.federation.round_report import RoundReport
from byzflow.federation.rounds.node_context import has_method
from byzflow.federation.rounds.schedule import RoundBarrier
from byzflow.federation.runtime.checkpoint import keep_earlier_checkpoint
from byzflow.federation.setup import make_aggregator
from byzflow.peers.catch_up import find_run_progress
from byzflow.peers.links import NEVER_CONNECTED
from byzflow.peers.network import protocol
from byzflow.peers.network.latest import LatestInbox
from byzflow.peers.network.local import MAX_ROUNDS_AHEAD
from byzflow.peers.network.messages import NodeId
from byzflow.peers.network.protocol import Check
from byzflow.peers.network.tcp import MAX_RESENT_MESSAGES, Handler
from byzflow.transport.hub import HANDSHAKE_TIMEOUT_S, MAX_BACKOFF_S

CLOSING_MIXES = 2


class Peer(Follower):
    """A node of a graph without a server: it trains, exchanges models with neighbours, and catches up if it is late.

    After a restart or a lost connection, a node may find f + 1 neighbours two or more rounds ahead. It then jumps to
    their round, sends nothing there, and continues from the aggregate of their models.

    With `staleness` in the deployment, the same program runs in an `AsyncContext`, and waits for no neighbour.
    """

    def __init__(self, deployment: Deployment, id: NodeId, **options: Any) -> None:
        super().__init__(deployment, id, **options)
        self._check_run({})
        self._done: set[NodeId] = set()
        self._early: dict[NodeId, deque[Message]] = {}
        """The last vectors that came too early, because this node was behind. It needs them where it jumps to."""
        self._aggregator = make_aggregator(deployment.operator, self.common)  # its memory outlasts each jump
        self._checkpoint = PeerCheckpoint(deployment, id, self._aggregator, self._writer, self.warn)
        self.done = self._checkpoint.rounds
        self._inbox = LatestInbox(deployment.staleness)
        self._context: CatchUpContext | None = None
        if deployment.staleness:
            self._context_class = AsyncContext

    def _list_message_checks(self, check_vector: Check) -> dict[str, Check | tuple[Check, Handler]]:
        handler = self._keep_latest_vector if self.deployment.staleness else self._handle_vector
        return {
            self._resolve_message_type("half"): (check_vector, handler),
            "done": (protocol.check_no_value, self._handle_done),
        }

    async def run(self) -> Outcome:
        """Take part in all rounds. Raises QuorumLost if too few neighbours connect or send."""
        total = self.deployment.total
        self._over = asyncio.get_running_loop().create_future()
        async with await spawn(lambda: self.deployment.node(self.id)) as self.node:
            if self.done:
                await self._resume()
            async with self.network:
                keep_earlier_checkpoint(self._checkpoint.settings, self.warn)
                self.on_open()
                try:
                    if self.done < total:
                        await self._wait_for_quorum()
                        if self._session is None:  # it has not jumped yet
                            self._run_program_from(self.done)
                        await self._over
                        await self._run_closing_mixes()
                    await self._wait_for_neighbours_to_finish(total)
                    self.check_training()
                    if has_method(self.node, "trained"):
                        await self._save_final_model()
                finally:
                    await self._cancel_tasks()
                return await self._make_outcome(max(total, self.done))

    async def _resume(self) -> None:
        await self._checkpoint.restore_node(self.node)
        self.network.mailbox(self.id).begin_round(self.done)
        self.say(f"resumed from {self._checkpoint.settings.file}: {self.done} rounds are done")
        if self.deployment.staleness or self.id not in self.common.contributors:
            return
        # If all peers were stopped, some have saved one round less, and would wait for ever for this one's vector.
        model = await self.node.get_parameters() if has_method(self.node, "get_parameters") else None
        self.network.post(self.common.receivers(self.id, self.done - 1), "half", model, self.done - 1)

    async def _run_closing_mixes(self) -> None:
        """Mix without training, since each asynchronous peer's last model leans to the data that it heard last."""
        context = self._context
        if not isinstance(context, AsyncContext) or context.participant.byzantine:
            return
        if self.deployment.program is not None or self._training_error:
            return
        total = self.deployment.total
        end = time.monotonic() + (self.common.rounds.patience or DEFAULT_DEADLINE_S)
        for t in range(total, total + CLOSING_MIXES):
            if (own := await context.model()) is None:
                return
            if context.contributes:
                self.network.post(context.receivers(t), "half", own, t)
            await self._wait_until(partial(self._have_all_reached, t), end - time.monotonic())
            await context.mix_final_models(t, own)
        await self._checkpoint.save_if_due(self.node, total)

    def _have_all_reached(self, round: int) -> bool:
        present = self.network.lines.keys() & set(self.common.senders(self.id, round))
        return all(self._inbox.claimed_rounds.get(node, 0) >= round for node in present - self._done)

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
            self._context = context = self._make_context(barrier, self._aggregator)
            context.jumped = round if jumped else None
            if isinstance(context, AsyncContext):
                context.inbox = self._inbox
                context.repeats_last_round = self._wait_for_slow_neighbours
                context.is_rejoining = self._is_rejoining
                context.start_at(round)
            await self._select_program()(context)
            if not self._over.done():
                self._over.set_result(None)

        self._start_session(round, session, self.deployment.total)

    async def _on_round_end(self, number: int, seconds: float) -> None:
        await super()._on_round_end(number, seconds)
        if not self._training_error:
            await self._checkpoint.save_if_due(self.node, number + 1)

    def _complete_report(self, report: RoundReport) -> RoundReport:
        """Add the evidence, which a round with a stand-in for the aggregator lacks, and the weights by age."""
        findings = self._aggregator.judge_nodes(self.common.senders(self.id, report.round))
        if findings.suspects is not None:
            report = replace(report, **findings._asdict())
        if isinstance(self._context, AsyncContext) and "weights" in self.deployment.operator.accepts:
            report = replace(report, sizes=self._context.usual_weights)  # so that being slow is no low share
        return report

    def _keep_latest_vector(self, message: Message) -> None:
        if not self._inbox.put(message):
            self.network.mailbox(self.id).count_refusal(message.sender, "too many types")
        self.changed.set()

    def _can_join_run(self) -> bool:
        return len(self._inbox.claimed_rounds) > self.common.f

    def _is_rejoining(self) -> bool:
        """Return whether a neighbour is ahead, and the others, with which this node could catch up, may still dial."""
        round = self.network.mailbox(self.id).round
        connected = [node for node in self.common.senders(self.id, round) if node in self.network.lines]
        if len(connected) > self.common.f:
            return False
        recent = time.monotonic() - MAX_BACKOFF_S - HANDSHAKE_TIMEOUT_S
        new = [node for node in connected if self._since[node][1] > recent]
        return any(self._inbox.claimed_rounds.get(node, 0) >= round + MAX_ROUNDS_AHEAD for node in new)

    async def _wait_for_slow_neighbours(self) -> bool:
        """Return whether to repeat the last round, because more than f neighbours still train and have sent again.

        A peer that is faster than all but f others would else leave with little of their data, and take its own along.
        """
        f = self.common.f
        last_round = self.deployment.total - 1
        senders = self.common.senders(self.id, last_round)

        def list_training() -> set[NodeId]:
            present = {node for node in senders if node in self.network.lines} - self._done
            return {node for node in present if self._inbox.claimed_rounds.get(node, 0) < last_round}

        def has_new_models() -> bool:
            return len(list_training() & self._inbox.new_senders) > f

        await self._wait_until(lambda: len(list_training()) <= f or has_new_models(), self.common.rounds.patience)
        if not has_new_models():
            return False
        self._events.clear()  # the report is that of the last repetition
        return True

    def _handle_vector(self, message: Message) -> None:
        mailbox, f = self.network.mailbox(self.id), self.common.f
        progress = find_run_progress(self.network.rounds.values(), f)
        target = min(progress, self.deployment.total - 1)  # "done" comes with round = total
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

    def _has_finished(self, node: NodeId) -> bool:
        return node in self._done or super()._has_finished(node)

    def _handle_done(self, message: Message) -> None:
        self._done.add(message.sender)
        self.changed.set()
