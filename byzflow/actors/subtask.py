"""A unit of work for a worker, and the distribution of many units."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import Any, Protocol

from byzflow.actors.calls import map_concurrently
from byzflow.errors import GraphError


@dataclass(frozen=True, eq=False)
class SubTask:
    """A function call to run on a worker.

    `affinity` names a capability ("cpu", "gpu") or a worker. The call prefers a free worker that fits, and with
    `require` it runs on no other. A worker that has not answered within `timeout` seconds is ended. Each worker that
    ends during the call uses one of `max_retries`, so allow retries only for functions that may run twice.
    """

    fn: Callable[..., Any]
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    name: str | None = None
    affinity: str | None = None
    require: bool = False
    max_retries: int = 0
    timeout: float | None = None

    @property
    def label(self) -> str:
        """The name for messages, by default the function's."""
        return self.name or str(getattr(self.fn, "__name__", self.fn))


class Pool(Protocol):
    """The part of a worker pool that a graph uses."""

    @property
    def size(self) -> int:
        """The number of workers."""

    async def run_subtask(self, subtask: SubTask) -> Any:
        """Return the result of one call on one worker."""


class Tasks(Pool, AbstractAsyncContextManager["Tasks"], Protocol):
    """A pool that starts and ends with a block of `async with`."""


SUBTASKS_PER_WORKER = 8  # made ahead: no worker waits, and few are in memory


async def run_subtasks(pool: Pool, subtasks: Iterable[SubTask], limit: int | None = None) -> list[Any]:
    """Run subtasks, at most `limit` (>= 1, default: 8 per worker) at the same time, and return the results in order.

    Subtasks are drawn from the iterable only when there is room, so there may be many. After a failure all others are
    cancelled and awaited, and then the error is raised. Raises GraphError for a limit below 1.
    """
    limit = SUBTASKS_PER_WORKER * max(1, pool.size) if limit is None else limit
    if limit < 1:
        raise GraphError(f"subtasks need a limit >= 1 of how many are in flight, got {limit}")
    return await map_concurrently(pool.run_subtask, subtasks, limit)
