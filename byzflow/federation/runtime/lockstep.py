"""Many nodes in one process: their programs advance side by side, and equal steps run as one operation.

The programs are those of every federation. No message passes a mailbox and no node waits for a clock: a step begins
when all nodes that can reach it are there.
"""

import asyncio
import gc
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from byzflow.aggregation.arrays.layers import needs_layers
from byzflow.common.text.name_lists import node_sort_key
from byzflow.engine.run.stack import is_screened_stackable
from byzflow.engine.walk import has_state
from byzflow.errors import FederationError, QuorumLost, format_error
from byzflow.federation.round_report import Ledgers
from byzflow.federation.rounds.node_context import NodeContext, NodeEvent, set_scheduled_lr
from byzflow.federation.runtime.lifecycle import Lifecycle
from byzflow.federation.runtime.lockstep_batches import aggregate_in_batches, choose_batch_size, compute_attacks
from byzflow.federation.runtime.lockstep_context import TURN, Exchange, Step, SteppedContext
from byzflow.federation.runtime.members import Member
from byzflow.federation.runtime.supervision import Supervision
from byzflow.peers.network.messages import Heard, NodeId
from byzflow.topology.topology import Topology

STEP_ORDER = ("begin", "turn", "aggregate", "attack", "recv")  # attacks wait for all that honest nodes send
Waiting = dict[Step, list[SteppedContext]]


