"""One node of a federation whose other nodes are processes, on this machine or on others.

All processes get the same deployment. In a star the node "server" is the centre, and the others are workers; in any
other graph all nodes are peers. They run the programs of `byzflow.federation.programs`, or one of your own.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from byzflow.actors.ref import ActorRef
from byzflow.aggregation.participation import Neutral, Repeats
from byzflow.errors import FederationError, NotWritten, QuorumLost, Stopped
from byzflow.federation.network import protocol
from byzflow.federation.network.messages import Heard, NodeId
from byzflow.federation.network.protocol import Check
from byzflow.federation.network.tcp import Handler, TcpNetwork
from byzflow.federation.processes.deployment import Address as Address
from byzflow.federation.processes.deployment import Deployment as Deployment
from byzflow.federation.processes.deployment import format_url
from byzflow.federation.round_report import TRAFFIC, History, RoundReport, Sink
from byzflow.federation.rounds.aggregation import NodeAggregator, without_own
from byzflow.federation.rounds.node_context import STEPS, NodeContext, NodeEvent, Participant, ask, can
from byzflow.federation.rounds.schedule import RoundBarrier
from byzflow.federation.runtime.model_writer import ModelWriter
from byzflow.federation.site_metrics import median_over_sites
from byzflow.transport.address import is_here

START = 3.0  # seconds to wait for other nodes once the quorum is there
LONGEST = 10.0  # seconds that a round waits for late nodes if no deadline is given
SECRETS = ("BYZFLOW_SECRET", "BYZPY_HMAC_SECRET")
NEVER = "never came"
Say = Callable[[str], None]


@dataclass(frozen=True)
class Outcome:
    """The result of a node: the number of rounds that its model has seen, its digest, and test metrics."""

    rounds: int
    digest: str
    metrics: dict[str, float]


class NodeProcess:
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
        say: Say = lambda line: None,
        warn: Say | None = None,
        sinks: Sequence[Sink] = (),
        on_open: Callable[[], None] = lambda: None,
    ) -> None:
        self.deployment, self.id, self.say, self.sinks = deployment, id, say, tuple(sinks)
        self.on_open, self.warn = on_open, warn or (lambda line: self.say(line))
        self.common, self.history = deployment.run, History()
        self.changed = asyncio.Event()
        """Set whenever another node connects, leaves or sends something."""
        graph = self.common.graph()
        order = [*graph.nodes]
        first = self.common.at(0)
        near = {*first.neighbours(id), *first.in_neighbours(id)} if first is graph else {*order} - {id}
        before, after = order[: order.index(id)], order[order.index(id) + 1 :]
        own = deployment.addresses.get(id, Address())
        folder = _keys(keys or own.keys)
        self._since = {node: (NEVER, time.monotonic()) for node in order if node != id}
        self._counted: dict[NodeId, dict[str, int]] = {}
        self._events: list[NodeEvent] = []
        self._carried = (0, 0)
        self._hinted, self._troubles = False, Repeats()
        self.network = TcpNetwork(
            id,
            graph,
            deployment.contract,
            self._accepts(protocol.vector),
            listen=self._listens(folder, plain) if near & {*after} else None,
            dial={node: deployment.url(node) for node in before if node in near},
            names=deployment.names(),
            keys=folder,
            plain=plain,
            on_link=self._came,
            on_end=self._left,
            on_trouble=self._trouble,
            give_up=self.common.centre is not None,
            resend=self.common.centre is None and deployment.pending is None,
        )
        self.network.description = None if deployment.description is None else deployment.description.to_json()
        file = self.file_of(deployment.checkpoint.model)
        self._writer = None if file is None else ModelWriter(file, deployment.checkpoint, self.common.f)

    async def run(self) -> Outcome:
        """Take part in the run until it ends. Raises QuorumLost if too few nodes connect or send."""
        raise NotImplementedError

    def leave(self) -> float:
        """Ask the node to end before the run does. Returns the seconds after which its `run` should be cancelled."""
        self.leaving = True
        return 0.0

    def _accepts(self, vector: Check) -> dict[str, Check | tuple[Check, Handler]]:
        """Return the checks of the messages that this role accepts, by type; `vector` is the check for rounds."""
        raise NotImplementedError

    def _types(self, type: str) -> str:
        """Return the message type that the role's program receives; "*" for a program of the user's own."""
        return type if self.deployment.program is None else "*"

    def _aggregator(self, neutral: Neutral) -> NodeAggregator:
        aggregator = NodeAggregator(self.deployment.operator, self.common.f, neutral)
        aggregator.sample_weights = self.common.rounds.weights
        aggregator.sizes = self.common.rounds.sizes
        return aggregator

    @property
    def keeps_figures(self) -> bool:
        """Whether this node writes down how the run goes: the server, or each peer."""
        return self.common.centre in (None, self.id)

    def file_of(self, path: str | Path | None) -> Path | None:
        """Return this node's file for a path of the configuration.

        The server has the path itself. Each peer has a file of its own, such as "rounds-3.csv", and a worker has none.
        """
        if path is None or not self.keeps_figures:
            return None
        path = Path(path)
        return path if self.id == self.common.centre else path.with_name(f"{path.stem}-{self.id}{path.suffix}")

    async def _save_model(self, holder: Any, rounds: int) -> None:
        """Write the holder's model to this node's file, if both exist. Raises CheckpointError if that fails."""
        if self._writer is not None and can(holder, "trained"):  # a malicious node has no model to keep
            if not self._writer.has_best:
                await asyncio.to_thread(self._writer.write, await ask(holder, "trained"), rounds)
            if rounds == self.deployment.total:
                self.say(self._writer.summarize(None if self.common.centre else self.id))

    async def _keep_best(self, holder: Any) -> None:
        """Write the holder's model, if the round of the last report is the best one so far."""
        report = self.history[-1]
        if self._writer is not None and self._writer.is_best(report) and can(holder, "trained"):
            try:
                await asyncio.to_thread(self._writer.write, await ask(holder, "trained"), report.round + 1, report)
            except NotWritten as error:
                self.warn(str(error))

    # ------------------------------------------------------------------ links

    def _listens(self, keys: Path | None, plain: bool) -> str:
        """Return the URL at which this node listens. Without keys, only nodes on this machine can connect."""
        self.deployment.url(self.id)
        own = self.deployment.addresses[self.id]
        assert own.host is not None
        assert own.port is not None
        host = own.bind_host
        if keys is None and not plain and is_here(own.host):
            if not is_here(host):
                self.say(f"no keys: listening at {own.host} alone, not at {host}")
            host = own.host
        return format_url(host, own.port)

    def _came(self, node: NodeId) -> None:
        self._since[node] = ("", time.monotonic())
        self._troubles = Repeats()
        self.say(f"{node} is connected")
        self.changed.set()

    def _left(self, node: NodeId, why: str) -> None:
        self._since[node] = (why, time.monotonic())
        self.warn(f"{node} is gone: {why}")
        self.changed.set()

    def _trouble(self, where: str, reason: str, pause: float) -> None:
        if not self._troubles.due((where, reason)):
            return  # a worker may wait for hours
        answered = self._hinted or "refused:" in reason  # then the other side is there
        self.warn(f"{reason}; again in {pause:.1f} s" + ("" if answered else f" ({hints(where)})"))
        self._hinted = self._hinted or not answered

    async def _until(self, true: Callable[[], Any], seconds: float | None) -> bool:
        """Wait until `true()` holds, which other nodes change; return False if it does not within `seconds`."""
        try:
            async with asyncio.timeout(seconds):
                while not true():
                    self.changed.clear()
                    await self.changed.wait()
        except TimeoutError:
            return False
        return True

    async def _gathered(self) -> None:
        """Wait for the quorum, and a moment longer for the other nodes. They may also connect later."""
        others = [node for node in self.common.at(0).in_neighbours(self.id) if node in self.common.contributors]
        needed, patience = self.common.needed(others), self.common.rounds.patience
        secured = "TLS" if self.network.hub.keys else "not encrypted"
        self.say(
            f"listening at {self.network.hub.url}, {secured}; waiting for {needed} of {', '.join(map(str, others))}"
        )

        def there() -> int:
            return len({*others} & self.network.lines.keys())

        if not await self._until(lambda: there() >= needed, patience):
            raise QuorumLost(
                f"{there()} of {needed} needed nodes came in {patience:g} s; "
                f"missing: {'; '.join(f'{node} ({why})' for node, why in self._absent(others).items())}"
            )
        await self._until(lambda: there() == len(others), START)

    # ------------------------------------------------------------------ reports

    def _refusals(self) -> dict[NodeId, dict[str, int]]:
        """Return the messages refused since the last report, counted by node and reason."""
        new = {}
        for node, reasons in self.network.mailbox(self.id).refused.items():
            before = self._counted.get(node, {})
            if more := {why: n - before.get(why, 0) for why, n in reasons.items() if n > before.get(why, 0)}:
                new[node] = more
        return new

    def _absent(self, missing: Iterable[NodeId]) -> dict[NodeId, str]:
        """Return why each of these nodes is missing, and for how long."""
        told, refused = {}, self._refusals()
        for node in missing:
            why, since = self._since[node]
            age = f"{time.monotonic() - since:.0f} s"
            if node in self.network.lines and node in refused:
                told[node] = f"refused: {', '.join(refused[node])}"
            elif node in self.network.lines:
                told[node] = "connected, but silent or late"
            else:
                told[node] = f"{why}, {age}" if why == NEVER else f"{why or 'gone'}, {age} ago"
        return told

    def _tell(self, event: NodeEvent) -> None:
        self._events.append(event)

    async def _report(self, number: int, seconds: float, **more: Any) -> None:
        """Make the report of a finished round, and pass it to the sinks."""
        metrics = finite(await self._evaluate()) if self.deployment.evaluates(number + 1) else {}
        if more.get("sites") and not metrics and not self._has_test_data():
            metrics, more["from_sites"] = median_over_sites(more["sites"], self.common.f), True
        told, self._events = self._events, []
        more |= self._traffic()
        report = RoundReport.of(number, seconds, self.network.linked, told, metrics=metrics, **more)
        report = replace(report, absent=self._absent(report.missing), refused=self._refusals())
        self._counted = {node: dict(each) for node, each in self.network.mailbox(self.id).refused.items()}
        self.history.append(report)
        for sink in self.sinks:
            sink(report)

    def _traffic(self) -> dict[str, int]:
        """Return the bytes that this node has received and sent since the last report."""
        before, self._carried = self._carried, self.network.carried
        return {name: now - then for name, now, then in zip(TRAFFIC, self._carried, before, strict=True)}

    async def _evaluate(self) -> dict[str, float]:
        raise NotImplementedError

    def _has_test_data(self) -> bool:
        return True


