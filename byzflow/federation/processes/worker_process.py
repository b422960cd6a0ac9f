"""The worker of a star whose nodes are processes."""

import asyncio
import time
from typing import Any

from byzflow.actors.mailbox import Message
from byzflow.actors.ref import spawn
from byzflow.errors import CutShort
from byzflow.federation.nodes import LearnerNode
from byzflow.federation.processes.buffers import BUFFERS, SharedBuffers
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.processes.node_process import Follower, Outcome, format_dial_hints
from byzflow.federation.rounds.node_context import NodeEvent
from byzflow.federation.rounds.schedule import RoundBarrier
from byzflow.federation.site_metrics import encode_metrics
from byzflow.peers.links import NEVER_CONNECTED
from byzflow.peers.network import protocol
from byzflow.peers.network.deadlines import PAUSE_DEADLINES
from byzflow.peers.network.local import MAX_ROUNDS_AHEAD
from byzflow.peers.network.messages import SERVER, NodeId
from byzflow.peers.network.protocol import Check
from byzflow.peers.network.tcp import Handler

LAST_STEPS_TIMEOUT_S = 60.0
SERVER_RETURN_TIMEOUT_S = 12 * 3600.0  # a worker waits at least so long for a server that was there before
LAST_ROUND_TIMEOUT_S = 600.0  # the same, if the link was lost in the last round: the server has probably finished


