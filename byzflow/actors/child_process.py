"""Child processes: how they start, and how they end.

On Linux a child is a fork, see `template`. Elsewhere it is a new interpreter, which needs seconds to load torch.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Protocol
from weakref import finalize

from byzflow.actors.child_main import get_import_paths
from byzflow.common import system

EXIT_TIMEOUT_S = 2.0


class ChildProcess(Protocol):
    """A process that this one has started. It is killed when this object is gone."""

    def wait_for_pid(self) -> int:
        """Wait until the process exists, and return its id. Raises ActorError."""

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit code. Raises TimeoutError after `timeout` seconds."""

    def poll(self) -> int | None:
        """Return the exit code, or None while the process runs."""

    def kill(self) -> None:
        """Kill the process, if it still runs."""


def start_child(
    main: str, arguments: Sequence[str] = (), environment: Mapping[str, str] | None = None, *, messages: bool = False
) -> tuple[ChildProcess, socket.socket]:
    """Start a process that calls `main`, such as "package.module:function", and return it with an end of a socket pair.

    The function gets the other end, then the arguments. The process has the environment, the folder, the module path
    and the output of this one. With `messages`, the sockets keep the boundaries of messages where processes fork.
    Raises OSError, and ActorError if the process cannot start.
    """
    if system.can_fork():
        from byzflow.actors.template import fork

        return fork(main, socket.SOCK_SEQPACKET if messages else socket.SOCK_STREAM, arguments, environment)
    parent_end, child_end = socket.socketpair()
    with child_end:
        try:
            return _Spawned(child_end, [main, *arguments], {**os.environ, **(environment or {})}), parent_end
        except BaseException:
            parent_end.close()
            raise


def make_thread_variables(threads: int) -> dict[str, str]:
    """Return the environment variables that limit the threads of torch and BLAS."""
    return dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), str(threads))


def preload_workers() -> None:
    """Load torch for later `process:` workers in the background, while this process imports it too."""
    if system.can_fork() and "torch" not in sys.modules:
        from byzflow.actors.template import start_template

        with suppress(OSError):  # the start of the workers reports it
            start_template(**make_thread_variables(1))


def reap_child(process: ChildProcess) -> int:
    """Return the exit code of a process. After two seconds the process is killed, which counts as 0."""
    try:
        return process.wait(EXIT_TIMEOUT_S)
    except TimeoutError:
        process.kill()
        process.wait()
        return 0


class _Spawned:
    """A new interpreter. It finds its end of the socket pair at its standard input."""

    def __init__(self, child_end: socket.socket, arguments: Sequence[str], environment: Mapping[str, str]) -> None:
        setup = "import signal, sys; signal.signal(signal.SIGINT, signal.SIG_IGN)"  # the owner handles interrupts
        code = f"{setup}; sys.path[:] = {get_import_paths()!r}; from byzflow.actors.child_main import main; main()"
        command = [sys.executable, "-c", code, *arguments]
        if sys.platform == "win32":
            command[0], variables = _bypass_venv_launcher()
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, env={**environment, **variables})
            assert self._process.stdin is not None
            with self._process.stdin as stdin:
                stdin.write(child_end.share(self._process.pid))
        else:
            self._process = subprocess.Popen(command, stdin=child_end.fileno(), env=environment)
        finalize(self, _kill_and_wait, self._process)

    def wait_for_pid(self) -> int:
        return self._process.pid

    def wait(self, timeout: float | None = None) -> int:
        try:
            return self._process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise TimeoutError from None

    def poll(self) -> int | None:
        return self._process.poll()

    def kill(self) -> None:
        self._process.kill()


def _bypass_venv_launcher() -> tuple[str, dict[str, str]]:
    """Return the interpreter on Windows, and the variables that put it into this virtual environment.

    There `sys.executable` is a launcher, which runs the interpreter under another process id. A shared socket serves
    only one id. `multiprocessing` avoids the launcher in the same way.
    """
    interpreter = getattr(sys, "_base_executable", None) or sys.executable
    if os.path.normcase(interpreter) == os.path.normcase(sys.executable):
        return sys.executable, {}
    return interpreter, {"__PYVENV_LAUNCHER__": sys.executable}


def _kill_and_wait(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()
