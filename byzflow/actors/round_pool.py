"""The option `pool` of `Robust`, `RobustServer` and `VirtualWorkers`: a worker aggregates each round."""

import asyncio
import threading
import weakref
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from functools import partial
from typing import Any

from byzflow.actors.backend import Backend
from byzflow.actors.pool import RESTARTS_IN_A_ROW, ActorPool, ActorPoolConfig
from byzflow.actors.schemes import resolve
from byzflow.actors.subtask import SubTask
from byzflow.aggregation.participation import aggregate_round
from byzflow.common.blocking import BlockingLoop, find_running_loop, pause_running_loop
from byzflow.engine.result import Aggregation
from byzflow.errors import ArgumentError, SpecError
from byzflow.operators import Operator

LOCAL_WORKERS = "needs thread:, process:, cuda: or ray: workers, got {}://, which accepts no aggregator objects"


class RoundPool:
    """Blocking calls on a pool. One that has not started yet is closed here, and a later run gets one like it."""

    def __init__(self, pool: str | ActorPool, operator: Operator) -> None:
        """Raises SpecError for an aggregator or a backend that cannot take part."""
        if isinstance(pool, str):
            pool = ActorPool(ActorPoolConfig(pool))
        if not isinstance(pool, ActorPool):
            raise ArgumentError(f'pool must be a URL such as "process:", or an ActorPool, got {pool!r:.80}')
        self._pool = pool
        self._loop: BlockingLoop | None = None
        self._check_workers(operator, self._list_backends())

    def __getstate__(self) -> dict[str, Any]:
        configs = {id(worker.config): worker.config for worker in self._pool.workers.values()}
        state: dict[str, Any] = {"configs": list(configs.values())}
        if self._pool.max_restarts is not RESTARTS_IN_A_ROW:
            state["max_restarts"] = self._pool.max_restarts
        return state

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._pool = ActorPool(**state)
        self._loop = None

    def list_schemes(self) -> set[str]:
        return {backend.scheme for backend in self._list_backends()}

    def start(self, operator: Operator) -> None:
        """Start the workers, and check that they can load the aggregator."""
        self._run_task(operator, str, operator)

    def aggregate_round(self, operator: Operator, *args: Any, **options: Any) -> Aggregation:
        result: Aggregation = self._run_task(operator, aggregate_round, operator, *args, **options)
        return result

    def close(self) -> None:
        if self._loop is not None:
            self._finalizer.detach()
            _shut_down(self._loop, self._pool)
            self.__setstate__(self.__getstate__())

    def _list_backends(self) -> list[Backend]:
        workers = self._pool.workers.values()
        return [worker.backend or resolve(worker.config.backend, **worker.config.options) for worker in workers]

    def _check_workers(self, operator: Operator, backends: list[Backend]) -> None:
        if operator.needs_server_loss:
            raise SpecError(f"{operator} needs a loss, so no worker can aggregate with it: remove pool")
        for backend in backends:
            if not backend.trusted:
                raise SpecError(f"pool {LOCAL_WORKERS.format(backend.scheme)}: remove pool")

    def _run_task(self, operator: Operator, function: Any, /, *args: Any, **options: Any) -> Any:
        """Repeat a call once on the successor of a dead worker. The other workers may have died unnoticed too."""
        worker = next(iter(self._pool.workers))
        task = SubTask(function, args, options, name=str(operator), affinity=worker, max_retries=1)
        return self._run(partial(self._pool.run_subtask, task))

    def _run(self, call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        if self._pool.loop is None:
            self._loop = BlockingLoop()
            self._finalizer = weakref.finalize(self, _shut_down_unused, self._loop, self._pool)
        return self._run_on_owner(call) if self._loop is None else self._loop.run(call())

    def _run_on_owner(self, call: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        loop = self._pool.loop
        if loop is None or loop.is_closed():
            raise SpecError("this pool has been closed: pass a new ActorPool, or a URL")
        if loop is find_running_loop():
            raise SpecError(
                "this call would block the event loop of its pool: run it with asyncio.to_thread, or pass a pool that "
                "has not started"
            )
        if loop.is_running():
            return asyncio.run_coroutine_threadsafe(call(), loop).result()
        with pause_running_loop():
            return loop.run_until_complete(call())


def _shut_down(loop: BlockingLoop, pool: ActorPool) -> None:
    with suppress(RuntimeError), closing(loop):  # an exiting Python starts no thread; the workers end with it
        loop.run(pool.shutdown())


def _shut_down_unused(loop: BlockingLoop, pool: ActorPool) -> None:
    if threading.main_thread().is_alive():  # the garbage collector may run while its thread holds a needed lock
        threading.Thread(target=_shut_down, args=(loop, pool), name="byzflow-close-pool").start()
    else:
        _shut_down(loop, pool)
