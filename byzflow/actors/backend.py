"""The contract of a backend: one worker that holds objects and runs calls."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar, Self

from byzflow.actors.host import Route
from byzflow.actors.mailbox import Message
from byzflow.actors.subtask import Tasks


class Backend(ABC):
    """Base class for worker backends, with one instance per worker.

    A backend is made from a URL and options, started once, and closed once.

    `check_backend` of `byzflow.testing` tests the whole contract, also for backends of plugins.
    """

    scheme: ClassVar[str]
    """The beginning of its URLs."""
    capabilities: frozenset[str] = frozenset({"cpu"})
    """The kinds of work that it can do, unless a pool's configuration replaces them."""
    trusted: ClassVar[bool] = True
    """Whether functions and classes may be sent. Otherwise only names that the other side allows are sent."""

    @classmethod
    @abstractmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        """Return a worker for this URL. Raises ActorError for an invalid one."""

    @abstractmethod
    async def start(self, name: str, route: Route | None = None) -> None:
        """Start the worker. `route` carries its messages to others. Raises ActorError if it does not start."""

    @abstractmethod
    async def call(self, fn: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None) -> Any:
        """Return `fn(*args, **kwargs)`, run on the worker. Raises its errors, and WorkerDied if the worker ends."""

    @abstractmethod
    async def create(self, cls: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[int, list[str]]:
        """Make an object on the worker, and return its number and the names of its public methods."""

    @abstractmethod
    async def invoke(self, number: int, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Return the result of a method of an object on the worker."""

    @abstractmethod
    async def drop(self, number: int) -> None:
        """Remove an object from the worker. No error if the object or the worker is gone."""

    @abstractmethod
    async def deliver(self, message: Message) -> None:
        """Put a message into the worker's mailbox."""

    @abstractmethod
    async def receive(self, channel: str, timeout: float | None = None) -> Message:
        """Take the worker's next message on a channel, as its owner. Raises MessageTimeout."""

    def tasks(self, size: int | None) -> Tasks | None:
        """Return a pool that runs functions without workers, by a scheduler of the backend's own; None without one.

        `size` is the number of calls at the same time. None leaves it to the scheduler.
        """
        return None

    @abstractmethod
    async def close(self) -> None:
        """End the worker and all its objects. Running calls raise WorkerDied. A second call does nothing."""
