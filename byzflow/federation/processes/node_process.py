"""One node of a federation whose other nodes are processes, on this machine or on others.

All processes get the same deployment. In a star the node "server" is the centre, and the others are workers; in any
other graph all nodes are peers. They run the programs of `byzflow.federation.programs`, or one of your own.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from torch import Tensor

from byzflow.actors.ref import ActorRef
from byzflow.errors import ActorError, InvalidRun, QuorumLost, Stopped
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.round_report import History, RoundReport, Sink
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.rounds.node_context import STEPS, NodeContext, NodeEvent, Participant, call_node, has_method
from byzflow.federation.rounds.schedule import RoundBarrier
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.federation.runtime.lifecycle import Program
from byzflow.federation.runtime.model_writer import ModelWriter
from byzflow.federation.runtime.run_saver import RunSaver
from byzflow.federation.setup import check_run, select_program
from byzflow.federation.site_metrics import ScoreLog, pool_sites
from byzflow.peers.links import CONNECT_GRACE_S, Address, LineSink, LinkedNode, format_url, resolve_key_folder
from byzflow.peers.network.messages import Heard, NodeId
from byzflow.peers.network.protocol import Check
from byzflow.peers.network.tcp import LINGER_S, Handler, NetworkMode, TcpNetwork
from byzflow.peers.vector_aggregator import adapt_to_no_own_row
from byzflow.transport.address import is_loopback
from byzflow.transport.handshake import Refused
from byzflow.verdicts.conversion import convert_record
from byzflow.verdicts.pace import describe_stragglers
from byzflow.verdicts.protection import Basis
from byzflow.verdicts.round_log import RoundLog

DEFAULT_DEADLINE_S = 10.0


@dataclass(frozen=True)
class Outcome:
    """The result of a node: the number of rounds that its model has seen, its digest, and test metrics."""

    rounds: int
    digest: str
    metrics: dict[str, float]


class NodeProcess(LinkedNode):
    """The common part of server, worker and peer: connections, the wait for other nodes, and reports.

    Of two neighbours, the later one in the order of the nodes connects to the other.

    Parameters
    ----------
    deployment, id : the run, and the id of this node.
    keys : the node's folder of keys, instead of the one in the deployment. Needed beyond this machine.
    plain : go without keys on a network that you trust.
    say, warn : called with each line of text for the user; `warn` with those that may need a person.
    sinks : called with the report of each round.
    on_open : called once when the node listens, so before its first round.
    """

    done = 0
    """The number of rounds that were finished before this process began."""
    leaving = False
    """Whether the process shall end soon, see `leave`."""

    def __init__(
        self,
        deployment: Deployment,
        id: NodeId,
        *,
        keys: str | Path | None = None,
        plain: bool = False,
        say: LineSink = lambda line: None,
        warn: LineSink | None = None,
        sinks: Sequence[Sink] = (),
        on_open: Callable[[], None] = lambda: None,
    ) -> None:
        self.deployment = deployment
        self.sinks = tuple(sinks)
        self.on_open = on_open
        self.common = deployment.run
        self.history = History()
        self.max_unsaved = deployment.checkpoint.every
        """The number of rounds by which this node's file of rounds may be ahead of its checkpoint."""
        graph = self.common.graph()
        order = [*graph.nodes]
        super().__init__(id, order, deployment.addresses, say, warn)
        first = self.common.at(0)
        neighbours = {*first.neighbours(id), *first.in_neighbours(id)} if first is graph else {*order} - {id}
        before, after = order[: order.index(id)], order[order.index(id) + 1 :]
        own = deployment.addresses.get(id, Address())
        folder = resolve_key_folder(keys or own.keys)
        self._events: list[NodeEvent] = []
        self._round_log = RoundLog()
        self._score_log = ScoreLog(self.warn)
        self._has_hinted = self._has_named_delays = False
        self.basis = Basis(units=[*deployment.units]) if deployment.units else Basis()
        """What the node knew before its first round. Each of its reports has that."""
        has_server = self.common.centre is not None
        gossips = not has_server and deployment.pending is None
        self.network = TcpNetwork(
            id,
            graph,
            deployment.contract,
            self._list_message_checks(),
            listen=self._choose_listen_url() if neighbours & {*after} else None,
            dial={node: deployment.get_node_url(node) for node in before if node in neighbours},
            names=deployment.map_key_names_to_ids(),
            keys=folder,
            plain=plain,
            mode=NetworkMode(gives_up=has_server, resends=gossips, is_asynchronous=bool(deployment.staleness)),
            linger=(self.common.rounds.deadline or DEFAULT_DEADLINE_S) if gossips else LINGER_S,
            frame_timeout=self.common.rounds.deadline or 0.0,
        )
        self.network.on_link = self._on_connect
        self.network.on_end = self._on_disconnect
        self.network.on_trouble = self._on_dial_error
        self.network.description = None if deployment.description is None else deployment.description.to_json()
        self._writer = None
        if (file := self.resolve_own_path(deployment.checkpoint.model)) is not None:
            self._writer = ModelWriter(file, deployment.checkpoint, self.common, self._fetch_trained_model, self.warn)

    def _make_saver(self, settings: Checkpoint) -> RunSaver:
        """Raises FederationError for a folder that cannot be written."""
        settings.check()
        deployment = self.deployment
        return RunSaver(
            settings,
            self.common,
            deployment.operator,
            self.history,
            self._writer,
            self.warn,
            deployment.contract.schema,
            deployment.keep_checkpoints,
        )

    async def run(self) -> Outcome:
        """Take part in the run until it ends. Raises QuorumLost if too few nodes connect or send."""
        raise NotImplementedError

    def leave(self) -> float:
        """Ask the node to end before the run does. Returns the seconds after which its `run` should be cancelled."""
        self.leaving = True
        return 0.0

    def _list_message_checks(self) -> dict[str, Check | tuple[Check, Handler]]:
        """Return the checks of the messages that this role accepts, by type."""
        raise NotImplementedError

    def _resolve_message_type(self, type: str) -> str:
        """Return the message type that the role's program receives; "*" for a program of the user's own."""
        return type if self.deployment.program is None else "*"

    def _select_program(self) -> Program:
        return self.deployment.program or select_program(self.deployment.operator, self.common, self.id)

    def _check_run(self, names: Mapping[NodeId, str]) -> None:
        honest = [node for node in self.common.at(0).nodes if node not in self.deployment.byzantine]
        for warning in check_run(self.deployment.operator, self.common, honest, names):
            self.warn(warning)

    @property
    def writes_metrics(self) -> bool:
        """Whether this node writes down how the run goes: the server, or each peer."""
        return self.common.centre in (None, self.id)

    def resolve_own_path(self, path: str | Path | None) -> Path | None:
        return self.deployment.resolve_path(self.id, path)

    async def _fetch_trained_model(self) -> Mapping[str, Tensor]:
        raise NotImplementedError

    async def _save_final_model(self) -> None:
        """Write the model to this node's file after the last round. Raises NotWritten if that fails."""
        if self._writer is not None:
            await self._writer.save(self.deployment.total, is_end=True)
            self.say(self._writer.summarize(None if self.common.centre else self.id))

    def _choose_listen_url(self) -> str:
        """Return the URL at which this node listens. With a loopback host, only nodes on this machine can connect."""
        self.deployment.get_node_url(self.id)
        own = self.deployment.addresses[self.id]
        assert own.host is not None
        assert own.port is not None
        if not is_loopback(own.host):
            return format_url(own.bind_host, own.port)
        if not is_loopback(own.bind_host):
            self.say(f"listening at {own.host} alone, not at {own.bind_host}: other machines need another host")
        return format_url(own.host, own.port)

    def _on_dial_error(self, url: str, error: ActorError, pause: float) -> None:
        if self._has_finished(self._find_node(url)):
            return
        if not self._dial_errors.should_log((url, str(error))):
            return  # a worker may wait for hours
        answered = self._has_hinted or isinstance(error, Refused)  # then the other side is there
        self.warn(f"{error}; again in {pause:.1f} s" + ("" if answered else f" ({format_dial_hints(url)})"))
        self._has_hinted = self._has_hinted or not answered

    async def _wait_for_quorum(self) -> None:
        """Wait for the quorum, and a moment longer for the other nodes. They may also connect later."""
        others = [node for node in self.common.at(0).in_neighbours(self.id) if node in self.common.contributors]
        others = [node for node in others if node not in self.common.set_aside]
        needed, patience = self.common.compute_quorum(others), self.common.rounds.patience
        secured = "TLS" if self.network.hub.keys else "not encrypted"
        names = ", ".join(map(str, others))
        role = f"listening at {self.network.hub.url}" if self.network.hub.port else "connecting to its neighbours"
        self.say(f"{role}, {secured}; waiting for {needed} of {names}")

        def count_connected() -> int:
            return len({*others} & self.network.lines.keys())

        if not await self._wait_until(lambda: count_connected() >= needed or self._can_join_run(), patience):
            raise QuorumLost(
                f"{count_connected()} of {needed} needed nodes came in {patience:g} s; "
                f"missing: {'; '.join(f'{node} ({reason})' for node, reason in self._explain_missing(others).items())}"
            )
        grace = max(CONNECT_GRACE_S, self.deployment.start_wait)
        await self._wait_until(lambda: count_connected() == len(others) or self._can_join_run(), grace)

    def _can_join_run(self) -> bool:
        """Return whether the run has begun, and this node needs no quorum to take part."""
        return False

    def _record_event(self, event: NodeEvent) -> None:
        self._events.append(event)

    async def _publish_report(self, number: int, seconds: float, **more: Any) -> None:
        metrics = select_finite_metrics(await self._evaluate()) if self.deployment.should_evaluate(number + 1) else {}
        if more.get("sites") and not metrics and not self._has_test_data():
            metrics, more["from_sites"] = pool_sites(more["sites"], self.common.f), True
            self._score_log.note_left_out(number, more["sites"], metrics)
        events, self._events = self._events, []
        more |= self._measure_traffic()
        report = RoundReport.of(number, seconds, self.network.linked, events, metrics=metrics, **more)
        report = replace(report, absent=self._explain_missing(report.missing), refused=self._pop_new_refusals())
        delays = self.network.mailbox(self.id).times.summarize() if self.writes_metrics else Basis()
        basis = report.basis | delays | self.basis
        if report.from_sites and self.common.f:
            basis["has_claimed_metrics"] = True
        report = self._complete_report(replace(report, basis=basis))
        self.history.append(report)
        self._score_log.compare_sites(report)
        for sink in self.sinks:
            sink(report)
        for line in self._round_log.add_round(convert_record(report)) if self.writes_metrics else ():
            self.warn(line)
        if delays and not self._has_named_delays:
            self._has_named_delays = True
            self.warn(describe_stragglers(self._round_log.rounds)["delays"])

    def _complete_report(self, report: RoundReport) -> RoundReport:
        return report

    async def _evaluate(self) -> dict[str, float]:
        raise NotImplementedError

    def _has_test_data(self) -> bool:
        return True


