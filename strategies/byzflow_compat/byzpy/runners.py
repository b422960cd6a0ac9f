"""ByzPy's ways to train, with a parameter server or peer to peer. `Federation` does the work."""

import asyncio
import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, replace
from logging import getLogger
from typing import Any, NamedTuple, Self

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from torch import Tensor

from byzflow.actors import ActorRef
from byzflow.actors.subtask import Pool
from byzflow.errors import ArgumentError, FederationError
from byzflow.federation.federation import Federation
from byzflow.federation.round_report import History, RoundReport
from byzflow.federation.rounds.adversary import Adversary
from byzflow.federation.rounds.node_context import call_node, has_method
from byzflow.federation.runtime.supervision import Supervision
from byzflow.peers.network.messages import NodeId
from byzflow.registry.auto import choose_policy, describe_choice, replace_auto
from byzflow.topology import topology as graphs
from byzflow.topology.topology import Source
from byzflow_compat.byzpy.conventions import accept_alias, can_call
from byzflow_compat.byzpy.custom import Stage, compose_stages

Nodes = Sequence[Any] | Mapping[NodeId, Any]


class _Runner:
    """Nodes that train in rounds, and end with the runner.

    Parameters
    ----------
    honest_nodes, byzantine_nodes : objects or actors, in lists (with ids 0, 1, ... through both) or by id.
    aggregator, pre_aggregator : an aggregator, and one step or a list of steps before it.
    f : value for each f that these leave open. Default: the aggregator's.
    settings : all other arguments of `Federation`. Honest nodes with a `digest` begin with the first one's model,
        unless `begin` is "check" or "own".
    """

    def __init__(
        self,
        honest_nodes: Nodes,
        byzantine_nodes: Nodes | None,
        topology: Source,
        aggregator: Stage,
        pre_aggregator: Stage | Sequence[Stage] | None,
        f: int | None,
        settings: dict[str, Any],
    ) -> None:
        honest = _index_nodes(honest_nodes, 0)
        byzantine = _index_nodes(byzantine_nodes or (), len(honest))
        if not honest:
            raise FederationError("there is no honest node: nothing can be learned")
        if duplicates := honest.keys() & byzantine.keys():
            raise FederationError(f"two nodes have the id {', '.join(map(str, duplicates))}")
        begin = "copy" if all(has_method(node, "digest") for node in honest.values()) else "check"
        is_star = isinstance(topology, str) and topology == "star"
        policy = choose_policy(aggregator, "server" if is_star else "gossip")
        operator = compose_stages(pre_aggregator, replace_auto(aggregator, policy, f), f)
        f = operator.declared if f is None else f
        adversary = replace(settings.pop("adversary", Adversary()), nodes=tuple(byzantine))
        settings = {"begin": begin, "adversary": adversary, **settings}
        self.federation = Federation(honest | byzantine, topology, operator, f, **settings)
        self.federation.state.run.policy = policy
        if policy.rule:
            getLogger("byzflow").info("%s", describe_choice(operator))

    @property
    def history(self) -> History:
        return self.federation.history

    async def shutdown(self) -> None:
        """End the run, the nodes' pools, and the workers of nodes that are actors. May be called twice."""
        await self.federation.stop()
        await asyncio.gather(*(_shut_down_node(member.node) for member in self.federation.members.values()))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *raised: object) -> None:
        await self.shutdown()


def _index_nodes(nodes: Nodes, first_id: int) -> dict[NodeId, Any]:
    return dict(nodes) if isinstance(nodes, Mapping) else dict(enumerate(nodes, first_id))


async def _shut_down_node(node: Any) -> None:
    if has_method(node, "shutdown_distributed"):
        with suppress(Exception):  # a dead worker has nothing to end
            await call_node(node, "shutdown_distributed")
    if isinstance(node, ActorRef):
        await node.aclose()


