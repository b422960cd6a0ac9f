"""The workers of a `LocalGrid`.

Every worker has all ClientApps, and a node's context travels with each message. So any free worker can serve any node,
and a worker that dies loses no state.
"""

import asyncio
import atexit
import threading
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing, suppress
from contextvars import ContextVar
from logging import getLogger

import cloudpickle
from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from byzflow.actors.calls import wait_ignoring_errors
from byzflow.actors.pool import ActorPool, ActorPoolConfig, Worker
from byzflow.actors.ref import ActorRef, ping_worker, spawn
from byzflow.common.blocking import BlockingLoop
from byzflow.errors import ActorError, ArgumentError, WorkerDied, format_error
from byzflow.transport.objects import pickle_code
from byzflow_flower import internals
from byzflow_flower.grids.client_call import call_client

logger = getLogger("flwr")  # Flower's own
_IS_LOADING_APPS = ContextVar("byzflow_is_loading_apps", default=False)


class ClientPool:
    """Runs ClientApps on workers, by blocking calls. After `close` or an interrupt, the next call starts new ones."""

    def __init__(self, apps: Mapping[int, ClientApp], config: ActorPoolConfig) -> None:
        """Start the workers. Raises ArgumentError if the apps cannot be pickled, and ActorError if they do not load."""
        if _IS_LOADING_APPS.get():  # otherwise each worker would start more workers, without end
            raise ActorError("importing the app creates a LocalGrid with workers: create it inside a function")
        try:
            self._pickled_apps = pickle_code(dict(apps))
        except Exception as error:
            remedy = "create that object inside the client's function, or define the app in an importable module"
            raise ArgumentError(f"the ClientApp cannot be sent to a worker ({format_error(error)}): {remedy}") from None
        self._config = config
        self._lock = threading.RLock()
        self._dispatcher: _Dispatcher | None = None
        self.run_clients([], {}, None)

    def run_clients(
        self, messages: Sequence[Message], contexts: dict[int, Context], timeout: float | None
    ) -> dict[int, Message]:
        """Return the replies by the position of their message, and update `contexts`. `timeout` is for each client."""
        with self._lock:
            try:
                dispatcher = self._dispatcher or self._start()
                return dispatcher.loop.run(dispatcher.run_clients(messages, contexts, timeout))
            except BaseException:
                self.close()
                raise

    def close(self) -> None:
        """Stop the workers, without waiting for their clients."""
        with self._lock:
            dispatcher = self._dispatcher
            self._dispatcher = None
            if dispatcher is None:
                return
            atexit.unregister(self._close_at_exit)
            with closing(dispatcher.loop):
                dispatcher.loop.run(dispatcher.pool.shutdown())

    def close_in_background(self) -> None:
        """Close for the garbage collector, which may run while its thread holds a lock that `close` needs."""
        if self._dispatcher is not None:
            threading.Thread(target=self._close_at_exit, name="byzflow-close-grid").start()

    def _close_at_exit(self) -> None:
        with suppress(RuntimeError):  # an exiting Python starts no thread; the workers end with this process
            self.close()

    def _start(self) -> _Dispatcher:
        self._dispatcher = _Dispatcher(ActorPool(self._config), self._pickled_apps)
        self._dispatcher.loop.run(self._dispatcher.start())
        atexit.register(self._close_at_exit)  # after the start, so that it runs before Ray's own handler
        return self._dispatcher


class _Dispatcher:
    """Gives each message to the next free worker of a pool."""

    def __init__(self, pool: ActorPool, pickled_apps: bytes) -> None:
        self.pool = pool
        self.loop = BlockingLoop()
        self._pickled_apps = pickled_apps
        self._loaded: dict[str, ActorRef] = {}

    async def start(self) -> None:
        await self.pool.start()
        await self._run_for_each_worker(self._load_apps)

    async def run_clients(
        self, messages: Sequence[Message], contexts: dict[int, Context], timeout: float | None
    ) -> dict[int, Message]:
        replies: dict[int, Message] = {}
        positions_by_node = defaultdict(list)
        for position, message in enumerate(messages):
            positions_by_node[message.metadata.dst_node_id].append(position)
        pending = iter(positions_by_node.items())  # shared by all workers

        async def serve_nodes(worker: Worker) -> None:
            for node, positions in pending:
                for position in positions:  # in order, because each needs the context that the one before left
                    result = await self._run_client(worker, messages[position], contexts[node], timeout)
                    if result is not None:
                        replies[position], contexts[node] = result

        await self._run_for_each_worker(serve_nodes)
        return replies

    async def _run_for_each_worker(self, work: Callable[[Worker], Awaitable[object]]) -> None:
        """Raise an error or a cancellation at once. `close` ends the calls; cancelling would wait for them."""
        calls = asyncio.gather(*map(work, self.pool.workers.values()))
        await wait_ignoring_errors(calls)
        calls.result()

    async def _run_client(
        self, worker: Worker, message: Message, context: Context, timeout: float | None
    ) -> tuple[Message, Context] | None:
        """Return the reply and the next context, or None if the client crashed or ran out of time."""
        apps = await self._prepare_worker(worker)
        call = asyncio.ensure_future(apps.call(message, context))
        call.add_done_callback(lambda done: done.cancelled() or done.exception())  # marks the exception as retrieved
        await asyncio.wait([call], timeout=timeout)
        if not call.done():
            reason = f"it took more than {timeout:g} s"
        elif (error := call.exception()) is not None:
            reason = format_error(error)
        else:
            result: tuple[Message, Context] = call.result()
            return result
        await self._replace_worker(worker)
        logger.warning("node %d sent no reply, and its worker was replaced: %s", message.metadata.dst_node_id, reason)
        return None

    async def _prepare_worker(self, worker: Worker) -> ActorRef:
        """Return the apps on a live worker. A worker that died while it was idle costs no reply."""
        try:
            await ping_worker(self._loaded[worker.name])
        except WorkerDied:
            await self._replace_worker(worker)
        return self._loaded[worker.name]

    async def _load_apps(self, worker: Worker) -> None:
        if worker.backend is None:
            raise ActorError(f"worker {worker.name!r} died, and no new one starts: free some memory, or lower jobs")
        try:
            self._loaded[worker.name] = await spawn(_WorkerApps, self._pickled_apps, backend=worker.backend)
        except Exception as error:
            raise ActorError(f"worker {worker.name!r} cannot load the ClientApp: {format_error(error)}") from error

    async def _replace_worker(self, worker: Worker) -> None:
        """Raises ActorError if the pool was shut down, or the new worker does not start."""
        worker.restarts = 0  # a client may crash in every round: the pool's limit is only for failed starts
        async with self.pool.together([worker.name], "a ClientApp"):
            worker.died = True
        await self._load_apps(worker)


class _WorkerApps:
    """The ClientApps inside one worker. Their pickle comes from the worker's owner."""

    def __init__(self, pickled_apps: bytes) -> None:
        _IS_LOADING_APPS.set(True)  # for this call alone, because each has its own context
        internals.set_server_identity()
        self._apps = cloudpickle.loads(pickled_apps)

    def call(self, message: Message, context: Context) -> tuple[Message, Context]:
        return call_client(self._apps[message.metadata.dst_node_id], message, context)