class Lockstep(Lifecycle):
    """The programs of all nodes, which go through each round together."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        gc.collect()  # a graph of thousands of nodes leaves much behind, and the programs can use that memory
        self.network = self._state.network
        self._idle: list[SteppedContext] = []
        self._exchanges: dict[tuple[str, int], Exchange] = {}
        self._graph_and_sample: tuple[int, tuple[Topology, frozenset[NodeId]]] | None = None
        self.weight_cache: dict[tuple[float, ...], tuple[float, ...]] = {}  # nodes share equal mixing weights
        self.is_lossy = False

    def _launch_program(self, member: Member, context: NodeContext) -> None:
        assert isinstance(context, SteppedContext)
        context.id, context.host = member.id, self
        context.patience = 0.0  # a message that is not there when all wait will never come
        first = next(iter(self._contexts.values()))  # nodes share their equal parts, which saves memory
        context.tell, context.audits, context.stages = first.tell, first.audits, first.stages
        if not any(map(has_state, self._state.operator.parts)):
            context.aggregator = first.aggregator
        context.program = self._program(member.id)(context)
        ended: asyncio.Future[None] | None = next(iter(self.tasks.values()), None)
        self.tasks[member.id] = ended or asyncio.get_running_loop().create_future()
        self._idle.append(context)

    async def stop_programs(self) -> set[asyncio.Future[None]]:
        self.ended = True
        for context in self._idle:
            if context.step is TURN and self.fault is None:
                await self._resume_programs([context], [None], defaultdict(list))
        self._close_programs()
        for task in self.tasks.values():
            task.cancel()
        return set()

    def _close_programs(self) -> None:
        for context in self._idle:
            context.program.close()

    def get_graph_and_sample(self, t: int) -> tuple[Topology, frozenset[NodeId]]:
        if self._graph_and_sample is None or self._graph_and_sample[0] != t:
            self._graph_and_sample = t, (self._state.run.at(t), self._state.run.sampled(t))
        return self._graph_and_sample[1]

    def get_exchange(self, type: str, t: int) -> Exchange:
        exchange = self._exchanges.get((type, t))
        if exchange is None:
            run = self._state.run
            nodes, rounds = self.get_graph_and_sample(t)[0].nodes, range(t - 1, t - 1 - run.rounds.staleness, -1)
            earlier = [run.get_sent_vector(node, type, round) for round in rounds for node in nodes]
            exchange = Exchange(len(nodes), len(run.contributors - run.find_away_nodes(t)), earlier)
            self._exchanges[type, t] = exchange
        return exchange

    async def run_round(self, number: int, awaited: Collection[NodeId]) -> None:
        """Run all programs until each waits for the next round."""
        self._graph_and_sample = None  # there may be another graph
        self.is_lossy = bool(self._state.run.rounds.simulated)
        collecting = gc.isenabled()
        gc.disable()  # it would look through all programs again and again
        try:
            await self._run_steps(number)
            for (_, t), exchange in self._exchanges.items():
                if (totals := exchange.totals) is not None:
                    totals.tell(NodeEvent("", t, totals.to_outcome(self.get_graph_and_sample(t)[0])))
        finally:
            self._exchanges.clear()
            if collecting:
                gc.enable()

    async def _run_steps(self, number: int) -> None:
        waiting: Waiting = defaultdict(list)
        if self.is_lossy:  # earlier absences have changed the order, which no checkpoint holds
            self._idle.sort(key=lambda context: node_sort_key(context.id))
        for context in self._idle:
            if context.id in self.tasks:
                waiting[context.step].append(context)
            else:  # it was removed
                context.program.close()
        self._idle = []
        while waiting and self.fault is None and not self.ended:
            step = min(waiting, key=lambda step: STEP_ORDER.index(step.name))
            if step.name == "recv":
                contexts, outcomes = await self._deliver_messages(waiting)
            else:
                contexts = waiting.pop(step)
                if step.name == "aggregate" and len(contexts) > (size := choose_batch_size(contexts)):
                    waiting[step] = later = contexts
                    contexts = later[:size]
                    del later[:size]
                outcomes = [None] * len(contexts)
            if step.name == "turn":
                contexts, outcomes = self._begin_round(contexts, number)
                if self._state.run.lr is not None:
                    for context in contexts:
                        await set_scheduled_lr(context)
            elif step.name == "aggregate":
                outcomes = await self._aggregate_all(contexts, step.round, step.stage)
            elif step.name == "attack":
                outcomes = await compute_attacks(contexts, step.type, step.round)
            await self._resume_programs(contexts, outcomes, waiting)
            await asyncio.sleep(0)  # lets another task stop the run
        self._idle += [context for contexts in waiting.values() for context in contexts]
        if self.ended:
            self._close_programs()

    async def _resume_programs(self, contexts: list[SteppedContext], outcomes: Sequence[Any], waiting: Waiting) -> None:
        at = self._state.barrier.current_round
        for context, outcome in zip(contexts, outcomes, strict=True):
            try:
                awaited = context.program.send(outcome)
                if awaited is not context:
                    raise FederationError("in lock-step a program awaits nothing but the steps of its own node")
            except StopIteration:
                await self._state.barrier.leave([context.id])
            except Exception as error:
                context.program.close()
                await self._abort_run(FederationError(f"node {context.id}: {format_error(error)}"))
                return
            else:
                if context.step is TURN:
                    at[context.id] += 1
                waiting[context.step].append(context)

    def _begin_round(self, contexts: list[SteppedContext], number: int) -> tuple[list[SteppedContext], list[Any]]:
        """Return the nodes whose next round may begin, and its number."""
        at, away = self._state.barrier.current_round, self._state.run.find_away_nodes(number)
        for context in contexts:
            at[context.id] += context.id in away and at[context.id] == number
        ready = [context for context in contexts if at[context.id] <= number]
        self._idle += [context for context in contexts if at[context.id] > number]
        for context in ready:
            context.round = at[context.id]
        return ready, [context.round for context in ready]

    async def _deliver_messages(self, waiting: Waiting) -> tuple[list[SteppedContext], list[Any]]:
        """Return the nodes whose messages are complete, and these messages. All nodes wait for messages here."""
        for is_last_chance in (False, True):
            for step, contexts in waiting.items():
                exchange = self.get_exchange(step.type, step.round)
                ready, heard, pending = list[SteppedContext](), list[Heard](), list[SteppedContext]()
                for context in contexts:
                    try:
                        messages = context.collect_messages(exchange, is_last_chance)
                    except QuorumLost as error:
                        await self._abort_run(error)
                        return [], []
                    if messages is None:
                        pending.append(context)
                    else:
                        ready.append(context)
                        heard.append(messages)
                if not ready:
                    continue
                if pending:
                    waiting[step] = pending
                else:
                    del waiting[step]
                return ready, heard
        raise AssertionError("no node waits after the last chance")

    async def _aggregate_all(self, contexts: list[SteppedContext], t: int, stage: str) -> list[Any]:
        """Return the aggregate of each node. Nodes that a batch cannot serve run one by one."""
        operator = self._state.operator
        results: dict[int, Any] = {}
        aggregator, exchange = contexts[0].aggregator, contexts[0].exchange
        weighted = aggregator is not None and aggregator.sample_weights
        can_batch = not operator.accepts & ({"losses", "sample_weights"} if weighted else {"losses"})
        if needs_layers(operator) or any(map(has_state, operator.parts)):
            can_batch = is_screened_stackable(operator)
        if can_batch and not stage and exchange is not None:
            results = aggregate_in_batches(operator, exchange, contexts, t)
        for k, context in enumerate(contexts):
            if k not in results:
                results[k] = await NodeContext.aggregate(context, t, context.to_aggregate, context.own_vector, stage)
        return [results[k] for k in range(len(contexts))]


def check_lockstep(members: Iterable[Member], policy: Supervision, is_gossip: bool, ledgers: Ledgers | None) -> None:
    """Raise FederationError for settings that do not work in lock-step."""
    if not is_gossip:
        raise FederationError("lockstep=True needs a graph without a server, such as 'random_regular:10'")
    if remote := [member.id for member in members if member.is_remote or member.virtual is not None]:
        raise FederationError(f"lockstep=True needs all nodes in this process, and node {remote[0]!r} is a VirtualNode")
    if ledgers is not None or policy.pool is not None:
        raise FederationError("lockstep=True runs without ledger=... and pool=...: remove one of them")
