"""`process:`: a worker in its own process, which shares tensors with this one and ends with it."""

from __future__ import annotations

import asyncio
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Self

from byzflow.actors.calls import await_shielded
from byzflow.actors.child_main import NOT_STARTED
from byzflow.actors.child_process import EXIT_TIMEOUT_S, ChildProcess, make_thread_variables, reap_child, start_child
from byzflow.actors.host import was_interrupted
from byzflow.actors.remote import LinkBackend, LinkWorker, serve_link
from byzflow.errors import ActorError, LinkClosed, WorkerDied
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
        self._is_closed = False

    @property
    def pid(self) -> int | None:
        """The process id, or None before the start."""
        return self._pid

    async def connect(self, name: str) -> Link:
        self._process, control = start_child(MAIN, [name], make_thread_variables(self.threads), messages=True)
        self._is_closed = False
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
        self._is_closed = True
        await super().close()
        if self._process is not None:
            await await_shielded(asyncio.to_thread(reap_child, self._process))

    async def _send_request(self, kind: str, *arguments: Any, on_late: Callable[[Any], object] | None = None) -> Any:
        try:
            return await super()._send_request(kind, *arguments, on_late=on_late)
        except WorkerDied as error:
            is_gone = self._rpc is not None and (self._rpc.has_ended or isinstance(error.__context__, LinkClosed))
            if is_gone and self._process is not None and not self._is_closed:
                with suppress(TimeoutError):
                    code = await asyncio.to_thread(self._process.wait, 2 * EXIT_TIMEOUT_S)  # its programs end first
                    error.args = (f"{error}; it ended with {_describe_exit_code(code)}",)
            raise


def _describe_exit_code(code: int) -> str:
    with suppress(ValueError):  # no signal has this number
        return f"signal {-code}, {signal.Signals(-code).name}"
    return f"exit code {code}"


def run_worker(control: socket.socket, name: str) -> None:
    """Serve the owner's socket, in the child process. This unpickles calls, so it is never used for a peer."""
    worker = LinkWorker(name)

    async def serve_owner() -> None:
        control.send(b"+")  # tells the owner that everything is loaded
        await serve_link(await open_process_link(control, "the owner of this worker"), worker)

    asyncio.run(serve_owner())
    if was_interrupted(worker.host):
        sys.exit(1)  # as after a kill, so that detached programs end too
