"""Child processes of Linux: forks of a template, which is a new interpreter that has loaded torch and runs no threads.

Loading takes seconds, a fork takes milliseconds. The owner itself is never forked, because that breaks the threads of
torch, gRPC or Ray.
"""

import atexit
import ctypes
import gc
import importlib
import json
import os
import resource
import secrets
import selectors
import signal
import socket
import sys
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pkgutil import resolve_name
from threading import Lock
from typing import Any

from byzflow.actors.child_main import NOT_STARTED, get_import_paths, run_and_exit, take_stdin_socket
from byzflow.common import system
from byzflow.errors import ActorError

PRELOADED_MODULES = ("numpy", "torch", "byzflow.actors.remote")  # every child needs them
PR_SET_PDEATHSIG, PR_SET_NAME = 1, 15
# Linux no longer enforces this limit, so its value can mark a child and all programs that it starts.
# A process group would also find them, but would cut them off from the terminal and its signals.
RLIMIT_LOCKS = 10
GRACE_S = 1.0  # between SIGTERM and SIGKILL: multiprocessing's tracker, for example, removes shared memory


class Forked:
    """A forked process, see `child_process.ChildProcess`."""

    def __init__(self, status_socket: socket.socket) -> None:
        """`status_socket` brings the process id, then the exit code. Shutting it for writing kills the process."""
        self.pid: int | None = None
        self.returncode: int | None = None
        self._status_socket, self._lock = status_socket, Lock()

    def wait_for_pid(self) -> int:
        with self._lock:
            while self.pid is None and self.returncode is None:
                self._read_status(None)
        if self.pid is None:
            raise ActorError(NOT_STARTED)
        return self.pid

    def wait(self, timeout: float | None = None) -> int:
        with self._lock:
            while self.returncode is None:
                self._read_status(timeout)
        return self.returncode

    def poll(self) -> int | None:
        if self._lock.acquire(blocking=False):  # otherwise a thread waits, and notes the end
            try:
                with suppress(BlockingIOError):
                    while self.returncode is None:
                        self._read_status(0.0)
            finally:
                self._lock.release()
        return self.returncode

    def kill(self) -> None:
        with suppress(OSError):  # it has ended
            self._status_socket.shutdown(socket.SHUT_WR)

    def _read_status(self, timeout: float | None) -> None:
        self._status_socket.settimeout(timeout)
        match json.loads(self._status_socket.recv(100) or b"{}"):
            case {"pid": pid}:
                self.pid = pid
            case status:  # without a message the template has ended, and its children with it
                self.returncode = status.get("code", -signal.SIGKILL)
                self._status_socket.close()


def fork(
    main: str, kind: socket.SocketKind, arguments: Sequence[str] = (), environment: Mapping[str, str] | None = None
) -> tuple[Forked, socket.socket]:
    """Start a process as `child_process.start_child` does, with a socket pair of this kind."""
    environment = dict(environment or {})
    request = [main, list(arguments), {**os.environ, **environment}, get_import_paths(), os.getcwd()]
    parent_end, child_end = socket.socketpair(socket.AF_UNIX, kind)
    status_reader, status_writer = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    # The request goes into a file, because an environment may be too long for a message.
    with child_end, status_writer, os.fdopen(system.create_memory_file(), "w") as spec_file:
        json.dump(request, spec_file)
        spec_file.flush()
        fds = [child_end.fileno(), status_writer.fileno(), spec_file.fileno(), 1, 2]
        try:
            try:
                socket.send_fds(start_template(**environment), [b"+"], fds)
            except BrokenPipeError, ConnectionResetError:  # the template was killed
                start_template.cache_clear()
                try:
                    socket.send_fds(start_template(**environment), [b"+"], fds)
                except BrokenPipeError, ConnectionResetError:  # it ended before it could read
                    raise ActorError(NOT_STARTED) from None
        except BaseException:
            parent_end.close()
            status_reader.close()
            raise
    return Forked(status_reader), parent_end


@cache
def start_template(**environment: str) -> socket.socket:
    """Start a template with these variables, which libraries read when they are loaded. Return its socket."""
    parent_end, template_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    atexit.register(parent_end.close)
    with template_end:
        os.posix_spawn(
            sys.executable,
            [sys.executable, "-c", f"from {__name__} import main; main()"],
            {**os.environ, "PYTHONPATH": os.pathsep.join(get_import_paths()), **environment},
            file_actions=[(os.POSIX_SPAWN_DUP2, template_end.fileno(), 0)],
        )
    return parent_end


if sys.platform != "win32":
    os.register_at_fork(after_in_child=start_template.cache_clear)  # a template serves one owner


# ------------------------------------------------------------------------------------------ inside the template


def main() -> None:
    """Fork for each request of the owner, until the owner ends. The requests arrive at the standard input."""
    owner_pid = os.getppid()
    for descriptor in map(int, os.listdir("/proc/self/fd")):  # only these: a container may allow a billion
        if descriptor > 2:
            with suppress(OSError):  # the folder itself is closed by now
                os.close(descriptor)  # a library of the owner left it open
    requests = take_stdin_socket()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the owner handles interrupts
    for module in PRELOADED_MODULES:
        importlib.import_module(module)
    system.fork_loader_workers()
    gc.collect()
    gc.freeze()  # so that children share this memory
    server = _ForkServer(owner_pid, requests)
    server.serve()
    _end_programs(server.marks.values(), keep_detached=False)
    os._exit(0)  # without the slow cleanup of torch


