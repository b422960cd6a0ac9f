"""A peer of a federation without a server, whose nodes are processes."""

import asyncio
import time
from collections import deque
from dataclasses import replace
from itertools import chain
from typing import Any

from byzflow.actors.mailbox import Message
from byzflow.actors.ref import spawn
from byzflow.aggregation.state import as_checkpoint_error
from byzflow.errors import CheckpointError, FederationError
from byzflow.federation.processes.deployment import Deployment, resolve_peer_folder
from byzflow.federation.processes.node_process import DEFAULT_DEADLINE_S, Follower, Outcome
from byzflow.federation.round_report import RoundReport
from byzflow.federation.rounds.node_context import call_node, has_method
from byzflow.federation.rounds.schedule import RoundBarrier
from byzflow.federation.setup import make_aggregator
from byzflow.peers.catch_up import find_run_progress
from byzflow.peers.links import NEVER_CONNECTED
from byzflow.peers.network import protocol
from byzflow.peers.network.local import MAX_ROUNDS_AHEAD
from byzflow.peers.network.messages import NodeId
from byzflow.peers.network.protocol import Check
from byzflow.peers.network.tcp import MAX_RESENT_MESSAGES, Handler


class BasePeer(Follower):
    """A node of a graph without a server: it trains, and exchanges models with its neighbours."""

    def __init__(self, deployment: Deployment, id: NodeId, **options: Any) -> None:
        super().__init__(deployment, id, **options)
        self._check_run({})
        self._done: set[NodeId] = set()
        self._aggregator = make_aggregator(deployment.operator, self.common)  # its memory outlasts each jump
        self._checkpoint = deployment.checkpoint
        if self._checkpoint.folder is not None:
            self._checkpoint = replace(self._checkpoint, folder=resolve_peer_folder(self._checkpoint.folder, id))
        self._saver = self._make_saver(self._checkpoint)
        self._node_state = self._load_checkpoint()
        self._saved_exclusions = self._list_excluded()
        self.done = self._saver.rounds

    def _load_checkpoint(self) -> Any:
        """Restore the aggregator's memory, and return the node's state; None without one."""
        saved = self._saver.load("peer", self.deployment.total)
        if saved is None:
            return None
        file = self._checkpoint.file
        with as_checkpoint_error(file):
            if saved["peer"] != self.id:
                raise FederationError(f"{file} belongs to node {saved['peer']}, not {self.id}: use another folder")
            self._aggregator.receiver.resume_memory(self._saver.restore_memory(saved["memory"]))
            return saved["state"]

    async def _save_if_due(self, rounds_done: int) -> None:
        """Save at each interval, also if its round was skipped, after the last round, and when exclusions change."""
        if self._checkpoint.file is None:
            return
        excluded = self._list_excluded()
        is_last = rounds_done == self.deployment.total
        has_new_interval = rounds_done // self._checkpoint.every > self._saver.rounds // self._checkpoint.every
        if not (has_new_interval or is_last or excluded != self._saved_exclusions):
            return
        if self._writer is not None and has_method(self.node, "trained") and not is_last:
            await self._writer.save_or_warn(rounds_done)
        with self._saver.failure.catch(CheckpointError):
            state = await call_node(self.node, "state") if has_method(self.node, "state") else None
            await self._saver.save(rounds_done, {"peer": self.id, "state": state, "memory": self._aggregator.state})
            self._saved_exclusions = excluded

    def _list_excluded(self) -> set[NodeId]:
        return set(self._aggregator.receiver.list_exclusions(self.common.contributors))

    def _list_message_checks(self) -> dict[str, Check | tuple[Check, Handler]]:
        return {
            self._resolve_message_type("half"): (protocol.check_vector, self._handle_vector),
            "done": (protocol.check_no_value, self._handle_done),
        }

    async def run(self) -> Outcome:
        """Take part in all rounds. Raises QuorumLost if too few neighbours connect or send."""
        with self._saver.lock:
            return await self._run_locked()

    async def _run_locked(self) -> Outcome:
        total = self.deployment.total
        self._over = asyncio.get_running_loop().create_future()
        async with await spawn(lambda: self.deployment.node(self.id)) as self.node:
            if self.done:
                await self._resume()
            if self._writer is not None and has_method(self.node, "trained"):
                await self._writer.begin(self.history)
                if has_method(self.node, "list_buffers"):
                    self._writer.buffers = await call_node(self.node, "list_buffers")
            async with self.network:
                self._saver.begin()
                self.on_open()
                try:
                    if self.done < total:
                        await self._run_rounds()
                    await self._wait_for_neighbours_to_finish(total)
                    self.check_training()
                    if has_method(self.node, "trained"):
                        await self._save_final_model()
                finally:
                    await self._cancel_tasks()
                return await self._make_outcome(max(total, self.done))

    async def _resume(self) -> None:
        if self._node_state is not None:
            await call_node(self.node, "load_state", self._node_state)
            self._node_state = None
        self.network.mailbox(self.id).begin_round(self.done)
        self.say(f"resumed from {self._checkpoint.file}: {self.done} rounds are done")

    async def _run_rounds(self) -> None:
        await self._wait_for_quorum()
        if self._session is None:  # it has not jumped yet
            self._run_program_from(self.done)
        await self._over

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
            context = self._make_context(barrier, self._aggregator)
            context.jumped = round if jumped else None
            await self._select_program()(context)
            if not self._over.done():
                self._over.set_result(None)

        self._start_session(round, session, self.deployment.total)

    async def _on_round_end(self, number: int, seconds: float) -> None:
        await super()._on_round_end(number, seconds)
        if not self._training_error:
            await self._save_if_due(number + 1)

    def _complete_report(self, report: RoundReport) -> RoundReport:
        """Add the evidence, which a round with a stand-in for the aggregator lacks."""
        findings = self._aggregator.receiver.judge_nodes(self.common.senders(self.id, report.round))
        if findings.suspects is not None:
            report = replace(report, **findings._asdict())
        return report

    def _has_finished(self, node: NodeId) -> bool:
        return node in self._done or super()._has_finished(node)

    def _handle_done(self, message: Message) -> None:
        self._done.add(message.sender)
        self.changed.set()

    def _handle_vector(self, message: Message) -> None:
        raise NotImplementedError


class Peer(BasePeer):
    """A synchronous peer: it waits for its neighbours' models in each round, and catches up if it is late.

    After a restart or a lost connection, a node may find f + 1 neighbours two or more rounds ahead. It then jumps to
    their round, sends nothing there, and continues from the aggregate of their models.
    """

    def __init__(self, deployment: Deployment, id: NodeId, **options: Any) -> None:
        assert not deployment.staleness, "use make_process, which chooses AsyncPeer"
        super().__init__(deployment, id, **options)
        self._early: dict[NodeId, deque[Message]] = {}
        """The last vectors that came too early, because this node was behind. It needs them where it jumps to."""

    async def _resume(self) -> None:
        await super()._resume()
        if self.id not in self.common.contributors:
            return
        # If all peers were stopped, some have saved one round less, and would wait for ever for this one's vector.
        model = await self.node.get_parameters() if has_method(self.node, "get_parameters") else None
        self.network.post(self.common.receivers(self.id, self.done - 1), "half", model, self.done - 1)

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
