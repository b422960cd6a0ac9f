"""A pool of workers of one or several kinds. Each call goes to the first free worker that fits."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from inspect import iscoroutinefunction
from logging import getLogger
from typing import Any, Self

from byzflow.actors.backend import Backend
from byzflow.actors.calls import STILL_RUNNING, await_shielded, is_current_task_cancelled, task_group
from byzflow.actors.host import Route
from byzflow.actors.mailbox import Message
from byzflow.actors.schemes import resolve
from byzflow.actors.subtask import SubTask, run_subtasks
from byzflow.actors.waiting import WaitingCalls
from byzflow.errors import ActorError, WorkerDied, WorkerGone, format_error


class _Default(int):
    """A default that differs from the same number as an argument."""


RESTARTS_IN_A_ROW = _Default(3)
MIN_PAUSE_S, MAX_PAUSE_S = 0.25, 8.0  # before unreachable workers are tried again


@dataclass(frozen=True)
class ActorPoolConfig:
    """The backend, number and options of a pool's workers.

    `backend` is a URL ("thread:", "process:", "tcp://host:7000", ...), or a function that makes a worker. For `count` =
    1 it may also be a worker that was not started. `capabilities` replaces those of the backend. `name` is the
    beginning of the workers' names.
    """

    backend: str | Backend | Callable[[], Backend]
    count: int = 1
    capabilities: Sequence[str] | None = None
    name: str | None = None
    options: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Check the fields. Raises ActorError."""
        if self.count < 1:
            raise ActorError(f"a pool's configuration needs count >= 1, got {self.count}")
        if isinstance(self.capabilities, str):
            raise ActorError(
                f"capabilities are a list of strings, got {self.capabilities!r}; write [{self.capabilities!r}]"
            )
        if isinstance(self.backend, Backend) and self.count > 1:
            raise ActorError(
                f"one {type(self.backend).__name__} cannot be {self.count} workers; give a URL, or a function "
                f"that makes one"
            )


@dataclass(eq=False)
class Worker:
    """A named slot of the pool. Its backend is replaced when it dies."""

    name: str
    config: ActorPoolConfig
    capabilities: frozenset[str] = frozenset()
    backend: Backend | None = None
    restarts: int = 0
    died: bool = False  # set by a timeout, and by users of `together`
    forgiven_restarts: int = 0  # those before its last answer, and those after it had ended while idle
    start_error: str = ""  # why the last start failed; a later call tries again

    def matches_affinity(self, subtask: SubTask) -> bool:
        """Return whether the subtask's affinity is this worker's name or one of its capabilities."""
        return self.offers(subtask.affinity)

    def can_run(self, subtask: SubTask) -> bool:
        """Return whether the worker may run the subtask. Only with `require` must it match the affinity."""
        return not subtask.require or self.matches_affinity(subtask)

    def offers(self, affinity: str | None) -> bool:
        return affinity in self.list_affinities()

    def list_affinities(self) -> tuple[str | None, ...]:
        return None, self.name, *self.capabilities

    async def start(self, route: Route) -> None:
        """Start the backend. Raises ActorError."""
        backend = resolve(self.config.backend, **self.config.options)
        capabilities = self.config.capabilities
        try:
            await backend.start(self.name, route)
        except BaseException:
            await backend.close()  # it may be half started
            raise
        self.backend = backend
        self.capabilities = backend.capabilities if capabilities is None else frozenset(capabilities)

    async def call(self, subtask: SubTask) -> Any:
        """Return the result of a call. A worker without an answer in time is ended, which raises WorkerDied."""
        backend = self.backend
        if backend is None:
            raise WorkerGone(f"worker {self.name!r} is not running")
        if subtask.timeout is None:
            return await backend.call(subtask.fn, subtask.args, subtask.kwargs)

        async def close_after_timeout() -> None:
            await asyncio.sleep(subtask.timeout or 0.0)
            self.died = True
            await backend.close()

        watchdog = asyncio.create_task(close_after_timeout())
        try:
            return await backend.call(subtask.fn, subtask.args, subtask.kwargs)
        except WorkerDied:
            if self.died:
                raise WorkerDied(f"no answer within {subtask.timeout:g} s") from None
            raise
        finally:
            if self.died:
                await asyncio.wait([watchdog])
            else:
                watchdog.cancel()


