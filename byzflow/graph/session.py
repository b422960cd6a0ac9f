"""A session that runs graphs in the background."""

import asyncio
import hashlib
import threading
from collections import OrderedDict
from collections.abc import Coroutine, Generator, Iterator, Mapping
from concurrent.futures import Future
from typing import Any, Self, cast
from weakref import WeakKeyDictionary

import numpy as np
import torch

from byzflow.actors.subtask import Pool
from byzflow.common.arrays.numerics import view_as_bytes
from byzflow.errors import GraphError
from byzflow.graph.nodes import ComputationGraph
from byzflow.graph.scheduler import NodeScheduler


def hash_content(value: Any) -> bytes | None:
    """Return the SHA-256 of tensors, arrays, numbers, strings, and mappings and sequences of them, or None.

    The result is None for values of other types, and for tensors that are sparse, need gradients or have no data.
    """
    hasher = hashlib.sha256()
    try:
        for part in _serialize_for_hash(value):
            hasher.update(len(part).to_bytes(8, "big") + part)
    except TypeError, RecursionError:
        return None
    return hasher.digest()


def _serialize_for_hash(value: Any) -> Iterator[bytes]:
    yield type(value).__qualname__.encode()
    if type(value) is torch.Tensor and value.layout == torch.strided and not (value.requires_grad or value.is_meta):
        yield f"{value.dtype} {tuple(value.shape)} {value.device}".encode()
        yield view_as_bytes(value.cpu()).numpy().tobytes()
    elif type(value) is np.ndarray and not value.dtype.hasobject:
        yield f"{value.dtype.descr} {value.shape}".encode()
        yield value.tobytes()
    elif isinstance(value, Mapping):
        yield str(len(value)).encode()
        for key, item in value.items():
            yield from _serialize_for_hash(key)
            yield from _serialize_for_hash(item)
    elif isinstance(value, list | tuple):
        yield str(len(value)).encode()
        for item in value:
            yield from _serialize_for_hash(item)
    elif value is None or isinstance(value, bool | int | float | complex | str | bytes):
        yield repr(value).encode()
    else:
        raise TypeError(type(value))


class ExecutionFuture(Future[dict[str, Any]]):
    """The outputs of a run: `await` it on any event loop, or call `result()` outside of one."""

    def __await__(self) -> Generator[Any, None, dict[str, Any]]:
        return asyncio.wrap_future(self).__await__()


class ExecutionSession:
    """Runs graphs on an event loop in its own thread. Use it as a context manager, or call `close`.

    `cache` is the number of results to keep for each graph, by the content of its inputs. Use it only for graphs of
    pure steps. A repeated call returns the same objects. The graph runs again if one of them was modified, or if inputs
    or results have no digest.
    """

    def __init__(self, *, pool: Pool | None = None, cache: int = 0) -> None:
        """`pool` must not be used on another event loop. `cache` is >= 0."""
        self.pool, self.cache = pool, cache
        self._results: WeakKeyDictionary[ComputationGraph, OrderedDict[bytes, tuple[bytes, dict[str, Any]]]] = (
            WeakKeyDictionary()
        )
        self._lock, self._is_closed = threading.Lock(), False  # work that came amid `close` would never end
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="byzflow-session", daemon=True)
        self._thread.start()

    def submit(self, graph: ComputationGraph, inputs: Mapping[str, Any] | None = None) -> ExecutionFuture:
        """Start a run, and return the future of its outputs by name. Raises GraphError after `close`."""
        future = self.run(self._run_with_cache(graph, dict(inputs or {})))
        future.__class__ = ExecutionFuture  # asyncio makes the future itself
        return cast(ExecutionFuture, future)

    def run[R](self, work: Coroutine[Any, Any, R]) -> Future[R]:
        """Start any coroutine on the session's event loop. Raises GraphError after `close`."""
        with self._lock:
            if not self._is_closed:
                return asyncio.run_coroutine_threadsafe(work, self._loop)
        work.close()
        raise GraphError("this session is closed; create a new one")

    def close(self) -> None:
        """Cancel all runs, wait for them, and end the thread. A second call does nothing."""
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
        asyncio.run_coroutine_threadsafe(self._cancel_all_tasks(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    async def _run_with_cache(self, graph: ComputationGraph, inputs: dict[str, Any]) -> dict[str, Any]:
        key = hash_content(inputs) if self.cache else None
        cached = self._results.setdefault(graph, OrderedDict())
        if key is not None and key in cached:
            stored_digest, outputs = cached.pop(key)
            if hash_content(outputs) == stored_digest:
                cached[key] = stored_digest, outputs  # moves to the end, as the last one used
                return dict(outputs)
        outputs = await NodeScheduler(graph, pool=self.pool).run(inputs)
        if key is not None and (new_digest := hash_content(outputs)):
            cached[key] = new_digest, outputs
            while len(cached) > self.cache:
                cached.popitem(last=False)
        return dict(outputs)

    async def _cancel_all_tasks(self) -> None:
        running = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
