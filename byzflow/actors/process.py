"""`process:`: a worker in its own process, which shares tensors with this one and ends with it."""

from __future__ import annotations

import asyncio
import socket
from typing import Any, Self

from byzflow.actors.calls import await_shielded
from byzflow.actors.child_main import NOT_STARTED
from byzflow.actors.child_process import ChildProcess, make_thread_variables, reap_child, start_child
from byzflow.actors.remote import LinkBackend, LinkWorker, serve_link
from byzflow.errors import ActorError
from byzflow.transport.link import Link
from byzflow.transport.memory_link import open_process_link

MAIN = "byzflow.actors.process:run_worker"


class ProcessBackend(LinkBackend):
    """A worker in its own process. The first one loads torch, which takes seconds.

    On Linux, others start in milliseconds, and arrays go through shared memory. Elsewhere each one loads torch, and
    arrays are copied.

    `threads` (>= 1) is the number of threads for torch and BLAS. One is right if there is a worker for each core.
    """

    scheme = "process"

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        if url != "process:" or options.keys() - {"threads"}:
            raise ActorError(f"a process worker is 'process:' with the option threads, got {url!r} {options or ''}")
        return cls(**options)

    def __init__(self, threads: int = 1) -> None:
        super().__init__()
        if threads < 1:
            raise ActorError(f"a process worker needs threads >= 1, got {threads}")
        self.threads = threads
        self._process: ChildProcess | None = None
        self._pid: int | None = None

    @property
    def pid(self) -> int | None:
        """The process id, or None before the start."""
        return self._pid

    async def connect(self, name: str) -> Link:
        self._process, control = start_child(MAIN, [name], make_thread_variables(self.threads), messages=True)
        control.setblocking(False)
        try:
            self._pid = await asyncio.to_thread(self._process.wait_for_pid)
            if not await asyncio.get_running_loop().sock_recv(control, 1):
                raise ActorError(NOT_STARTED)
            return await open_process_link(control, f"the process of worker {name!r} (pid {self._pid})")
        except BaseException:
            control.close()
            raise

    async def close(self) -> None:
        """End the link. A process that does not end by itself within two seconds is killed."""
        await super().close()
        if self._process is not None:
            await await_shielded(asyncio.to_thread(reap_child, self._process))


def run_worker(control: socket.socket, name: str) -> None:
    """Serve the owner's socket, in the child process. This unpickles calls, so it is never used for a peer."""

    async def serve_owner() -> None:
        control.send(b"+")  # tells the owner that everything is loaded
        await serve_link(await open_process_link(control, "the owner of this worker"), LinkWorker(name))

    asyncio.run(serve_owner())