def create_workers(configs: Sequence[ActorPoolConfig]) -> Iterator[Worker]:
    """Yield the workers of these configurations. Names are numbered by scheme: thread-0, thread-1, process-0."""
    numbers: Counter[str] = Counter()
    for config in configs:
        base = config.name or (config.backend.partition(":")[0] if isinstance(config.backend, str) else "worker")
        for k in range(config.count):
            number = k if config.name else numbers[base]
            numbers[base] += 1
            yield Worker(f"{base}-{number}", config)


class _WorkerQueue:
    """The idle workers, and the calls that wait for one. Belongs to one event loop."""

    def __init__(self, workers: Collection[Worker]) -> None:
        self._workers = workers
        self._idle: list[Worker] = []
        self._waiting = WaitingCalls()
        self.closed = False

    def open(self) -> None:
        """Mark all workers as idle, once they have started."""
        self._idle = list(self._workers)

    def close(self) -> None:
        """Give out no more workers. Waiting calls raise WorkerDied."""
        self.closed = True
        self._waiting.dismiss(lambda _: True)

    async def acquire(self, subtask: SubTask) -> Worker:
        """Wait for a worker that may run this subtask, and return it. Raises WorkerDied if there will be none."""
        affinity = subtask.affinity if subtask.require else None
        fitting = [worker for worker in self._idle if worker.backend is not None and worker.can_run(subtask)]
        if fitting and not self.closed:
            worker = next((idle for idle in fitting if idle.matches_affinity(subtask)), fitting[0])  # longest idle
            self._idle.remove(worker)
            return worker
        if self._has_worker_for(affinity):
            may_overtake = not iscoroutinefunction(subtask.fn)  # a coroutine is made to wait
            granted: Worker | None = await self._waiting.wait(affinity, self.release, may_overtake)
            if granted is not None and not self.closed:
                return granted
            self.release(granted)
        if self.closed:
            raise WorkerDied(f"no worker is left for {subtask.label}: the pool was shut down")
        reason = "each was replaced too often"
        for worker in self._workers:
            if worker.start_error and worker.offers(affinity):
                reason = f"{worker.name!r} does not start ({worker.start_error}); a later call tries again"
        raise WorkerDied(f"no worker is left for {subtask.label}: {reason}")

    def release(self, worker: Worker | None) -> None:
        """Give the worker to the next call that may use it, or mark it as idle. Calls without a worker get None."""
        if worker is None:
            return
        if worker.backend is not None and self._waiting.grant(worker, worker.list_affinities()):
            return
        self._idle.append(worker)
        if worker.backend is None:
            self._waiting.dismiss(lambda affinity: not self._has_worker_for(affinity))

    def take_unreachable(self) -> list[Worker]:
        """Reserve the workers whose last start has failed."""
        unreachable = [worker for worker in self._idle if worker.start_error]
        self._idle = [worker for worker in self._idle if not worker.start_error]
        return unreachable

    def _has_worker_for(self, affinity: str | None) -> bool:
        """Return whether a worker with this affinity exists, or is being replaced."""
        return not self.closed and any(
            (worker.backend is not None or worker not in self._idle) and worker.offers(affinity)
            for worker in self._workers
        )