class _ForkServer:
    """Forks processes for the owner, and reports their ids and exit codes."""

    def __init__(self, owner_pid: int, requests: socket.socket) -> None:
        self._owner_pid, self._requests = owner_pid, requests
        self._children: dict[int, socket.socket] = {}  # by process id
        self.marks: dict[int, int] = {}  # of each child and its programs
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()  # readable when a process has ended
        self._wakeup_writer.setblocking(False)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)  # Python writes there only if a signal has a handler
        signal.signal(signal.SIGTERM, lambda *_: requests.shutdown(socket.SHUT_RD))  # ends `serve`
        self._selector = selectors.DefaultSelector()
        self._selector.register(requests, selectors.EVENT_READ)
        self._selector.register(self._wakeup_reader, selectors.EVENT_READ)

    def serve(self) -> None:
        while os.getppid() == self._owner_pid:
            for event, _ in self._selector.select(timeout=5.0):
                if event.fileobj is self._requests:
                    request, fds, _, _ = socket.recv_fds(self._requests, 1, 5)
                    if not request:
                        return
                    self._fork_child(*fds)
                elif event.fileobj is self._wakeup_reader:
                    self._wakeup_reader.recv(1 << 12)
                else:  # the owner wants the end of this process, or has forgotten it
                    os.kill(event.data, signal.SIGKILL)
                    os.waitid(os.P_PID, event.data, os.WEXITED | os.WNOWAIT)
            self._report_exits()

    def _fork_child(self, control_fd: int, status_fd: int, spec_fd: int, *output_fds: int) -> None:
        mark = secrets.randbits(62)
        pid = os.fork()
        if not pid:
            with suppress(OSError, ValueError):  # a hard limit forbids it
                resource.setrlimit(RLIMIT_LOCKS, (mark, resource.getrlimit(RLIMIT_LOCKS)[1]))
            run_and_exit(lambda: self._run_child(control_fd, status_fd, spec_fd, *output_fds))
        for fd in (control_fd, spec_fd, *output_fds):
            os.close(fd)
        owner = self._children[pid] = socket.socket(fileno=status_fd)
        self.marks[pid] = mark
        _send_status(owner, pid=pid)
        self._selector.register(owner, selectors.EVENT_READ, pid)

    def _report_exits(self) -> None:
        for pid, owner in list(self._children.items()):
            exited_pid, status = os.waitpid(pid, os.WNOHANG)
            if exited_pid:
                _end_programs([self.marks.pop(pid)], keep_detached=status == 0)
                self._selector.unregister(owner)
                _send_status(owner, code=os.waitstatus_to_exitcode(status))
                owner.close()
                del self._children[pid]

    def _run_child(self, control_fd: int, status_fd: int, spec_fd: int, *output_fds: int) -> None:
        """Run the requested function in the child, which ends with the template, which ends with the owner."""
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        os.close(status_fd)
        self._selector.close()
        for sock in (self._requests, self._wakeup_reader, self._wakeup_writer, *self._children.values()):
            sock.close()
        with os.fdopen(spec_fd) as request:
            request.seek(0)
            function, arguments, environment, path, folder = json.load(request)
        libc: Any = ctypes.CDLL(None)
        libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        libc.prctl(PR_SET_NAME, f"byzflow {arguments[0] if arguments else ''}".encode())
        for target_fd, fd in enumerate(output_fds, 1):
            os.dup2(fd, target_fd)
            os.close(fd)
        os.environ.clear()
        os.environ.update(environment)
        os.chdir(folder)
        sys.path[:] = path
        sys.modules["numpy"].random.seed()  # or all children would draw the same numbers
        sys.modules["torch"].default_generator.seed()
        resolve_name(function)(socket.socket(fileno=control_fd), *arguments)


def _end_programs(marks: Collection[int], keep_detached: bool) -> None:
    """End the processes with these marks. `keep_detached` exempts those in another session, such as daemons."""
    asked: set[int] = set()
    kill_time = time.monotonic() + GRACE_S
    while (pids := set(_find_programs(marks, keep_detached))) and time.monotonic() < kill_time + GRACE_S:
        is_late = time.monotonic() > kill_time
        for pid in pids if is_late else pids - asked:
            with suppress(OSError):  # it has ended
                os.kill(pid, signal.SIGKILL if is_late else signal.SIGTERM)
        asked |= pids
        time.sleep(0.01)


def _find_programs(marks: Collection[int], keep_detached: bool) -> Iterator[int]:
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with suppress(OSError):  # it has ended, is a zombie without a program, or belongs to another user
            is_marked = resource.prlimit(pid, RLIMIT_LOCKS)[0] in marks and os.readlink(f"/proc/{pid}/exe")
            if is_marked and (not keep_detached or os.getsid(pid) == os.getsid(0)):
                yield pid


def _send_status(owner: socket.socket, **message: int) -> None:
    with suppress(OSError):  # the owner does not listen any more
        owner.send(json.dumps(message).encode())
