"""A peer that waits for no neighbour, in a deployment with `staleness`."""

import time
from dataclasses import replace
from functools import partial
from typing import Any

from byzflow.actors.mailbox import Message
from byzflow.federation.processes.async_context import AsyncContext
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.processes.node_process import DEFAULT_DEADLINE_S
from byzflow.federation.processes.peer_process import BasePeer
from byzflow.federation.round_report import RoundReport
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.rounds.schedule import RoundBarrier
from byzflow.peers.network.latest import LatestInbox
from byzflow.peers.network.local import MAX_ROUNDS_AHEAD
from byzflow.peers.network.messages import NodeId
from byzflow.transport.hub import HANDSHAKE_TIMEOUT_S, MAX_BACKOFF_S

CLOSING_MIXES = 2


class AsyncPeer(BasePeer):
    """An asynchronous peer: its program runs in an `AsyncContext`, which mixes the latest model of each neighbour."""

    _context_class = AsyncContext

    def __init__(self, deployment: Deployment, id: NodeId, **options: Any) -> None:
        super().__init__(deployment, id, **options)
        self._inbox = LatestInbox(deployment.staleness)
        self._context: AsyncContext | None = None

    def _make_context(self, barrier: RoundBarrier, aggregator: NodeAggregator | None = None) -> AsyncContext:
        context = super()._make_context(barrier, aggregator)
        assert isinstance(context, AsyncContext)
        self._context = context
        context.inbox = self._inbox
        context.repeats_last_round = self._wait_for_slow_neighbours
        context.is_rejoining = self._is_rejoining
        context.start_at(self.done)
        return context

    async def _run_rounds(self) -> None:
        await super()._run_rounds()
        await self._run_closing_mixes()

    async def _run_closing_mixes(self) -> None:
        """Mix without training, since each asynchronous peer's last model leans to the data that it heard last."""
        context = self._context
        if context is None or context.participant.byzantine:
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
        await self._save_if_due(total)

    def _have_all_reached(self, round: int) -> bool:
        present = self.network.lines.keys() & set(self.common.senders(self.id, round))
        return all(self._inbox.claimed_rounds.get(node, 0) >= round for node in present - self._done)

    def _complete_report(self, report: RoundReport) -> RoundReport:
        """Add the weights by age."""
        report = super()._complete_report(report)
        if self._context is not None and "weights" in self.deployment.operator.accepts:
            report = replace(report, sizes=self._context.usual_weights)  # so that being slow is no low share
        return report

    def _handle_vector(self, message: Message) -> None:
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
