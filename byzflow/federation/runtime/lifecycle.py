"""The state of a running federation, and the programs of its nodes from start to end."""

import asyncio
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass, field
from typing import Any

from byzflow.errors import FederationError, QuorumLost, Stopped, WorkerDied, format_error
from byzflow.federation.round_report import History
from byzflow.federation.rounds.adversary import AdversaryView
from byzflow.federation.rounds.node_context import NodeContext
from byzflow.federation.rounds.schedule import RoundBarrier, Run
from byzflow.federation.runtime.members import Member
from byzflow.federation.runtime.supervision import Supervision, Supervisor
from byzflow.operators import Operator
from byzflow.peers.network.local import LocalNetwork
from byzflow.peers.network.messages import NodeId

Program = Callable[[NodeContext], Coroutine[Any, Any, None]]
STOP_GRACE_S = 0.2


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
    def min_trainers(self) -> int:
        """The smallest number of training nodes with which the run continues."""
        return max(self.policy.min_nodes, 2 if self.run.centre is None else 1)

    def list_trainers(self) -> list[Member]:
        """Return the members that train and are not lost."""
        return [member for member in self.members.values() if member.is_trainer() and not member.lost]

    async def stop_waiting_for(self, node: NodeId) -> None:
        self.network.mark_lost(node)
        await self.adversary_view.mark_gone(node)


class Lifecycle:
    """The running programs: one task for each node, and one for the server.

    The round barrier decides which rounds they may begin. The supervisor replaces dead workers; a node whose worker
    cannot be replaced is lost. Too few nodes, or an error in a program, end the run for all nodes.

    `context` returns the context of a member's program, and `program` the program of a node id.
    """

    def __init__(
        self, state: RunState, context: Callable[[Member], NodeContext], program: Callable[[NodeId], Program]
    ) -> None:
        self._state, self._make_context, self._program = state, context, program
        self.tasks: dict[NodeId, asyncio.Future[None]] = {}
        self.ended = False
        """Whether `stop_programs` was called."""
        self.fault: Exception | None = None
        """The first error that ended the run; None if there is none."""
        self._contexts: dict[NodeId, NodeContext] = {}
        self._restored_states: dict[NodeId, dict[str, Any]] = {}

    def start_program(self, member: Member) -> None:
        """Start a member's program after the rounds that are already done."""
        before, rounds_done = member.context, len(self._state.history)
        member.context = context = self._make_context(member)
        if before is not None:
            context.aggregator = before.aggregator
        if context.aggregator is not None and member.id in self._restored_states:
            context.aggregator.receiver.resume_memory(self._restored_states.pop(member.id))
        context.round = rounds_done
        self._state.barrier.current_round[member.id] = rounds_done - 1
        self._contexts[member.id] = context
        self._launch_program(member, context)
        self._state.supervisor.start_heartbeats(member)

    def _launch_program(self, member: Member, context: NodeContext) -> None:
        self._state.network.mailbox(member.id).begin_round(context.round)
        self.tasks[member.id] = asyncio.create_task(self._run_program(member, context))

    async def run_round(self, number: int, awaited: Collection[NodeId]) -> None:
        """Let a round begin, and return when the awaited nodes have finished it. Late nodes drop out meanwhile."""
        await self._state.barrier.allow_rounds(number + 1)
        await self._state.barrier.wait_until_finished(number, awaited)

    def get_aggregator_states(self) -> dict[NodeId, dict[str, Any]]:
        return {id: node.aggregator.state for id, node in self._contexts.items() if node.aggregator is not None}

    def set_aggregator_states(self, memory: dict[NodeId, dict[str, Any]]) -> None:
        self._restored_states = memory

    async def stop_programs(self) -> set[asyncio.Future[None]]:
        """End all programs. Cancel and return the tasks that are busy in a node's own code, which may never end."""
        self.ended = True
        await self._state.barrier.stop()
        self._state.network.stop()
        busy: set[asyncio.Future[None]] = set()
        if self.tasks:
            _, busy = await asyncio.wait(self.tasks.values(), timeout=STOP_GRACE_S)
        for task in busy:
            task.cancel()
        return busy

    async def _run_program(self, member: Member, context: NodeContext) -> None:
        supervisor, program = self._state.supervisor, self._program(member.id)
        is_worker = self._state.run.centre not in (None, member.id)
        try:
            while True:
                try:
                    await supervisor.run_supervised(member, program(context))
                    break
                except WorkerDied as death:
                    self._state.network.mark_replacing(member.id)
                    try:
                        ready = await supervisor.restart_node(member, str(death))
                    finally:
                        self._state.network.mark_replacing(member.id, over=True)
                    if not ready:
                        member.away = True  # until the end of the round
                        await self._state.stop_waiting_for(member.id)
                        break
        except Stopped:
            pass
        except WorkerDied as death:
            await self._mark_lost(member, str(death))
        except QuorumLost as error:
            if is_worker:  # it fell so far behind that it cannot catch up
                await self._mark_lost(member, str(error))
            else:
                await self._abort_run(error)
        except Exception as error:
            await self._abort_run(FederationError(f"node {member.id}: {format_error(error)}"))
        finally:
            await self._state.barrier.leave([member.id])

    async def _mark_lost(self, member: Member, reason: str) -> None:
        """Continue without this node for the rest of the run, or end the run if that is impossible."""
        state = self._state
        member.lost = reason
        member.ready.set()
        state.supervisor.events[member.id] = f"lost: {reason}"
        await state.stop_waiting_for(member.id)
        remaining = len(state.list_trainers())
        if remaining < state.min_trainers or member.id == state.run.centre:
            await self._abort_run(
                FederationError(f"{member.id} is lost ({reason}); {remaining} training nodes are left, of at least "
                                f"{state.min_trainers}: stopped after {len(state.history)} rounds")
            )  # fmt: skip

    async def _abort_run(self, error: Exception) -> None:
        """End the run, and keep the first error as the reason."""
        self.fault = self.fault or error
        await self._state.barrier.stop()
        self._state.network.stop()
