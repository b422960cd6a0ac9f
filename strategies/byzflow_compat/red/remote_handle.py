"""The handle of a `FederatedNode` on a worker: it carries the node's calls and messages, and replaces a dead worker."""

import asyncio
import logging
import math
import threading
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import Future, wait
from functools import partial
from typing import TYPE_CHECKING, Any

from byzflow import actors
from byzflow.actors import mailbox
from byzflow.errors import ActorError, FederationError, WorkerDied, WorkerGone
from byzflow.graph.session import ExecutionSession
from byzflow.peers.network.messages import NodeId
from byzflow_compat.red.ray import run_in_thread
from byzflow_compat.red.replay import Replay
from byzflow_compat.red.worker_side import NodeHost

if TYPE_CHECKING:
    from byzflow_compat.red.nodes import Message, Versions
    from byzflow_compat.red.topology_manager import TopologyManager

log = logging.getLogger("byzflow")
MakeBackend = Callable[[], Coroutine[Any, Any, actors.Backend]]
REQUEST_POLL_S = 0.1
_sessions: list[ExecutionSession] = []
_sessions_lock = threading.Lock()


def run_on_worker_loop(work: Coroutine[Any, Any, Any]) -> Any:
    """Return the result of a coroutine. The loop never ends, because a local Ray cluster ends with its thread."""
    with _sessions_lock:
        if not _sessions:
            _sessions.append(ExecutionSession())
    return _sessions[0].run(work).result()


class _Requests:
    """The calls of a node on its manager and its versions, which arrive from its worker."""

    def __init__(self, versions: Versions) -> None:
        self.versions = versions
        self.manager: TopologyManager | None = None
        self.replay: Replay | None = None
        self.is_rebuilding = False
        self.pull_version = versions.pull
        self.end_versions = versions.end

    def __getattr__(self, name: str) -> Any:
        return getattr(self.get_manager(), name)

    def get_manager(self) -> TopologyManager:
        if self.manager is None:
            raise FederationError(f"node {self.versions.node} is in no federation yet: call `train` first")
        return self.manager

    def count_versions(self) -> int:
        return self.versions.number

    def publish_version(self, values: Mapping[str, Any]) -> None:
        if not self.is_rebuilding:  # an initial model must not replace the trained one
            self.versions.publish(**values)

    def publish(self, message: Message, to: Any, timeout: float) -> None:
        replay = None if message.round is None else self.replay
        key = (message.header, message.round, str(to))
        if replay is not None and replay.skip_if_repeated(key):
            return
        self.get_manager().publish(message, to, timeout)
        if replay is not None:
            replay.record_sent(key)

    def receive(self, node: NodeId, header: str | None, round: int | None, timeout: float | None) -> Message | None:
        if self.replay is None or round is None:
            return self.get_manager().receive(node, header, round, timeout)
        message = self.replay.take_again(header, round)
        if message is None and (message := self.get_manager().receive(node, header, round, timeout)) is not None:
            self.replay.record_received(message)
        return message


