"""The server of a federation whose nodes are processes, and the choice of a node's role.

Each process runs a `Server`, a `Worker`, a `Peer` or an `AsyncPeer`:

    outcome = await make_process(deployment, 3).run()
"""

import asyncio
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from torch import Tensor

from byzflow.actors.mailbox import Message
from byzflow.aggregation import state as memory
from byzflow.aggregation.validation.server_loss import check_server_loss
from byzflow.common.metric_names import format_recalls, select_trimmed
from byzflow.errors import CheckpointError, CutShort, FederationError
from byzflow.federation.processes.async_peer import AsyncPeer
from byzflow.federation.processes.buffers import BUFFERS, Claims, SharedBuffers, warn_of_untrained_buffers
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.processes.description_agreement import PeerAgreement, ServerAgreement, WorkerAgreement
from byzflow.federation.processes.going_back import GoingBack
from byzflow.federation.processes.node_process import DEFAULT_DEADLINE_S, NodeProcess, Outcome, select_finite_metrics
from byzflow.federation.processes.peer_process import Peer
from byzflow.federation.processes.server_model import ServerModel
from byzflow.federation.processes.site_waits import SiteWait
from byzflow.federation.processes.worker_process import LAST_STEPS_TIMEOUT_S, Worker
from byzflow.federation.result_text import format_kept_round, format_metrics, get_kept_results, get_site_results
from byzflow.federation.round_report import RoundReport, record_kept_round
from byzflow.federation.rounds.aggregation import SOLVER_STATE, has_solver_converged
from byzflow.federation.rounds.node_context import NodeContext, Participant
from byzflow.federation.rounds.schedule import RoundBarrier
from byzflow.federation.runtime.saved_run import describe_checkpoint
from byzflow.federation.setup import make_aggregator
from byzflow.federation.site_metrics import SAMPLES, SiteInbox
from byzflow.learning.model_files.model_file import list_buffers
from byzflow.peers.network import protocol
from byzflow.peers.network.local import MAX_ROUNDS_AHEAD
from byzflow.peers.network.messages import SERVER, NodeId
from byzflow.peers.network.protocol import Check
from byzflow.peers.network.tcp import Handler

IS_RUNNING = "has_running_round"
"""The key of a checkpoint whose last report lacks its evaluation."""
DIGEST_TIMEOUT_S = 1.0
LATE_JOIN_TIMEOUT_S = 6.0
DISCONNECT_TIMEOUT_S = 2.0


def make_process(deployment: Deployment, id: NodeId, **options: Any) -> NodeProcess:
    """Return the server, worker or peer of this id; see `NodeProcess` for the options."""
    if id not in (nodes := deployment.run.at(0).nodes):
        raise FederationError(f"unknown node {id!r} in this run; there are {', '.join(map(str, nodes))}")
    centre = deployment.run.centre
    if id == centre and deployment.checkpoint.resume and (saved := describe_checkpoint(deployment.checkpoint.file)):
        saved.check_kind("server")
    if deployment.pending is not None:
        agreement = PeerAgreement if centre is None else ServerAgreement if id == centre else WorkerAgreement
        return agreement(deployment, id, make_process, **options)
    if centre is None and deployment.staleness:
        return AsyncPeer(deployment, id, **options)
    role = Peer if centre is None else Server if id == centre else Worker
    return role(deployment, id, **options)