class _Context(NodeContext):
    """The context of a node that may be late: it skips the steps that would arrive too late."""

    jumped: int | None = None
    """The round to which the node jumped. It sends nothing there, because its model is old."""
    finished: Callable[[int, float], Awaitable[None]]
    """Awaited after each round, with the round's number and its duration in seconds."""
    _began: float | None = None

    async def turn(self) -> int | None:
        if self._began is not None:
            await self.finished(self.round, time.perf_counter() - self._began)
            if self.round + 1 >= self.barrier.allowed:
                return None
        turn = await super().turn()
        self._began = time.perf_counter()
        return turn

    def _late(self, t: int) -> bool:
        """Return whether the server's step of the round is already here."""
        return self.run.centre is not None and self.network.mailbox(self.id).holds("step", t)

    async def train(self, t: int) -> Any:
        return None if t == self.jumped or self._late(t) else await super().train(t)

    async def send(self, to: Sequence[NodeId], type: str, value: Any, t: int) -> None:
        if not self._late(t):
            await super().send(to, type, value, t)

    async def aggregate(self, t: int, heard: Heard, own: Any = None, stage: str = "") -> Any:
        usual = self.aggregator
        if t == self.jumped and usual is not None:
            self.aggregator = NodeAggregator(without_own(usual.operator, usual.f), usual.f, "none")
        try:
            return await super().aggregate(t, heard, own, stage)
        finally:
            self.aggregator = usual


