"""ByzPy's pool of workers: byzflow's, with ByzPy's further members."""

from dataclasses import dataclass, replace
from functools import lru_cache
from logging import getLogger
from typing import Any

from byzflow import actors
from byzflow.actors.mailbox import Message
from byzflow.actors.pool import PoolChannel
from byzflow.errors import MessageTimeout


@dataclass(frozen=True)
class _WorkerEndpoint:
    """The address of a worker: its pool and its name."""

    pool: actors.ActorPool
    actor_id: str


@dataclass(frozen=True)
class _WorkerChannel:
    """The end of a pool's channel at one worker."""

    channel: ActorPoolChannel
    worker: str

    async def send(self, to: _WorkerEndpoint, payload: Any) -> None:
        """Send to the channel of the same name at a worker of any pool. Raises ActorError, and MailboxFull."""
        await to.pool.deliver(to.actor_id, Message(self.channel.name, payload, self.worker))

    async def recv(self, *, timeout: float | None = None) -> Any:
        """Return the next payload, or None if none comes within `timeout` seconds."""
        try:
            return await self.channel.recv(self.worker, timeout=timeout)
        except MessageTimeout:
            return None


class ActorPoolChannel(PoolChannel):
    """A pool's channel, on which `channel(a).send(endpoint(b), payload)` also reaches the workers of other pools."""

    def channel(self, worker: str) -> _WorkerChannel:
        """Return a worker's end of the channel. Raises ActorError for an unknown name."""
        return _WorkerChannel(self, self.endpoint(worker).actor_id)

    def endpoint(self, worker: str) -> _WorkerEndpoint:
        """Return the address of a worker. Raises ActorError for an unknown name."""
        self._get_backend(worker)
        return _WorkerEndpoint(self.pool, worker)


@lru_cache(maxsize=256)  # once, and not for each subtask
def _warn_of_missing_affinity(affinity: str, capabilities: str) -> None:
    getLogger("byzflow").warning(
        "no worker has the affinity %r, so any runs its subtasks; the pool has: %s. Add one with capabilities=[%r]",
        affinity,
        capabilities,
        affinity,
    )


class ActorPool(actors.ActorPool):
    """Runs calls on workers, which start at the first call, and are replaced when they die."""

    async def run_subtask(self, subtask: actors.SubTask) -> Any:
        """Return the result of one call, which waits for a worker with its `affinity`.

        If the pool has no such worker, it warns, and any worker runs the call. With `require` it raises ActorError.
        """
        if subtask.affinity is not None and not subtask.require:
            await self.start()  # only a started worker knows its capabilities
            if any(worker.matches_affinity(subtask) for worker in self.workers.values()):
                subtask = replace(subtask, require=True)
            else:
                capabilities = {name for worker in self.workers.values() for name in worker.capabilities}
                _warn_of_missing_affinity(subtask.affinity, ", ".join(sorted(capabilities)))
        return await super().run_subtask(subtask)

    def worker_affinities(self) -> tuple[str, ...]:
        """Return, for each worker, the `affinity` with which a subtask runs on it."""
        return tuple(self.workers)

    async def open_channel(self, name: str) -> ActorPoolChannel:
        """Return a channel that connects all workers of the pool."""
        await self.start()
        return ActorPoolChannel(self, name)
