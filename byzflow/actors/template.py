"""Child processes of Linux: forks of a template, which is a new interpreter that has loaded torch and runs no threads.

Loading takes seconds, a fork takes milliseconds. The owner itself is never forked, because that breaks the threads of
torch, gRPC or Ray.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import json
import os
import selectors
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pkgutil import resolve_name
from threading import Lock
from typing import Any

from byzflow.actors.child_process import NOT_STARTED, leave, module_path
from byzflow.common import system
from byzflow.errors import ActorError

LOADED = ("numpy", "torch", "byzflow.actors.remote")  # what every child needs
PR_SET_PDEATHSIG, PR_SET_NAME = 1, 15


class Forked:
    """A forked process, see `child_process.Child`."""

    def __init__(self, template: socket.socket) -> None:
        """`template` brings the process id, then the exit code. The process is killed when this end writes no more."""
        self.pid: int | None = None
        self.returncode: int | None = None
        self._template, self._lock = template, Lock()

    def started(self) -> int:
        """Wait until the process exists, and return its id. Raises ActorError."""
        with self._lock:
            while self.pid is None and self.returncode is None:
                self._hear(None)
        if self.pid is None:
            raise ActorError(NOT_STARTED)
        return self.pid

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code. Raises TimeoutError after `timeout` seconds."""
        with self._lock:
            while self.returncode is None:
                self._hear(timeout)
        return self.returncode

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""
        if self._lock.acquire(blocking=False):  # otherwise a thread waits, and notes the end
            try:
                with suppress(BlockingIOError):
                    while self.returncode is None:
                        self._hear(0.0)
            finally:
                self._lock.release()
        return self.returncode

    def kill(self) -> None:
        """Kill the process, if it still runs."""
        with suppress(OSError):  # it has ended
            self._template.shutdown(socket.SHUT_WR)

    def _hear(self, timeout: float | None) -> None:
        """Take the next message of the template."""
        self._template.settimeout(timeout)
        match json.loads(self._template.recv(100) or b"{}"):
            case {"pid": pid}:
                self.pid = pid
            case told:  # without a message the template has ended, and its children with it
                self.returncode = told.get("code", -signal.SIGKILL)
                self._template.close()


def fork(
    main: str, kind: socket.SocketKind, arguments: Sequence[str] = (), environment: Mapping[str, str] | None = None
) -> tuple[Forked, socket.socket]:
    """Start a process as `child_process.start` does, with a socket pair of this kind."""
    environment = dict(environment or {})
    order = [main, list(arguments), {**os.environ, **environment}, module_path(), os.getcwd()]
    here, there = socket.socketpair(socket.AF_UNIX, kind)
    told, tells = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with there, tells, os.fdopen(system.memory_file(), "w") as paper:  # an environment may be too long for a message
        json.dump(order, paper)
        paper.flush()
        ends = [there.fileno(), tells.fileno(), paper.fileno(), 1, 2]
        try:
            try:
                socket.send_fds(_template(**environment), [b"+"], ends)
            except (BrokenPipeError, ConnectionResetError):  # somebody killed it
                _template.cache_clear()
                try:
                    socket.send_fds(_template(**environment), [b"+"], ends)
                except (BrokenPipeError, ConnectionResetError):  # it ended before it could read
                    raise ActorError(NOT_STARTED) from None
        except BaseException:
            here.close()
            told.close()
            raise
    return Forked(told), here


@cache
def _template(**environment: str) -> socket.socket:
    """Start a template with these variables, which libraries read when they are loaded. Return the way to it."""
    here, there = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    atexit.register(here.close)
    with there:
        os.posix_spawn(
            sys.executable,
            [sys.executable, "-c", f"from {__name__} import main; main()"],
            {**os.environ, "PYTHONPATH": os.pathsep.join(module_path()), **environment},
            file_actions=[(os.POSIX_SPAWN_DUP2, there.fileno(), 0)],
        )
    return here


