"""ByzPy's runners for programs without an event loop: a state in a process, changed by steps and messages."""

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import Tensor

from byzflow.actors import ActorRef, spawn
from byzflow.errors import FederationError, suggest_names
from byzflow.graph import ExecutionSession
from byzflow.registry.spec import parse
from byzflow_compat.byzpy.conventions import InvalidId

State = dict[str, Any]
Step = Callable[[State], State]
MessageHandler = Callable[[State, Any], State]


class _NodeState:
    """The state of a node, in the node's process."""

    def __init__(self, step_fn: Step, msg_handler: MessageHandler, state: State) -> None:
        self._step_fn = step_fn
        self._msg_handler = msg_handler
        self._state = state

    def step(self) -> None:
        self._state = self._step_fn(self._state)

    def handle_message(self, message: Any) -> None:
        self._state = self._msg_handler(self._state, message)

    def get_state(self) -> State:
        return self._state


class NodeRunner:
    """A state in its own process. `step_fn(state)` and `msg_handler(state, message)` return the next state.

    Each call waits until the process has done its work, and raises its error. An error of an automatic step ends these
    steps, and is raised once, by the next call.
    """

    def __init__(self, step_fn: Step, msg_handler: MessageHandler, *, init_state: State | None = None) -> None:
        self._arguments = (step_fn, msg_handler, init_state or {})
        self._session: ExecutionSession | None = None
        self._node: ActorRef
        self._auto_steps: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the process. May be called twice."""
        if self._session is not None:
            return
        session = ExecutionSession()
        try:
            self._node = session.run(spawn(_NodeState, *self._arguments, backend="process:")).result()
        except BaseException:
            session.close()
            raise
        self._session = session

    def stop(self) -> None:
        """End the process. May be called twice."""
        if self._session is None:
            return
        with self._session as session:
            try:
                self.stop_auto()
            finally:
                self._session = None
                session.run(self._node.aclose()).result()

    def step(self) -> None:
        self._get_session().run(self._call_node("step")).result()

    def send_message(self, msg: Any) -> None:
        self._get_session().run(self._call_node("handle_message", msg)).result()

    def state(self) -> State:
        """Return a copy of the state."""
        state: State = self._get_session().run(self._call_node("get_state")).result()
        return state

    def start_auto(self, interval_sec: float = 0.01) -> None:
        """Take steps in the background, each after a pause of so many seconds, until `stop_auto`."""
        self._get_session().run(self._start_auto_steps(interval_sec)).result()

    def stop_auto(self) -> None:
        self._get_session().run(self._stop_auto_steps()).result()

    pump_once = step
    start_async = start_auto

    def _get_session(self) -> ExecutionSession:
        if self._session is None:
            raise FederationError("the runner is not running: call start() first")
        return self._session

    async def _call_node(self, method: str, *arguments: Any) -> Any:
        if self._auto_steps is not None and self._auto_steps.done():
            await self._stop_auto_steps()
        return await getattr(self._node, method)(*arguments)

    async def _start_auto_steps(self, interval_s: float) -> None:
        async def take_steps() -> None:
            while True:
                await asyncio.sleep(interval_s)
                await self._node.step()

        await self._stop_auto_steps()
        self._auto_steps = asyncio.create_task(take_steps())

    async def _stop_auto_steps(self) -> None:
        """End the automatic steps, and raise the error that has ended them before, if any."""
        task = self._auto_steps
        if task is None:
            return
        self._auto_steps = None
        task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()


class NodeCluster:
    """Several `NodeRunner`s by id, which start and end together."""

    def __init__(self) -> None:
        self._nodes: dict[str, NodeRunner] = {}

    def add_node(
        self, node_id: str, step_fn: Step, msg_handler: MessageHandler, *, init_state: State | None = None
    ) -> None:
        """Add a runner. Raises ValueError for an id that is taken."""
        if node_id in self._nodes:
            raise InvalidId(f"there is a node {node_id!r} already")
        self._nodes[node_id] = NodeRunner(step_fn, msg_handler, init_state=init_state)

    def start_all(self) -> None:
        _start_runners(list(self._nodes.values()))

    def stop_all(self) -> None:
        _stop_runners(list(self._nodes.values()))

    def start_auto(self, node_id: str, interval_sec: float) -> None:
        self._get_runner(node_id).start_auto(interval_sec)

    def send(self, to_id: str, msg: Any) -> None:
        self._get_runner(to_id).send_message(msg)

    def state(self, node_id: str) -> State:
        return self._get_runner(node_id).state()

    def barrier(self, duration: float) -> None:
        """Let automatic steps run for so many seconds. Messages need no wait: `send` returns once one is handled."""
        time.sleep(duration)

    def _get_runner(self, node_id: str) -> NodeRunner:
        if node_id not in self._nodes:
            raise KeyError(f"unknown node {node_id!r}; {suggest_names(node_id, self._nodes)}")
        return self._nodes[node_id]


class ParameterServerRunner:
    """Functions that return gradients, each in its own process. The default aggregator is the mean."""

    def __init__(
        self,
        worker_grad_fns: Sequence[Callable[[], Tensor]],
        aggregator: Callable[[Sequence[Tensor]], Tensor] | None = None,
    ) -> None:
        self._aggregator = parse("mean") if aggregator is None else aggregator
        self._workers = [NodeRunner(partial(_compute_gradient, fn), _ignore_message) for fn in worker_grad_fns]

    def start(self) -> None:
        _start_runners(self._workers)

    def stop(self) -> None:
        _stop_runners(self._workers)

    def run_round(self) -> Tensor:
        """Return the aggregate of one new gradient of each function."""
        for worker in self._workers:
            worker.step()
        aggregate: Tensor = self._aggregator([worker.state()["gradient"] for worker in self._workers])
        return aggregate


def _compute_gradient(gradient_fn: Callable[[], Tensor], state: State) -> State:
    return {"gradient": gradient_fn()}


def _ignore_message(state: State, message: Any) -> State:
    return state


def _start_runners(runners: Sequence[NodeRunner]) -> None:
    """Start all runners, or none."""
    try:
        for runner in runners:
            runner.start()
    except BaseException:
        _stop_runners(runners)
        raise


def _stop_runners(runners: Sequence[NodeRunner]) -> None:
    """End all runners, even if one of them raises an error."""
    with ExitStack() as stack:
        for runner in runners:
            stack.callback(runner.stop)
