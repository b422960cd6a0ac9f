"""ByzPy's pool of workers: byzflow's, with ByzPy's further members."""

from __future__ import annotations

from dataclasses import dataclass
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


class ActorPool(actors.ActorPool):
    """Runs calls on workers, which start at the first call, and are replaced when they die."""

    def worker_affinities(self) -> tuple[str, ...]:
        """Return, for each worker, the `affinity` with which a subtask prefers it."""
        return tuple(self.workers)

    async def open_channel(self, name: str) -> ActorPoolChannel:
        """Return a channel that connects all workers of the pool."""
        await self.start()
        return ActorPoolChannel(self, name)