class Server(NodeProcess):
    """The centre of a star: it accepts workers, aggregates their updates, and keeps all models equal.

    It sends the model, its momentum and the round to each worker that connects, asks for them, or has another digest. A
    round ends when all connected workers have sent their updates, or at the deadline if the quorum is there.
    """

    def __init__(self, deployment: Deployment, id: NodeId = SERVER, **options: Any) -> None:
        super().__init__(deployment, id, **options)
        self._saver = self._make_saver(deployment.checkpoint)
        self.model: ServerModel = deployment.node(SERVER)
        if deployment.checkpoint.model is not None:
            self.model.trained()  # a model that cannot be saved is an error before the first round
        self.aggregator = make_aggregator(deployment.operator, self.common)
        if self.aggregator.needs_layers:
            self.aggregator.layers = self.model.describe_layers()
        check_server_loss(deployment.operator, server_loss := getattr(self.model, "server_loss", None))
        if server_loss is not None:
            updates = deployment.exchange == "updates"
            self.aggregator.server_loss = lambda step: self.model.compute_loss_after_step(step, updates)
        self._set_aside = self.common.set_aside
        if self._set_aside:  # the others alone can be suspect
            self.aggregator.members = self.common.contributors - self._set_aside
        self._going_back = GoingBack(deployment, self._saver)
        self._lacks_evaluation = False  # whether the newest checkpoint came before the report of its round
        self.done = self.next = self._resume_from_checkpoint()
        """The next round, which begins with the current model."""
        if has_solver_converged(self.aggregator.state):
            self.deployment = replace(deployment, total=self.next)
        self._going_back.record_members(self.next + 1)  # the record begins here, also if this round takes no step
        self.barrier = RoundBarrier()
        self._round, self._round_began = self.next, time.perf_counter()
        self.max_unsaved += self._going_back.count_abandoned()
        self._digests: dict[int, dict[NodeId, str]] = {}
        self._own_digests: dict[int, str] = {}
        self._sent_again: dict[NodeId, int] = {}
        self._with_digest: set[NodeId] = set()  # the workers that have sent a digest of their model
        self._over = False
        self._sites = SiteInbox(deployment.site_metrics)
        times, deadline = self.network.mailbox(SERVER).times, self.common.rounds.deadline or DEFAULT_DEADLINE_S
        self._metrics_wait = SiteWait(self.common, deadline, self._wait_until, times)
        self._digest_wait = SiteWait(self.common, DIGEST_TIMEOUT_S, self._wait_until, times)
        self._names = {node: name for name, node in deployment.map_key_names_to_ids().items() if node != SERVER}
        self._check_run(self._names)
        self._buffers = SharedBuffers(self.model.model.module, deployment.contract)
        self._buffer_claims: Claims = {}
        self._lacked_buffers = False
        warn_of_untrained_buffers(self._buffers, self.model.model.module, self.done >= self.deployment.total, self.warn)
        self._memory = self.aggregator.state
        """The aggregator's memory at the next round."""

    def _list_message_checks(self) -> dict[str, Check | tuple[Check, Handler]]:
        return {
            self._resolve_message_type("update"): protocol.check_vector,
            BUFFERS: (lambda contract, value: self._buffers.check(contract, value), self._handle_buffers),
            "digest": (protocol.check_digest, self._handle_digest),
            "sync": (protocol.check_no_value, self._handle_sync),
            "metrics": (lambda _, values: self._sites.check(values), self._handle_metrics),
        }

    async def run(self) -> Outcome:
        """Run all rounds, or those after a checkpoint. Raises QuorumLost if too few workers connect or send.

        If it ends early, for any reason, it saves the run, and the workers wait for the next server.
        """
        with self._saver.lock:
            return await self._run_locked()

    async def _run_locked(self) -> Outcome:
        self.network.mailbox(SERVER).restart_at_round(self.next)
        await self.barrier.jump_to_round(SERVER, self.next)
        async with self.network:
            lacks_first_save = self._saver.begin()
            self._going_back.keep_abandoned_files(self._writer, self.say)
            if lacks_first_save:
                await self._save_checkpoint(0, self.model.state(), self._memory)
            await self._begin_results()
            self.on_open()
            self._own_digests[self.next] = self.model.digest()
            program: asyncio.Task[None] | None = None
            try:
                if self.next < self.deployment.total:
                    await self._wait_for_quorum()
                    program = asyncio.create_task(self._select_program()(self._make_context()))
                    for number in range(self.next, self.deployment.total):
                        await self._run_round(number, program)
                        if has_solver_converged(self.aggregator.state) and self.deployment.should_evaluate(self.next):
                            self.deployment = replace(self.deployment, total=self.next)
                            break
                        if self.leaving and self.next < self.deployment.total:
                            raise CutShort(f"stopped after {self.next} of {self.deployment.total} rounds")
                else:  # an earlier process did all rounds; workers may not know it
                    num_workers = len(self._since)
                    await self._wait_until(lambda: len(self.network.lines) == num_workers, LATE_JOIN_TIMEOUT_S)
            finally:
                await self._finish_run(program)
            await self._save_final_model()
            await self._notify_cut_off_workers()
        kept_round = None if self._writer is None else self._writer.get_kept_round(self.next)
        record_kept_round(self.history, kept_round)
        kept = get_kept_results(self.history, kept_round)
        for line in format_kept_round(kept) if kept else ():
            self.say(line)
        for site, results in (kept["sites"] if kept else get_site_results(self.history)).items():
            summary = f": {format_metrics(results)}" if SAMPLES in results else " no metrics"
            self.say(f"site {site} reports{summary}")
        last = self.history[-1] if self.history else None
        site_summary = last.metrics if last is not None and last.from_sites else None
        metrics = select_finite_metrics(await self._evaluate()) if site_summary is None else dict(site_summary)
        for line in format_recalls(kept["metrics"] if kept else metrics):
            self.say(line)
        if last is not None and last.from_sites and not select_trimmed(last.metrics, last.basis):
            needed = 2 * self.common.f + 1
            self.warn(f"the metrics have no trimmed estimate, because fewer than 2f + 1 = {needed} sites report")
        return Outcome(self.next, self.model.digest(), metrics)

    async def _begin_results(self) -> None:
        """Evaluate the last round of the checkpoint, which was saved before its step was sent."""
        if self._writer is not None:
            await self._writer.begin(self.history)
            self._writer.buffers = list_buffers(self.model.model.module)
        if self._lacks_evaluation and self.deployment.should_evaluate(self.next):
            report = replace(self.history[-1], metrics=select_finite_metrics(await self._evaluate()))
            self.history[-1] = self._saver.probes.correct_report(report, self._memory.get(SOLVER_STATE, {}))
            if self._writer is not None and self.history[-1].metrics:
                await self._writer.add_round(self.history[-1], True, self._memory.get(SOLVER_STATE))

    def _complete_report(self, report: RoundReport) -> RoundReport:
        report = self._saver.probes.correct_report(report, self._memory.get(SOLVER_STATE, {}))
        report = self._going_back.complete_report(report)
        self._going_back.record_report(report)
        return report

    def _make_context(self) -> NodeContext:
        return NodeContext(
            Participant(SERVER, self, train="compute_own_vector", take="step"),
            self.common,
            self.network,
            self.barrier,
            self.aggregator,
            tell=self._record_event,
            patience=self.common.rounds.patience,
            audits=lambda _: self.deployment.audit,
        )

    async def _run_round(self, number: int, program: asyncio.Task[None]) -> None:
        self._round = number
        self._round_began = began = time.perf_counter()
        await self.barrier.allow_rounds(number + 1)
        waiting = asyncio.create_task(self.barrier.wait_until_finished(number, [SERVER]))
        await asyncio.wait([waiting, program], return_when=asyncio.FIRST_COMPLETED)
        if program.done():
            waiting.cancel()
            await program  # raises the program's error
            raise FederationError("the server's program ended before its rounds did")
        self.next, self._memory = number + 1, self.aggregator.state  # also after a round without a step
        own = self._own_digests[self.next] = self.model.digest()
        worker_digests = self._digests.setdefault(self.next, {})
        for sender, digest in list(worker_digests.items()):
            self._compare_digest(sender, self.next, digest)
        await self._wait_for_digests(worker_digests)
        digests: dict[str, tuple[NodeId, ...]] = {own: (SERVER,)}
        for node, digest in worker_digests.items():
            digests[digest] = (*digests.get(digest, ()), node)
        sites = await self._collect_site_metrics()
        self._estimate_examples(sites)
        await self._publish_report(number, time.perf_counter() - began, digests=digests, sites=sites, names=self._names)
        if self._writer is not None:
            is_evaluated = self.deployment.should_evaluate(self.next)
            await self._writer.add_round(self.history[-1], is_evaluated, self._memory.get(SOLVER_STATE))
            if self.next < self.deployment.total and self.deployment.checkpoint.due(self.next) is not None:
                await self._writer.save_or_warn(self.next)
            if self._writer.has_best_round and is_evaluated and self._saver.rounds == self.next:
                await self._complete_checkpoint()
        for by_round in (self._digests, self._own_digests):
            for round in [old for old in by_round if old < number - MAX_ROUNDS_AHEAD]:
                del by_round[round]

    async def _complete_checkpoint(self) -> None:
        """Save the rounds that are done with their reports. A later server could not ask the sites for these again."""
        if self._saver.rounds < self.next or self._lacks_evaluation:
            with self._saver.failure.catch(CheckpointError):
                await self._save_checkpoint(self.next, self.model.state(), self._memory)

    async def _finish_run(self, program: asyncio.Task[None] | None) -> None:
        """Tell all workers to stop after the last step, and wait until they leave. Save the run first."""
        await self.barrier.stop()
        if program is not None:
            self.network.mailbox(SERVER).stop()
            await asyncio.gather(program, return_exceptions=True)
        is_unsaved = self._saver.folder is not None and self._saver.rounds < self.next
        if program is not None:
            await self._complete_checkpoint()
        if self.next < self.deployment.total:
            if is_unsaved and self._writer is not None:
                await self._writer.save_or_warn(self.next)
            return
        self._over = True
        self.network.post(self.network.linked, "stop", None, self.next)
        if not await self._wait_until(lambda: not self.network.lines, DISCONNECT_TIMEOUT_S):
            self.warn(f"still linked: {', '.join(map(str, self.network.linked))}")

    async def _notify_cut_off_workers(self) -> None:
        """Wait for workers without the final model: those with a slow link, and those that were cut off lately."""
        patience, now = self.common.rounds.patience or LAST_STEPS_TIMEOUT_S, time.monotonic()

        def find_remaining_seconds() -> dict[NodeId, float]:
            remaining_s = {node: self._since[node][1] + patience - now for node in self._with_digest}
            remaining_s |= dict.fromkeys(self.network.lines, patience)
            finished = self._digests.get(self.next, {})
            return {node: seconds for node, seconds in remaining_s.items() if seconds > 0 and node not in finished}

        if not self.leaving and (remaining_s := find_remaining_seconds()):
            names, seconds = ", ".join(map(str, sorted(remaining_s, key=str))), max(remaining_s.values())
            self.say(f"all rounds are done; waiting up to {seconds:.0f} s to tell {names}")
            if await self._wait_until(lambda: self.leaving or not find_remaining_seconds(), seconds):
                await self._wait_until(lambda: not self.network.lines, DISCONNECT_TIMEOUT_S)

    async def _evaluate(self) -> dict[str, float]:
        return await asyncio.to_thread(self.model.evaluate)

    async def _fetch_trained_model(self) -> Mapping[str, Tensor]:
        return await asyncio.to_thread(self.model.trained)

    def _has_test_data(self) -> bool:
        return self.model.has_test_data

    async def _collect_site_metrics(self) -> dict[NodeId, dict[str, float]]:
        """Return the metrics that the workers claim for the current model. They have until the deadline."""
        if not self._sites.names or not self.deployment.should_evaluate(self.next):
            return {}

        def list_sites() -> list[NodeId]:
            return [node for node in self.network.linked if node not in self._set_aside]

        is_last = self.next == self.deployment.total
        await self._metrics_wait.wait(lambda: self._sites.find_pending_sites(self.next, list_sites()), is_last)
        return self._sites.take(self.next, list_sites())

    def _estimate_examples(self, sites: Mapping[NodeId, Mapping[str, float]]) -> None:
        """Tell the verdict the sizes of sites with their own data. Each site tests on the same share of its rows."""
        known = self.common.rounds._examples
        if known is not None and len(set(known.values())) == 1 and sites:
            self.aggregator.examples = {node: metrics.get(SAMPLES, 1.0) for node, metrics in sites.items()}

    def _handle_metrics(self, message: Message) -> None:
        if message.sender in self._set_aside:
            return
        self._metrics_wait.missed.add_late_answer(message.sender)
        if message.round is not None and abs(message.round - self.next) <= MAX_ROUNDS_AHEAD:
            self._sites.put(message.sender, message.round, message.value)
            self.changed.set()

    def _on_connect(self, node: NodeId) -> None:
        for wait in (self._metrics_wait, self._digest_wait):
            wait.missed.forget([node])
        super()._on_connect(node)
        self._send_model(node)
        if self._over:
            self.network.post([node], "stop", None, self.next)

    def _has_finished(self, node: NodeId) -> bool:
        return self._over or super()._has_finished(node)  # once it is over, all workers are told to leave

    def _send_model(self, node: NodeId) -> None:
        """Send a worker the buffers, the model, its momentum and the round."""
        if buffers := self._buffers.pack():
            self.network.post([node], BUFFERS, buffers, self.next)
        state = self.model.state()
        self.network.post([node], "init", [self.deployment.total, state["vector"], state.get("velocity")], self.next)

    def _handle_buffers(self, message: Message) -> None:
        round = message.round
        if round is not None and 0 <= round - self.next <= MAX_ROUNDS_AHEAD:
            self._buffer_claims = {key: value for key, value in self._buffer_claims.items() if key[0] >= self.next}
            self._buffer_claims.setdefault((round, message.sender), message.value)

    def _compute_next_buffers(self) -> dict[str, Tensor]:
        """Return the medians of the buffers that have come with the updates of this round."""
        keys = ((self._round, node) for node in self.common.senders(SERVER, self._round) if node not in self._set_aside)
        claims = [self._buffer_claims[key] for key in keys if key in self._buffer_claims]
        medians = self._buffers.compute_medians(claims, self.common.f)
        if medians and len(claims) <= self.common.f and not self._lacked_buffers:
            self._lacked_buffers = True
            self.warn(
                f"round {self._round + 1}: buffers such as BatchNorm's statistics need {self.common.f + 1} workers, "
                f"and {len(claims)} sent theirs, so the model keeps its buffers"
            )
        return medians

    def _handle_digest(self, message: Message) -> None:
        self.network.mailbox(SERVER).missed.add_late_answer(message.sender)  # a late worker sends no update
        round = message.round
        if round is None or abs(round - self.next) > MAX_ROUNDS_AHEAD:
            return
        self._with_digest.add(message.sender)
        self._digests.setdefault(round, {})[message.sender] = message.value
        if round in self._own_digests:
            self._compare_digest(message.sender, round, message.value)
        self.changed.set()

    def _handle_sync(self, message: Message) -> None:
        self._send_again(message.sender)

    def _compare_digest(self, sender: NodeId, round: int, digest: str) -> None:
        """Send the right model to a worker whose digest differs."""
        if digest != self._own_digests[round] and self._send_again(sender):
            self.warn(f"{sender} has another model before round {round + 1}: it is sent the right one")

    def _send_again(self, node: NodeId) -> bool:
        """Send the model to a worker, at most once in a round; return whether it was sent."""
        may_send = self._sent_again.get(node, -1) < self.next
        if may_send:
            self._sent_again[node] = self.next
            self._send_model(node)
        return may_send

    async def _wait_for_digests(self, digests: Mapping[NodeId, str]) -> None:
        """Wait for the digests of the workers whose updates arrived."""
        heard = {node for event in self._events if event.heard is not None for node in event.heard.values}
        is_last = self.next == self.deployment.total
        await self._digest_wait.wait(lambda: (heard & self.network.lines.keys()) - digests.keys(), is_last)

    def set_lr(self, lr: float) -> None:
        """Set the step size of the nodes in this round."""
        self.model.set_lr(lr, self.deployment.exchange == "updates")

    async def compute_own_vector(self) -> Tensor:
        """Return the vector of the server's own data in the next round, for an aggregator such as `fltrust`."""
        return await asyncio.to_thread(self.model.compute_own_vector, self.next, self.deployment.exchange == "updates")

    async def step(self, vector: Tensor) -> None:
        """Save the model after a step, and then take the step. Workers that ask meanwhile get the old model.

        If a checkpoint cannot be written, the round's report holds the error, and the run goes on.
        """
        state = self.model.compute_state_after_step(-vector if self.deployment.exchange == "updates" else vector)
        state |= self._compute_next_buffers()
        rounds_done = self._round + 1
        self._going_back.record_members(rounds_done, self.network.linked, self._find_counted_workers())
        try:
            if rounds_done == self.deployment.total or self.deployment.checkpoint.due(rounds_done):
                await self._save_checkpoint(rounds_done, state, self.aggregator.state)
        finally:
            self.model.load_state(state)
            self.next = rounds_done  # no other task runs between these two lines, so model and round always match
            self._memory = self.aggregator.state

    def _find_counted_workers(self) -> set[NodeId]:
        """Return the workers with a valid update in this round, or with buffers, which count without one."""
        counted = {node for round, node in self._buffer_claims if round == self._round}
        for event in self._events:
            if event.heard is not None and event.outcome is not None:
                counted |= event.heard.values.keys() - event.outcome.rejected.keys()
        return counted - self._set_aside

    async def _save_checkpoint(
        self, rounds_done: int, state: Mapping[str, Any], aggregator_state: Mapping[str, Any]
    ) -> None:
        if self._saver.folder is None:
            return
        running = None
        if rounds_done > (self.history[-1].round + 1 if self.history else self.done):
            seconds = time.perf_counter() - self._round_began
            running = RoundReport.of(rounds_done - 1, seconds, self.network.linked, self._events, names=self._names)
            running = self._going_back.complete_report(running)
        notes = self._going_back.make_notes(rounds_done, aggregator_state, self.aggregator.last_weights)
        content = {"server": state, "memory": aggregator_state, IS_RUNNING: running is not None}
        await self._saver.save(rounds_done, content | notes, running)
        self._lacks_evaluation = running is not None

    def leave(self) -> float:
        """End after the running round."""
        super().leave()
        self.changed.set()
        return (self.common.rounds.deadline or DEFAULT_DEADLINE_S) if self.barrier.allowed else 0.0

    def _resume_from_checkpoint(self) -> int:
        """Load the checkpoint, and return its next round, or 0. Raises FederationError if it is of another run."""
        saved = self._saver.load("server", self.deployment.total)
        if saved is None:
            return 0
        file = self.deployment.checkpoint.file
        with memory.as_checkpoint_error(file):
            self._going_back.check_exclusions(saved)
            self.model.load_state(saved["server"])
            self.aggregator.receiver.resume_memory(self._saver.restore_memory(saved["memory"]))
        self._lacks_evaluation = bool(saved.get(IS_RUNNING))
        self.say(f"resumed from {file}: {self._saver.rounds} rounds are done")
        return self._saver.rounds