class PoolChannel:
    """The caller's handle to a named message channel between a pool's workers.

    Workers use `here().send` and `here().receive`.

    Only the worker itself and the pool's owner can read a worker's mailbox.
    """

    def __init__(self, pool: ActorPool, name: str) -> None:
        self.pool, self.name = pool, name

    @property
    def workers(self) -> tuple[str, ...]:
        """The names of the workers that it connects."""
        return tuple(self.pool.workers)

    async def send(self, sender: str, recipient: str, payload: Any) -> None:
        """Send one message. Raises ActorError for a name that is not in the pool, and MailboxFull."""
        self._get_backend(sender)
        await self.pool.deliver(recipient, Message(self.name, payload, sender))

    async def broadcast(self, sender: str, payload: Any) -> dict[str, Exception]:
        """Send one message to all others. Return the errors by name, for those that it did not reach."""
        self._get_backend(sender)
        others = [name for name in self.pool.workers if name != sender]
        outcomes = await asyncio.gather(*(self.send(sender, name, payload) for name in others), return_exceptions=True)
        return {name: error for name, error in zip(others, outcomes, strict=True) if isinstance(error, Exception)}

    async def recv(self, worker: str, *, timeout: float | None = None) -> Any:
        """Return the payload of a worker's next message, which may be None. Raises MessageTimeout."""
        return (await self.receive(worker, timeout=timeout)).value

    async def receive(self, worker: str, *, timeout: float | None = None) -> Message:
        """Return a worker's next message, with its sender. Raises MessageTimeout."""
        backend = self._get_backend(worker)
        return await backend.receive(self.name, timeout)

    def _get_backend(self, name: str) -> Backend:
        worker = self.pool.workers.get(name)
        if worker is None or worker.backend is None:
            raise ActorError(f"no worker {name!r} on channel {self.name!r}; it connects: {', '.join(self.workers)}")
        return worker.backend