class ParameterServer(_Runner):
    """Training with a server, which aggregates the nodes' gradients and sends all nodes the same step.

        server = ParameterServer(honest, byzantine, aggregator="nnm | trimmed_mean", f=2)
        for _ in range(100):
            gradient = await server.round()
        await server.shutdown()

    `actor_pool` computes the aggregates, which saves no time on a single machine. `model` is the server's own model,
    with `apply_server_gradient`. `scheduler_metadata` is unused; ByzPy has it.
    """

    def __init__(
        self,
        honest_nodes: Nodes,
        byzantine_nodes: Nodes = (),
        aggregator: Stage = "mean",
        pre_aggregator: Stage | Sequence[Stage] | None = None,
        update_byzantines: bool = False,
        *,
        f: int | None = None,
        actor_pool: Pool | None = None,
        model: Any = None,
        adversary: Adversary = Adversary(),
        supervision: Supervision = Supervision(),
        scheduler_metadata: Any = None,
        **settings: Any,
    ) -> None:
        if model is not None and not has_method(model, "apply_server_gradient"):
            kind = type(model).__name__
            raise FederationError(f"the server's model needs apply_server_gradient, {kind} has none: see LearnerNode")
        self._server = _ServerSide(model)
        settings |= {
            "server": self._server,
            "adversary": replace(adversary, receives=update_byzantines),
            "supervision": replace(supervision, pool=actor_pool),
        }
        super().__init__(honest_nodes, byzantine_nodes, "star", aggregator, pre_aggregator, f, settings)

    @property
    def report(self) -> RoundReport:
        """The report of the last round."""
        return self.history[-1]

    async def round(self) -> Tensor:
        """Run a round, and return the aggregate that all nodes applied.

        Raises FederationError if no step was possible. The models are then unchanged, and you can run another round.
        """
        self._server.step = None
        report = await self.federation.round()
        if self._server.step is None:
            raise FederationError(f"round {report.round + 1} made no step: {report.problem or 'no node sent a vector'}")
        return self._server.step


class _ServerSide:
    """The server's side: it stores the last aggregate, and updates the server's model if there is one."""

    def __init__(self, model: Any) -> None:
        self.model = model
        self.step: Tensor | None = None

    def apply_server_gradient(self, step: Tensor) -> None:
        self.step = step
        self._call_model("apply_server_gradient", step)

    def apply_server_update(self, step: Tensor) -> None:
        self.step = step
        self._call_model("apply_server_update", step)

    def set_parameters(self, vector: Tensor) -> None:
        self._call_model("set_parameters", vector)

    def digest(self) -> Any:
        return self._call_model("digest")

    def _call_model(self, method: str, *arguments: Tensor) -> Any:
        return getattr(self.model, method)(*arguments) if has_method(self.model, method) else None


class PeerToPeer(_Runner):
    """Training by gossip: each node takes a half step, and continues from the aggregate of the models it receives.

        p2p = PeerToPeer(honest, byzantine, "ring", aggregator="median", lr=0.1)
        await p2p.bootstrap()
        for _ in range(100):
            await p2p.round()
        await p2p.shutdown()

    `lr` is the step size; None keeps that of the nodes. `channel_name` is unused; ByzPy has it.
    """

    def __init__(
        self,
        honest_nodes: Nodes,
        byzantine_nodes: Nodes | None = None,
        topology: Source = "full",
        aggregator: Stage = "median",
        pre_aggregator: Stage | Sequence[Stage] | None = None,
        *,
        f: int | None = None,
        lr: float | None = None,
        channel_name: str = "",
        **settings: Any,
    ) -> None:
        if isinstance(topology, str) and topology == "star":
            raise FederationError("a star has a centre: use a ParameterServer")
        if settings.pop("context_factory", None) is not None:
            advice = "choose the place of each node with HonestNodeActor.spawn(..., backend=...)"
            raise ArgumentError(f"PeerToPeer accepts no context_factory, because it has its own network: {advice}")
        super().__init__(honest_nodes, byzantine_nodes, topology, aggregator, pre_aggregator, f, settings)
        self.lr = lr

    async def bootstrap(self) -> None:
        """Set the step size of the nodes, and start them. `round` does this if needed."""
        if self.lr is not None and not self.federation.running:
            honest = [member.node for member in self.federation.members.values() if not member.byzantine]
            await asyncio.gather(*(call_node(node, "set_lr", self.lr) for node in honest))
        await self.federation.start()

    async def round(self) -> RoundReport:
        """Run a round of all nodes."""
        await self.bootstrap()
        return await self.federation.round()


class DecentralizedPeerToPeer(PeerToPeer):
    """The same, with the method names of ByzPy's second implementation."""

    start = PeerToPeer.bootstrap
    run_round_async = PeerToPeer.round
    stop = PeerToPeer.shutdown