class Follower(NodeProcess):
    """A node with data: a worker or a peer. Its program runs in a session; a new one begins when it must catch up."""

    node: ActorRef
    barrier: RoundBarrier
    _session: asyncio.Task[None] | None = None
    _over: asyncio.Future[None]

    async def _evaluate(self) -> dict[str, float]:
        found: dict[str, float] = await self.node.evaluate()
        return found

    async def _outcome(self, rounds: int) -> Outcome:
        return Outcome(rounds, str(await self.node.digest()), finite(await self._evaluate()))

    def _begin(self, round: int, session: Callable[[RoundBarrier], Awaitable[None]], rounds: int) -> None:
        """Cancel the running session, and begin another one with this round."""
        previous, self.barrier = self._session, RoundBarrier(rounds)
        barrier = self.barrier
        if previous is not None:
            previous.cancel()

        async def whole() -> None:
            await barrier.jump(self.id, round)
            if previous is not None:
                await asyncio.gather(previous, return_exceptions=True)
            try:
                await session(barrier)
            except Stopped:
                pass
            except Exception as error:
                if not self._over.done():
                    self._over.set_exception(error)

        self._session = asyncio.create_task(whole())

    def _context(self, barrier: RoundBarrier, aggregator: NodeAggregator | None = None) -> _Context:
        train, take = STEPS[self.deployment.exchange]
        byzantine = self.id in self.deployment.byzantine
        context = _Context(
            Participant(self.id, self.node, train, take, byzantine, [self.id], "own"),
            self.common,
            self.network,
            barrier,
            aggregator,
            tell=self._tell,
            patience=None if aggregator is None else self.common.rounds.patience,
            audits=lambda _: self.deployment.audit,
        )
        context.finished = self._finished
        return context

    async def _finished(self, number: int, seconds: float) -> None:
        await self._report(number, seconds)
        await self._keep_best(self.node)

    async def _cancelled(self, *tasks: asyncio.Task[Any] | None) -> None:
        """Cancel these tasks and the session, and wait for their end."""
        for task in (*tasks, self._session):
            if task is not None:
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)


def hints(url: str) -> str:
    """Return the likely reasons why another node does not answer."""
    return f"is the other side started? does a firewall close the port? is {url} the right address in the file?"


def _keys(folder: str | Path | None) -> Path | None:
    """Return the folder of keys. Raises FederationError if there is no folder, but a secret that all nodes share."""
    if folder is None and (found := [name for name in SECRETS if os.environ.get(name)]):
        raise FederationError(
            f"{found[0]} is set, but one secret for all lets each worker pose as any other: "
            "make a key for each node (byzflow keys new), pass --keys DIR, and unset it"
        )
    return None if folder is None else Path(folder)


def finite(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Return the finite metrics, because JSON cannot hold others."""
    return {name: float(value) for name, value in metrics.items() if math.isfinite(value)}