os.register_at_fork(after_in_child=_template.cache_clear)  # a template serves one owner


# ------------------------------------------------------------------------------------------ inside the template


def main() -> None:
    """Fork for each order of the owner, until the owner ends. The orders arrive at the standard input."""
    owner = os.getppid()
    for descriptor in map(int, os.listdir("/proc/self/fd")):  # only these: a container may allow a billion
        if descriptor > 2:
            with suppress(OSError):  # the folder itself is closed by now
                os.close(descriptor)  # a library of the owner left it open
    orders = socket.socket(fileno=os.dup(0))
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the owner handles interrupts
    for module in LOADED:
        importlib.import_module(module)
    gc.collect()
    gc.freeze()  # so that children share this memory
    children = _Children(owner, orders)
    children.serve()
    signal.set_wakeup_fd(-1)  # the children end with this process, and nobody reads of it any more


class _Children:
    """The processes that were forked, and the ways to their owner."""

    def __init__(self, owner: int, orders: socket.socket) -> None:
        self._owner, self._orders = owner, orders
        self._children: dict[int, socket.socket] = {}  # by process id
        self._ended, self._ends = socket.socketpair()  # readable when a process has ended
        self._ends.setblocking(False)
        signal.set_wakeup_fd(self._ends.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)  # Python writes there only if a signal has a handler
        self._events = selectors.DefaultSelector()
        self._events.register(orders, selectors.EVENT_READ)
        self._events.register(self._ended, selectors.EVENT_READ)

    def serve(self) -> None:
        """Take orders until the owner ends."""
        while os.getppid() == self._owner:
            for event, _ in self._events.select(timeout=5.0):
                if event.fileobj is self._orders:
                    order, ends, _, _ = socket.recv_fds(self._orders, 1, 5)
                    if not order:
                        return
                    self._begin(*ends)
                elif event.fileobj is self._ended:
                    self._ended.recv(1 << 12)
                else:  # the owner wants the end of this process, or has forgotten it
                    os.kill(event.data, signal.SIGKILL)
                    os.waitid(os.P_PID, event.data, os.WEXITED | os.WNOWAIT)
            self._tell_ends()

    def _begin(self, there: int, tells: int, paper: int, *output: int) -> None:
        """Fork, tell the owner the process id, and listen to the owner."""
        pid = os.fork()
        if not pid:
            leave(lambda: self._run(there, tells, paper, *output))
        for end in (there, paper, *output):
            os.close(end)
        owner = self._children[pid] = socket.socket(fileno=tells)
        _tell(owner, pid=pid)
        self._events.register(owner, selectors.EVENT_READ, pid)

    def _tell_ends(self) -> None:
        """Tell the owner the exit codes of the processes that have ended."""
        for pid, owner in list(self._children.items()):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                self._events.unregister(owner)
                _tell(owner, code=os.waitstatus_to_exitcode(status))
                owner.close()
                del self._children[pid]

    def _run(self, there: int, tells: int, paper: int, *output: int) -> None:
        """Be the process that the owner ordered, and end with the template, which ends with the owner."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        os.close(tells)
        self._events.close()
        for each in (self._orders, self._ended, self._ends, *self._children.values()):
            each.close()
        with os.fdopen(paper) as order:
            order.seek(0)
            function, arguments, environment, path, folder = json.load(order)
        libc: Any = ctypes.CDLL(None)
        libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        libc.prctl(PR_SET_NAME, f"byzflow {arguments[0] if arguments else ''}".encode())
        for to, given in enumerate(output, 1):
            os.dup2(given, to)
            os.close(given)
        os.environ.clear()
        os.environ.update(environment)
        os.chdir(folder)
        sys.path[:] = path
        sys.modules["numpy"].random.seed()  # or all children would draw the same numbers
        resolve_name(function)(socket.socket(fileno=there), *arguments)


def _tell(owner: socket.socket, **message: int) -> None:
    with suppress(OSError):  # the owner does not listen any more
        owner.send(json.dumps(message).encode())