class Worker(Follower):
    """A worker of a star: it connects, trains, takes the server's steps, and connects again if needed.

    The server sends its model at the start and after a lost connection. It also sends it to a worker that is too far
    behind or has another model. The running session then ends, and a new one continues from that model. Round, momentum
    and place in the data are those of a worker that was never away.
    """

    def __init__(self, deployment: Deployment, id: NodeId, **options: Any) -> None:
        super().__init__(deployment, id, **options)
        self._stopping: asyncio.Task[None] | None = None
        self._patience: asyncio.TimerHandle | None = None
        self._has_asked_for_model, self._rounds, self._total = False, 0, 0
        self._next_test_at = 0.0
        self._buffers: SharedBuffers | None = None
        self._server_buffers: Any = None  # None until the server asks for buffers on this connection

    def _list_message_checks(self) -> dict[str, Check | tuple[Check, Handler]]:
        return {
            self._resolve_message_type("step"): (protocol.check_vector, self._handle_step),
            BUFFERS: (self._check_buffers, self._handle_buffers),
            "init": (protocol.check_state, self._handle_init),
            "stop": (protocol.check_no_value, self._handle_stop),
        }

    async def run(self) -> Outcome:
        """Take part until the server ends the run.

        Raises FederationError if the server refuses this worker, and CutShort if it cannot be reached for the patience
        of the run. A worker waits for hours if the server was there before.
        """
        self._over = asyncio.get_running_loop().create_future()
        async with await spawn(self._make_node) as self.node:
            async with self.network:
                await self._follow_server()
            return await self._make_outcome(self._rounds)

    def _make_node(self) -> Any:
        node = self.deployment.node(self.id)
        if isinstance(node, LearnerNode):
            self._buffers = SharedBuffers(node.learner.module, self.deployment.contract)
        return node

    def _check_buffers(self, contract: protocol.Contract, value: Any) -> str | None:
        return None if self._buffers is None else self._buffers.check(contract, value)

    def _handle_buffers(self, message: Message) -> None:
        self._server_buffers = message.value

    def _send_buffers(self, round: int) -> None:
        if self._buffers is not None and self._server_buffers is not None and (value := self._buffers.pack()):
            self.network.post([SERVER], BUFFERS, value, round)

    async def _follow_server(self) -> None:
        self._start_link_timer()
        connection = asyncio.create_task(self.network.run())
        try:
            await asyncio.wait([connection, self._over], return_when=asyncio.FIRST_COMPLETED)
            await (self._over if self._over.done() else connection)
        finally:
            self._over.cancel()  # no later message starts a session or a timer
            if self._patience is not None:
                self._patience.cancel()
            await self._cancel_tasks(connection, self._stopping)

    def _on_connect(self, node: NodeId) -> None:
        super()._on_connect(node)
        self._server_buffers = None
        if self._patience is not None:
            self._patience.cancel()

    def _on_disconnect(self, node: NodeId, reason: str) -> None:
        if self._stopping is not None:
            return  # it only takes the last steps, which have arrived already
        if self._session is not None:
            self._session.cancel()
        if not self._over.done():
            super()._on_disconnect(node, reason)
            if 0 < self._total <= self._rounds:
                self._over.set_result(None)  # it has the final model
            else:
                self._start_link_timer()

    def _start_link_timer(self) -> None:
        """End the run with an error if there is no connection within its patience; much later if there was one."""
        patience, url = self.common.rounds.patience, self.deployment.get_node_url(SERVER)
        reason = format_dial_hints(url)
        if patience is not None and self._since[SERVER][0] != NEVER_CONNECTED:
            last = self._rounds + 1 == self._total
            patience = max(patience, LAST_ROUND_TIMEOUT_S if last else SERVER_RETURN_TIMEOUT_S)
            reason = f"it was in round {self._total}, the last one, so the run is probably over" if last else reason

        def give_up() -> None:
            if not self._over.done():
                self._over.set_exception(CutShort(f"no link to {url} for {patience:g} s: {reason}"))

        if patience is not None:
            self._patience = asyncio.get_running_loop().call_later(patience, give_up)

    def _handle_init(self, message: Message) -> None:
        if self._over.done() or message.round is None:
            return
        round, (rounds, model, velocity) = message.round, message.value
        self._has_asked_for_model, self._total = False, rounds
        self.network.mailbox(self.id).restart_at_round(round)
        has_old_buffers = self._session is None or not self._rounds <= round <= self._rounds + 1

        async def session(barrier: RoundBarrier) -> None:
            await self.node.rejoin(round, model, velocity, self.deployment.exchange == "updates")
            if has_old_buffers and self._buffers is not None and self._server_buffers is not None:
                self._buffers.load(self._server_buffers)
            self.say(f"has the server's model, goes on with round {round + 1} of {rounds}")
            await self._send_digest(round)
            if not self.deployment.site_metrics and SERVER in self.network.lines:
                self.network.post([SERVER], "metrics", None, round)  # so that the server does not wait for any
            context = self._make_context(barrier)
            context.before_send = self._send_buffers
            await self._select_program()(context)

        self._start_session(round, session, rounds)
        if self._stopping is not None:  # the worker had asked for the model just before the end of the run
            self._stopping.cancel()
            self._stopping = asyncio.create_task(self._stop_after_steps(round))

    def _handle_step(self, message: Message) -> None:
        mailbox = self.network.mailbox(self.id)
        if message.round is None or message.round <= mailbox.round + MAX_ROUNDS_AHEAD:
            mailbox.deliver(message)
        elif not self._has_asked_for_model:
            self._has_asked_for_model = True
            self.warn(f"{message.round - mailbox.round} rounds behind: asking the server for its model")
            self.network.post([SERVER], "sync", None, mailbox.round)

    def _handle_stop(self, message: Message) -> None:
        self._stopping = self._stopping or asyncio.create_task(self._stop_after_steps(message.round or 0))

    async def _stop_after_steps(self, round: int) -> None:
        if self._session is not None and not self._session.done():
            finished = asyncio.create_task(self.barrier.wait_until_finished(round - 1, [self.id]))
            tasks = [finished, self._session]
            try:
                await asyncio.wait(tasks, timeout=LAST_STEPS_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
            finally:
                finished.cancel()
        if not self._over.done():
            self._over.set_result(None)

    async def _on_round_end(self, number: int, seconds: float) -> None:
        await self._send_digest(number + 1)
        if self.deployment.site_metrics and self.deployment.should_evaluate(number + 1):
            values = encode_metrics(await self._test_model(number + 1), self.deployment.site_metrics)
            if SERVER in self.network.lines:
                self.network.post([SERVER], "metrics", values, number + 1)

    async def _test_model(self, rounds_done: int) -> dict[str, Any]:
        """Return this site's metrics. A site whose test makes it miss rounds tests seldom, so that it still trains."""
        if (began := time.monotonic()) < self._next_test_at and rounds_done < self._total:
            return {}
        metrics: dict[str, Any] = await self.node.evaluate_site()
        if self.network.mailbox(self.id).has_message("step", rounds_done):
            self._next_test_at = time.monotonic() + PAUSE_DEADLINES * (time.monotonic() - began)
        return metrics

    async def _send_digest(self, round: int) -> None:
        self._rounds, digest = round, await self.node.digest()
        if SERVER in self.network.lines:
            self.network.post([SERVER], "digest", digest, round)

    def _record_event(self, event: NodeEvent) -> None:
        if event.error:
            self.warn(f"round {event.round + 1}: {event.error}")