class CatchUpContext(NodeContext):
    """The context of a node that may be late: it skips the steps that would arrive too late."""

    jumped: int | None = None
    """The round to which the node jumped. It sends nothing there, because its model is old."""
    finished: Callable[[int, float], Awaitable[None]]
    """Awaited after each round, with the round's number and its duration in seconds."""
    before_send: Callable[[int], None] | None = None
    """Called with the round's number before each message."""
    on_trained: Callable[[], None] | None = None
    _began: float | None = None

    async def turn(self) -> int | None:
        if self._began is not None:
            await self.finished(self.round, time.perf_counter() - self._began)
            if self.round + 1 >= self.barrier.allowed:
                return None
        turn = await super().turn()
        self._began = time.perf_counter()
        return turn

    def _is_late(self, t: int) -> bool:
        """Return whether the server's step of the round is already here."""
        return self.run.centre is not None and self.network.mailbox(self.id).has_message("step", t)

    async def train(self, t: int) -> Any:
        if t == self.jumped or self._is_late(t):
            return None
        vector = await super().train(t)
        if vector is not None and self.on_trained is not None:
            self.on_trained()
        return vector

    async def send(self, to: Sequence[NodeId], type: str, value: Any, t: int) -> None:
        if self._is_late(t):
            return
        if self.before_send is not None:
            self.before_send(t)
        is_old_model = t == self.jumped and type == "half"
        await super().send(to, type, None if is_old_model else value, t)

    async def aggregate(self, t: int, heard: Heard, own: Any = None, stage: str = "") -> Any:
        usual = self.aggregator
        if t != self.jumped or usual is None:
            return await super().aggregate(t, heard, own, stage)
        trusted = self._drop_excluded(heard)
        if len(trusted.values) > 2 * usual.receiver.f:  # else too few are left for a median
            heard = trusted
        aggregator = NodeAggregator(adapt_to_no_own_row(usual.operator, usual.receiver.f), usual.receiver.f, "none")
        return await self._aggregate_with(aggregator, t, heard, None, stage)

    def _list_excluded(self, nodes: Collection[NodeId]) -> Collection[NodeId]:
        return () if self.aggregator is None else self.aggregator.receiver.list_exclusions(nodes)

    def _drop_excluded(self, heard: Heard) -> Heard:
        """Return the messages with the excluded senders as missing, for an aggregator that does not know them."""
        excluded = self._list_excluded(heard.values)
        values = {node: value for node, value in heard.values.items() if node not in excluded}
        return replace(heard, values=values, missing=(*heard.missing, *excluded), lost=heard.lost.union(excluded))