class Edge(NamedTuple):
    """An edge from node u to node v."""

    u: int
    v: int


class _NumberedTopology(graphs.Topology):
    """One of byzflow's graphs, with ByzPy's attributes. It equals the same graph without them."""

    @property
    def n(self) -> int:
        return len(self)

    @property
    def out(self) -> dict[NodeId, list[NodeId]]:
        return {node: list(self.neighbours(node)) for node in self.nodes}

    @property
    def in_(self) -> dict[NodeId, list[NodeId]]:
        return {node: list(self.in_neighbours(node)) for node in self.nodes}

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, graphs.Topology):
            return NotImplemented
        return all(getattr(self, field.name) == getattr(other, field.name) for field in fields(self))

    __hash__ = graphs.Topology.__hash__


class Topology:
    """Graphs of nodes 0 to n - 1: `Topology(n, edges)` with directed edges, `ring` and `complete`.

    Each has `n`, and the neighbours of each node in `out` and `in_`.
    """

    def __new__(cls, n_nodes: int, edges: Iterable[tuple[int, int]]) -> graphs.Topology:  # type: ignore[misc]
        """Return one of byzflow's graphs."""
        return _NumberedTopology(tuple(range(n_nodes)), tuple(dict.fromkeys(edges)), directed=True)

    @staticmethod
    def ring(n: int, k: int = 1) -> graphs.Topology:
        """Return a graph that joins each node to the k nodes before it and the k nodes after it."""
        pairs = {(min(a, b), max(a, b)) for a in range(n) for d in range(1, k + 1) if (b := (a + d) % n) != a}
        return _NumberedTopology(tuple(range(n)), tuple(pairs))

    @staticmethod
    def complete(n: int) -> graphs.Topology:
        return Topology.ring(n, n // 2)


@accept_alias("ps", "runner")
async def train_with_progress(
    runner: Any,
    rounds: int,
    eval_callback: Callable[..., Any] | None = None,
    eval_interval: int = 1,
    *,
    console: Console | None = None,
) -> list[Any]:
    """Run rounds with a progress bar, and return the metrics of every `eval_interval`-th round.

    Rounds count from 1. `runner` is a `ParameterServer`, `PeerToPeer` or `Federation`. The callback chooses the form of
    the entries:

    * `eval_callback(round)`, as in ByzPy: {"round": round, "metrics": metrics}.
    * `eval_callback()`: (round, metrics), also for the last round.
    * None: the same, with the metrics of the round's report. A runner without a `history` gives no entries.

    Raises FederationError unless rounds >= 0 and eval_interval >= 1.
    """
    if rounds < 0 or eval_interval < 1:
        raise FederationError(f"rounds must be >= 0 and eval_interval >= 1, got {rounds} and {eval_interval}")
    takes_round = eval_callback is not None and not can_call(eval_callback)
    evaluations: list[Any] = []
    metrics_column = TextColumn("{task.fields[shown]}", markup=False)
    columns = (TextColumn("training"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn(), metrics_column)
    with Progress(*columns, console=console) as bar:
        task = bar.add_task("training", total=rounds, shown="")
        for number in range(1, rounds + 1):
            await runner.round()
            bar.update(task, advance=1)
            is_due = number % eval_interval == 0
            if number == rounds and not takes_round:
                is_due = True
            has_metrics = eval_callback is not None or hasattr(runner, "history")
            if not is_due or not has_metrics:
                continue
            if takes_round:
                metrics = await _evaluate(runner, eval_callback, number)
                evaluations.append({"round": number, "metrics": metrics})
            else:
                metrics = await _evaluate(runner, eval_callback)
                evaluations.append((number, metrics))
            bar.update(task, shown=_format_metrics(metrics))
    return evaluations


async def _evaluate(runner: Any, callback: Callable[..., Any] | None, *arguments: int) -> Any:
    if callback is None:
        return runner.history[-1].metrics
    metrics = callback(*arguments)
    if inspect.isawaitable(metrics):
        return await metrics
    return metrics


def _format_metrics(metrics: Any) -> str:
    """Return the numbers among the metrics as text. A callback may return anything."""
    if not isinstance(metrics, Mapping):
        return ""
    parts = []
    for name, value in metrics.items():
        with suppress(TypeError, ValueError):
            parts.append(f"{name} {value:.4g}")
    return "  ".join(parts)