class ActorPool:
    """Runs calls on workers that start at the first call, and are replaced when they die.

        async with ActorPool([ActorPoolConfig("thread:", count=4)]) as pool:
            results = await pool.run_many([SubTask(work, (k,)) for k in range(100)])

    A pool belongs to one event loop. By default, a worker is retired when four of its calls in a row have ended with
    its death or a timeout. With `max_restarts`, it is replaced at most so often in all. If no replacement starts, as
    during a server's outage, later calls try again, with growing pauses.
    """

    def __init__(
        self, configs: ActorPoolConfig | Sequence[ActorPoolConfig], *, max_restarts: int = RESTARTS_IN_A_ROW
    ) -> None:
        """Raises ActorError without a configuration, or if two workers would have the same name."""
        config_list = [configs] if isinstance(configs, ActorPoolConfig) else list(configs)
        if not config_list:
            raise ActorError("a pool needs at least one ActorPoolConfig")
        self.max_restarts = max_restarts
        self.workers = {worker.name: worker for worker in create_workers(config_list)}
        if len(self.workers) < sum(config.count for config in config_list):
            raise ActorError("two configurations of the pool have the same name: give each its own")
        self._queue = _WorkerQueue(self.workers.values())
        self._loop: asyncio.AbstractEventLoop | None = None
        self._started = False
        self._start_lock = asyncio.Lock()
        self._start_task: asyncio.Task[None] | None = None  # starts all workers for the first time
        self._replacing: set[asyncio.Task[None]] = set()
        self._watchers: set[asyncio.Task[None]] = set()
        """Tasks that wait for a call without a caller, or for unreachable workers. A shutdown cancels them."""
        self._is_redialing = False
        self._pause_s = MIN_PAUSE_S
        self._failed_at = 0.0  # the loop's time of the last failed start
        self._shutdown_task: asyncio.Task[None] | None = None

    @property
    def size(self) -> int:
        """The number of workers."""
        return len(self.workers)

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop to which the pool belongs; None before it started."""
        return self._loop

    async def start(self) -> None:
        """Start all workers. If one does not start, all are ended. `run_subtask` calls this by itself.

        Raises the error of a worker that does not start. Raises ActorError for a pool that was shut down, or that
        belongs to another event loop.
        """
        loop = asyncio.get_running_loop()
        if self._queue.closed:
            raise ActorError("this pool was shut down; make another")
        if self._loop not in (None, loop):
            raise ActorError("this pool belongs to another event loop; make one pool for each")
        self._loop = loop
        if self._started:
            return
        async with self._start_lock:
            if self._queue.closed:
                raise WorkerDied("the pool was shut down")
            if self._started:
                return
            self._start_task = loop.create_task(self._start_all())
            try:
                await self._start_task
            except asyncio.CancelledError:
                if self._queue.closed and not is_current_task_cancelled():
                    raise WorkerDied("the pool was shut down") from None
                raise

    async def run_subtask(self, subtask: SubTask) -> Any:
        """Return the result of one call. Raises the errors of the call, and WorkerDied when its retries are used up.

        If a worker had ended before the call, it is replaced without the cost of a retry, because the call never ran.
        Raises ActorError at once if no worker of the pool fits the subtask.
        """
        await self.start()
        if subtask.require and not any(worker.matches_affinity(subtask) for worker in self.workers.values()):
            affinities = sorted({*self.workers, *(c for worker in self.workers.values() for c in worker.capabilities)})
            raise ActorError(f"no worker for {subtask.affinity!r}; the pool has: {', '.join(affinities)}")
        attempt = 0
        reconnected: set[Worker] = set()
        while True:
            self._redial_unreachable()
            worker = await self._queue.acquire(subtask)
            deadline = None if subtask.timeout is None else asyncio.get_running_loop().time() + subtask.timeout
            try:
                result = await worker.call(subtask)
            except WorkerDied as error:
                # A replacement that is gone again at once does count, or this loop might never end.
                if isinstance(error, WorkerGone) and worker not in reconnected:
                    reconnected.add(worker)
                    worker.forgiven_restarts += 1
                await await_shielded(self._replace(worker))
                if isinstance(error, WorkerGone) and not self._queue.closed:
                    continue
                if attempt >= subtask.max_retries or self._queue.closed:
                    raise WorkerDied(
                        f"{subtask.label} ended with its worker {worker.name!r} ({error}); "
                        f"tried {attempt + 1} times, allowed retries: {subtask.max_retries} (max_retries)"
                    ) from error
                attempt += 1
            except asyncio.CancelledError as error:
                if error.args[:1] == (STILL_RUNNING,) and not self._queue.closed:
                    _add_task(self._release_when_idle(worker, error.args[1], deadline), self._watchers)
                else:
                    self._release(worker, has_answered=False)
                raise
            except BaseException:
                self._release(worker)
                raise
            else:
                self._release(worker)
                return result

    async def run_many(self, subtasks: Iterable[SubTask], *, limit: int | None = None) -> list[Any]:
        """Return the results in order. The first failure cancels the others, and is raised once they have ended."""
        return await run_subtasks(self, subtasks, limit)

    @asynccontextmanager
    async def together(self, names: Iterable[str], label: str) -> AsyncIterator[list[Worker]]:
        """Reserve these workers together for the block. A worker marked as `died` is replaced at its end.

        Workers are taken one by one in the pool's order, so that two callers never wait for each other. Raises
        ActorError for an unknown name, and WorkerDied for a worker that is no longer replaced.
        """
        await self.start()
        requested = set(names)
        if missing := sorted(requested - self.workers.keys()):
            raise ActorError(f"no worker {missing[0]!r} for {label}; the pool has: {', '.join(self.workers)}")
        reserved: list[Worker] = []
        self._redial_unreachable()
        try:
            for name in self.workers:
                if name in requested:
                    reservation = SubTask(lambda: None, affinity=name, require=True, name=label)
                    reserved.append(await self._queue.acquire(reservation))
            yield reserved
        finally:
            replacements = [self._replace(worker) for worker in reserved if worker.died]
            for worker in reserved:
                if not worker.died:
                    self._release(worker)
            for replacement in replacements:
                await await_shielded(replacement)

    async def open_channel(self, name: str) -> PoolChannel:
        """Return a channel that connects all workers of the pool."""
        await self.start()
        return PoolChannel(self, name)

    async def deliver(self, to: str, message: Message) -> None:
        """Carry a message to a worker. Raises ActorError if no worker has this name."""
        worker = self.workers.get(to)
        if worker is None or worker.backend is None:
            raise ActorError(f"no worker {to!r} to send to; the pool has: {', '.join(self.workers)}")
        await worker.backend.deliver(message)

    async def shutdown(self) -> None:
        """End all workers, even if the caller is cancelled. Waiting calls raise WorkerDied.

        A second call does nothing more. The pool may still be starting.
        """
        self._queue.close()
        self._shutdown_task = self._shutdown_task or asyncio.create_task(self._shut_down())
        await await_shielded(self._shutdown_task)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.shutdown()

    async def _start_all(self) -> None:
        """Start all workers, or none."""
        try:
            async with task_group() as group:
                for worker in self.workers.values():
                    group.create_task(worker.start(self.deliver))
        except BaseException:
            await self._close_backends()
            raise
        self._queue.open()
        self._started = True

    def _release(self, worker: Worker, has_answered: bool = True) -> None:
        if worker.died:
            self._replace(worker)
            return
        if has_answered:
            worker.forgiven_restarts = worker.restarts
        self._queue.release(worker)

    async def _release_when_idle(self, worker: Worker, call: asyncio.Future[Any], deadline: float | None) -> None:
        """Give the worker to others once it has ended a call without a caller. Replace it at the call's deadline."""
        timeout = None if deadline is None else deadline - asyncio.get_running_loop().time()
        await asyncio.wait([call], timeout=timeout)
        worker.died = worker.died or not call.done()
        self._release(worker, has_answered=False)

    def _replace(self, worker: Worker) -> asyncio.Task[None]:
        """Replace a worker in a task, which a cancelled caller does not stop."""
        return _add_task(self._replace_backend(worker), self._replacing)

    async def _replace_backend(self, worker: Worker) -> None:
        """Start a new backend in place of a dead one. Each restart that is left allows one attempt."""
        dead_backend, worker.backend, worker.died = worker.backend, None, False
        attempts = self.max_restarts - worker.restarts
        if self.max_restarts is RESTARTS_IN_A_ROW:
            attempts += worker.forgiven_restarts
        if attempts <= 0 and not self._queue.closed:
            getLogger("byzflow").warning(
                "worker %r is retired after %d restarts: the pool goes on without it (max_restarts)",
                worker.name,
                worker.restarts,
            )
        try:
            if dead_backend is not None:
                await dead_backend.close()
            while worker.backend is None and not self._queue.closed and attempts > 0:
                attempts -= 1
                await self._try_restart(worker)
        finally:
            self._queue.release(worker)

    async def _try_restart(self, worker: Worker) -> None:
        try:
            await worker.start(self.deliver)
        except Exception as error:  # no server yet, or no memory or descriptors left
            worker.start_error = format_error(error)
            self._failed_at = asyncio.get_running_loop().time()
        else:
            worker.start_error = ""
            worker.restarts += 1

    def _redial_unreachable(self) -> None:
        if not self._is_redialing and not self._queue.closed and (workers := self._queue.take_unreachable()):
            self._is_redialing = True
            _add_task(self._redial(workers), self._watchers)

    async def _redial(self, workers: list[Worker]) -> None:
        """Try once more to start these workers, after a pause. Only calls that have no other worker wait for that."""

        async def restart_and_release(worker: Worker) -> None:
            await self._try_restart(worker)
            if worker.backend is not None:
                workers.remove(worker)
                self._queue.release(worker)

        await asyncio.sleep(self._failed_at + self._pause_s - asyncio.get_running_loop().time())
        await asyncio.gather(*map(restart_and_release, workers), return_exceptions=True)
        self._is_redialing = False
        self._pause_s = min(2 * self._pause_s, MAX_PAUSE_S) if workers else MIN_PAUSE_S
        for worker in workers:  # together, so that waiting calls get their error before the next attempt
            self._queue.release(worker)

    async def _shut_down(self) -> None:
        if self._start_task is not None and not self._start_task.done():
            self._start_task.cancel()
            await asyncio.wait([self._start_task])
        for watcher in self._watchers:
            watcher.cancel()
        if tasks := self._replacing | self._watchers:
            await asyncio.wait(tasks)
        await self._close_backends()

    async def _close_backends(self) -> None:
        backends = [worker.backend for worker in self.workers.values() if worker.backend is not None]
        for worker in self.workers.values():
            worker.backend = None
        await asyncio.gather(*(backend.close() for backend in backends), return_exceptions=True)


def _add_task(work: Coroutine[Any, Any, None], tasks: set[asyncio.Task[None]]) -> asyncio.Task[None]:
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task