class Follower(NodeProcess):
    """A node with data: a worker or a peer. Its program runs in a session; a new one begins when it must catch up."""

    node: ActorRef
    barrier: RoundBarrier
    _session: asyncio.Task[None] | None = None
    _over: asyncio.Future[None]
    _context_class = CatchUpContext
    _has_trained = False
    _training_error = ""  # the last one, until a step succeeds

    def check_training(self) -> None:
        """Raise InvalidRun if every local step of this process has failed."""
        if self._training_error:
            raise InvalidRun(f"every training step of node {self.id} failed: {self._training_error}")

    def _note_trained(self) -> None:
        self._has_trained = True
        self._training_error = ""

    def _record_event(self, event: NodeEvent) -> None:
        super()._record_event(event)
        if event.error and not self._has_trained and self.id not in self.deployment.byzantine:
            self._training_error = event.error

    async def _evaluate(self) -> dict[str, float]:
        metrics: dict[str, float] = await self.node.evaluate()
        return metrics

    async def _make_outcome(self, rounds: int) -> Outcome:
        return Outcome(rounds, str(await self.node.digest()), select_finite_metrics(await self._evaluate()))

    def _start_session(self, round: int, session: Callable[[RoundBarrier], Awaitable[None]], rounds: int) -> None:
        """Cancel the running session, and begin another one with this round."""
        previous, self.barrier = self._session, RoundBarrier(rounds)
        barrier = self.barrier
        if previous is not None:
            previous.cancel()

        async def run_session() -> None:
            await barrier.jump_to_round(self.id, round)
            if previous is not None:
                await asyncio.gather(previous, return_exceptions=True)
            try:
                await session(barrier)
            except Stopped:
                pass
            except Exception as error:
                if not self._over.done():
                    self._over.set_exception(error)

        self._session = asyncio.create_task(run_session())

    def _make_context(self, barrier: RoundBarrier, aggregator: NodeAggregator | None = None) -> CatchUpContext:
        train, take = STEPS[self.deployment.exchange]
        byzantine = self.id in self.deployment.byzantine
        context = self._context_class(
            Participant(self.id, self.node, train, take, byzantine, accomplices=[self.id], knowledge="own"),
            self.common,
            self.network,
            barrier,
            aggregator,
            tell=self._record_event,
            patience=None if aggregator is None else self.common.rounds.patience,
            audits=lambda _: self.deployment.audit,
        )
        context.finished = self._on_round_end
        context.on_trained = self._note_trained
        return context

    async def _on_round_end(self, number: int, seconds: float) -> None:
        await self._publish_report(number, seconds)
        if self._training_error:
            return
        if self._writer is not None and has_method(self.node, "trained"):  # a malicious node has no model to keep
            await self._writer.add_round(self.history[-1])

    async def _fetch_trained_model(self) -> Mapping[str, Tensor]:
        return dict(await call_node(self.node, "trained"))

    async def _cancel_tasks(self, *tasks: asyncio.Task[Any] | None) -> None:
        for task in (*tasks, self._session):
            if task is not None:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)


def format_dial_hints(url: str) -> str:
    return f"is the other side started? does a firewall close the port? is {url} the right address in the file?"


def select_finite_metrics(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Return the finite metrics, because JSON cannot hold others."""
    return {name: float(value) for name, value in metrics.items() if math.isfinite(value)}
