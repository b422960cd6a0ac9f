"""The state of a running federation, and the programs of its nodes from start to end."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass, field
from typing import Any

from byzflow.errors import FederationError, QuorumLost, Stopped, WorkerDied, one_line
from byzflow.federation.network.local import LocalNetwork
from byzflow.federation.network.messages import NodeId
from byzflow.federation.round_report import History
from byzflow.federation.rounds.adversary import AdversaryView
from byzflow.federation.rounds.node_context import NodeContext
from byzflow.federation.rounds.schedule import RoundBarrier, Run
from byzflow.federation.runtime.members import Member
from byzflow.federation.runtime.supervision import Supervision, Supervisor
from byzflow.operators import Operator

Program = Callable[[NodeContext], Coroutine[Any, Any, None]]
GRACE = 0.2  # seconds that nodes have to end by themselves when a run is stopped


@dataclass(eq=False)
class RunState:
    """The changing state of a federation; `run` is the part that the nodes know."""

    run: Run
    operator: Operator
    members: dict[NodeId, Member]
    network: LocalNetwork
    policy: Supervision
    server: Any = None
    """The server's own model, if it has one."""
    history: History = field(default_factory=History)
    rows: list[str] = field(default_factory=list)
    """The reports that a checkpoint has held, as its text."""
    adversary_view: AdversaryView = field(default_factory=AdversaryView)
    barrier: RoundBarrier = field(init=False)
    supervisor: Supervisor = field(init=False)
    accomplices: list[NodeId] = field(init=False)
    """The ids of the Byzantine nodes, in their order. They share this list, and see others join and leave."""

    def __post_init__(self) -> None:
        star = self.run.centre is not None
        self.barrier = RoundBarrier(skips=not star)
        self.supervisor = Supervisor(self.policy, self.barrier, star)
        self.accomplices = [member.id for member in self.members.values() if member.byzantine]
        self.run.byzantine = self.accomplices

    @property
    def least(self) -> int:
        """The smallest number of training nodes with which the run continues."""
        return max(self.policy.min_nodes, 2 if self.run.centre is None else 1)

    def training(self) -> list[Member]:
        """Return the members that train and are not lost."""
        return [member for member in self.members.values() if member.trains() and not member.lost]

    async def drop(self, node: NodeId) -> None:
        """Let no node wait for this one any more."""
        self.network.lose(node)
        await self.adversary_view.gone(node)


class Lifecycle:
    """The running programs: one task for each node, and one for the server.

    The round barrier decides which rounds they may begin. The supervisor replaces dead workers; a node whose worker
    cannot be replaced is lost. Too few nodes, or an error in a program, end the run for all nodes.

    `context` returns the context of a member's program, and `program` the program of a node id.
    """

    def __init__(
        self, state: RunState, context: Callable[[Member], NodeContext], program: Callable[[NodeId], Program]
    ) -> None:
        self._state, self._context, self._program = state, context, program
        self.tasks: dict[NodeId, asyncio.Future[None]] = {}
        self.ended = False
        """Whether `end` was called."""
        self.fault: Exception | None = None
        """The first error that ended the run; None if there is none."""
        self._contexts: dict[NodeId, NodeContext] = {}
        self._remembered: dict[NodeId, dict[str, Any]] = {}

    def begin(self, member: Member) -> None:
        """Start a member's program after the rounds that are already done."""
        before, done = member.context, len(self._state.history)
        member.context = context = self._context(member)
        if before is not None:
            context.aggregator = before.aggregator
        if context.aggregator is not None and member.id in self._remembered:
            context.aggregator.state = self._remembered.pop(member.id)
        context.round = done
        self._state.barrier.at[member.id] = done - 1
        self._contexts[member.id] = context
        self._start(member, context)
        self._state.supervisor.watch(member)

    def _start(self, member: Member, context: NodeContext) -> None:
        self._state.network.mailbox(member.id).begin(context.round)
        self.tasks[member.id] = asyncio.create_task(self._run(member, context))

    async def round(self, number: int, punctual: Collection[NodeId]) -> None:
        """Let a round begin, and return when these nodes are through it; late ones leave them meanwhile."""
        await self._state.barrier.allow(number + 1)
        await self._state.barrier.finished(number, punctual)

    def memory(self) -> dict[NodeId, dict[str, Any]]:
        """Return the memory of each node's aggregator."""
        return {id: each.aggregator.state for id, each in self._contexts.items() if each.aggregator is not None}

    def remember(self, memory: dict[NodeId, dict[str, Any]]) -> None:
        """Set the aggregators' memories, before the programs begin."""
        self._remembered = memory

    async def end(self) -> set[asyncio.Future[None]]:
        """End all programs. Cancel and return the tasks that are busy in a node's own code, which may never end."""
        self.ended = True
        await self._state.barrier.stop()
        self._state.network.stop()
        busy: set[asyncio.Future[None]] = set()
        if self.tasks:
            _, busy = await asyncio.wait(self.tasks.values(), timeout=GRACE)
        for task in busy:
            task.cancel()
        return busy

    # ------------------------------------------------------------------ running, and being lost

    async def _run(self, member: Member, context: NodeContext) -> None:
        """Run a node's program to its end, and handle dead workers and errors."""
        supervisor, program = self._state.supervisor, self._program(member.id)
        leaf = self._state.run.centre not in (None, member.id)
        try:
            while True:
                try:
                    await supervisor.attend(member, program(context))
                    break
                except WorkerDied as death:
                    self._state.network.replacing(member.id)
                    try:
                        ready = await supervisor.revive(member, str(death))
                    finally:
                        self._state.network.replacing(member.id, over=True)
                    if not ready:
                        member.away = True  # until the end of the round
                        await self._state.drop(member.id)
                        break
        except Stopped:
            pass
        except WorkerDied as death:
            await self._lose(member, str(death))
        except QuorumLost as error:
            if leaf:  # it fell so far behind that it cannot catch up
                await self._lose(member, str(error))
            else:
                await self._fail(error)
        except Exception as error:
            await self._fail(FederationError(f"node {member.id}: {one_line(error)}"))
        finally:
            await self._state.barrier.leave([member.id])

    async def _lose(self, member: Member, why: str) -> None:
        """Continue without this node for the rest of the run, or end the run if that is impossible."""
        state = self._state
        member.lost = why
        member.ready.set()
        state.supervisor.events[member.id] = f"lost: {why}"
        await state.drop(member.id)
        left = len(state.training())
        if left < state.least or member.id == state.run.centre:
            await self._fail(
                FederationError(f"{member.id} is lost ({why}); {left} training nodes are left, of at least "
                                f"{state.least}: stopped after {len(state.history)} rounds")
            )  # fmt: skip

    async def _fail(self, error: Exception) -> None:
        """End the run, and keep the first error as the reason."""
        self.fault = self.fault or error
        await self._state.barrier.stop()
        self._state.network.stop()
