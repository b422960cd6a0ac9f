"""`process:`: a worker in its own process, which shares tensors with this one and ends with it."""

import asyncio
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from inspect import iscoroutinefunction
from typing import Any, Self

from byzflow.actors.calls import await_shielded
from byzflow.actors.child_main import NOT_STARTED
from byzflow.actors.child_process import EXIT_TIMEOUT_S, ChildProcess, make_thread_variables, reap_child, start_child
from byzflow.actors.direct_calls import WorkerThread
from byzflow.actors.host import was_interrupted
from byzflow.actors.remote import LinkBackend, LinkWorker, serve_link
from byzflow.errors import ActorError, LinkClosed, WorkerDied
from byzflow.transport.link import Frame, Link
from byzflow.transport.memory_link import ProcessLink, open_process_link

MAIN = "byzflow.actors.process:run_worker"


class ProcessBackend(LinkBackend):
    """A worker in its own process. The first one loads torch, which takes seconds.

    On Linux, others start in milliseconds, and arrays go through shared memory. Elsewhere each one loads torch, and
    arrays are copied.

    `threads` (>= 1) is the number of threads for torch and BLAS. One is right if there is a worker for each core.
    """

    scheme = "process"
    _direct_socket: socket.socket | None = None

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
            link = await open_process_link(control, f"the process of worker {name!r} (pid {self._pid})")
            if isinstance(link, ProcessLink):
                self._direct_socket, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
                with child_end:
                    socket.send_fds(control, [b"+"], [child_end.fileno()])
                self._called_names: set[str] = set()
                link.bypass = self._send_directly
            return link
        except BaseException:
            control.close()
            raise

    async def close(self) -> None:
        """End the link. A process that does not end by itself within two seconds is killed."""
        self._is_closed = True
        await super().close()
        if self._direct_socket is not None:
            self._direct_socket.close()
        if self._process is not None:
            await await_shielded(asyncio.to_thread(reap_child, self._process))

    def _send_directly(self, frame: Frame, head: bytes) -> bool:
        """Send a plain function straight to the thread of a worker that has no other request."""
        if frame.kind != "call" or self._rpc is None or self._rpc.open_requests > 1:
            return False
        name = getattr(frame.body[0], "__qualname__", "")
        if name in self._called_names and self._direct_socket is not None and not iscoroutinefunction(frame.body[0]):
            with suppress(OSError):  # the link reports it
                return bool(self._direct_socket.send(head))
        self._called_names.add(name)  # its first call imports modules, which may need the main thread
        return False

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

    async def serve_owner() -> bool:
        """Return whether the link ended during a plain function."""
        control.send(b"+")  # tells the owner that everything is loaded
        fds = socket.recv_fds(control, 1, 1)[1] if control.type == socket.SOCK_SEQPACKET else []
        link = await open_process_link(control, "the owner of this worker")
        direct = WorkerThread(fds[0], link, worker) if isinstance(link, ProcessLink) and fds else None
        await serve_link(link, worker)
        return was_interrupted(worker.host) or (direct is not None and direct.is_computing)

    if asyncio.run(serve_owner()):
        sys.exit(1)  # as after a kill, so that detached programs end too