class RemoteHandle:
    """A node on a worker, with the interface of `Handle`. Attributes other than `versions` are copies.

    `recipe` is the node's class with its arguments, and `options` are those of its `remote` decorator.
    """

    def __init__(
        self, versions: Versions, recipe: tuple[Any, ...], make_backend: MakeBackend, options: Mapping[str, Any]
    ) -> None:
        self.versions = versions
        self._recipe = recipe
        self._make_backend = make_backend
        self._max_restarts = _read_limit(options, "max_restarts")
        self._max_retries = _read_limit(options, "max_task_retries")
        self._requests = _Requests(versions)
        self._open_requests: set[Future[Any]] = set()
        self._lock = threading.RLock()
        self._worker: tuple[actors.Backend, actors.ActorRef] | None = None
        self._methods: list[str] = []
        self._restarts = 0
        self._end_reason = ""
        self._start_worker()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        own: dict[str, Callable[..., Any]] = {
            "join": self._join,
            "_setup_train": self._prepare_run,
            "_train": self._run_program,
        }
        if name not in own and name not in self._methods:
            return self._call_worker(self._max_retries, "read", name)
        method = partial(own.get(name) or partial(self._call_method, name))
        method.remote = partial(run_in_thread, method)  # type: ignore[attr-defined]
        return method

    def _join(self, manager: TopologyManager) -> None:
        self._requests.manager = manager

    def _prepare_run(self) -> bool:
        """Start a worker if the last run has left none."""
        self._requests.get_manager()
        with self._lock:
            self._restarts = 0
            if self._worker is None:
                self._start_worker()
        self._requests.replay = Replay() if self._max_restarts else None
        self.versions.ended = False
        return True

    def _run_program(self, **kwargs: Any) -> Any:
        """Run `train`, again after each restart. Return None for a lost node without which the others go on."""
        manager = self._requests.get_manager()
        try:
            return self._call_worker(math.inf, "train", kwargs)
        except WorkerDied as death:
            self.versions.end()
            if not manager._is_closed:
                manager._continue_without(self.versions.node, death)
            return None
        except TypeError as error:
            metrics = self._call_worker(0, "get_final_metrics")
            if metrics is None:
                raise
            log.warning("node %s: the result of train cannot be sent: %s", self.versions.node, error)
            return metrics

    def _call_method(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return self._call_worker(self._max_retries, "call", name, args, kwargs)

    def _call_worker(self, retries: float, method: str, *arguments: Any) -> Any:
        while True:
            with self._lock:
                worker = self._worker
            if worker is None:
                raise WorkerDied(f"node {self.versions.node} {self._end_reason}")
            try:
                return run_on_worker_loop(getattr(worker[1], method)(*arguments))
            except WorkerDied as death:
                self._replace_worker(worker, death)
                if not isinstance(death, WorkerGone):  # else the call never ran
                    retries -= 1
                if retries < 0:
                    raise

    def _replace_worker(self, dead: object, death: ActorError) -> None:
        with self._lock:
            if self._worker is not dead:  # another call has noticed it
                return
            self._end_worker("")
            self._await_open_requests()
            if self._requests.replay is not None:
                self._requests.replay.rewind()
            while self._worker is None and self._restarts < self._max_restarts:
                self._restarts += 1
                limit = f"{self._max_restarts:g}"
                log.warning("node %s restarts (%d of %s): %s", self.versions.node, self._restarts, limit, death)
                self._requests.is_rebuilding = True
                try:
                    self._start_worker()
                except ActorError as error:
                    death = error
                finally:
                    self._requests.is_rebuilding = False
            self._end_reason = f"is lost, with max_restarts={self._max_restarts:g}: {death}"

    def _await_open_requests(self) -> None:
        """End the dead worker's calls of `receive`, which would take messages from its successor."""
        manager = self._requests.manager
        while manager is not None and not manager._is_closed:
            manager._record_death(self.versions.node)
            if not wait(self._open_requests.copy(), REQUEST_POLL_S).not_done:
                return

    def _start_worker(self) -> None:
        async def start() -> None:
            backend = await self._make_backend()
            try:
                await backend.start(str(self.versions.node), partial(self._answer_request, backend))
                actor = await actors.spawn(NodeHost, backend=backend)
                self._methods = await actor.build(*self._recipe)
            except BaseException:
                await backend.close()
                raise
            self._worker = backend, actor

        run_on_worker_loop(start())

    def _end_worker(self, reason: str = "has no worker since stop(): use it before, or call train again") -> None:
        with self._lock:
            worker = self._worker
            self._worker = None
            if worker is not None:
                self._end_reason = reason
                run_on_worker_loop(worker[0].close())

    async def _answer_request(self, backend: actors.Backend, to: str, request: mailbox.Message) -> None:
        method, args, kwargs = request.value
        answer = run_in_thread(partial(getattr(self._requests, method), *args, **kwargs))
        if method in ("publish", "publish_version", "receive"):
            self._open_requests.add(answer)
            answer.add_done_callback(self._open_requests.discard)
        await backend.deliver(mailbox.Message(request.type, await asyncio.wrap_future(answer)))


def _read_limit(options: Mapping[str, Any], name: str) -> float:
    limit = options.get(name, 0)
    if not isinstance(limit, int) or limit < -1:
        raise FederationError(f"{name} must be an int >= 0, or -1 for no limit, got {limit!r}")
    return math.inf if limit == -1 else limit
