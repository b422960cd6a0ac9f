"""The start and the exit of a child process, whether it is a fork or a new interpreter."""

import io
import os
import socket
import sys
import traceback
from collections.abc import Callable
from pkgutil import resolve_name
from typing import NoReturn

NOT_STARTED = "a process could not be started; see its output on stderr"


def get_import_paths() -> list[str]:
    """Return the folders from which this process imports."""
    return [path or os.getcwd() for path in sys.path]


def take_stdin_socket() -> socket.socket:
    """Return the socket that the owner passed as the standard input, which is empty afterwards."""
    if sys.platform == "win32":
        return socket.fromshare(sys.stdin.buffer.read())
    control = socket.socket(fileno=os.dup(0))
    with open(os.devnull) as devnull:
        os.dup2(devnull.fileno(), 0)
    return control


def main() -> None:
    """Run the function that the command line names, in a new interpreter that `start_child` started."""
    function, *arguments = sys.argv[1:]
    control = take_stdin_socket()
    run_and_exit(lambda: resolve_name(function)(control, *arguments))


def run_and_exit(work: Callable[[], object]) -> NoReturn:
    """Call a function, and end this process with its exit code, though functions may still run in threads."""
    code = 1
    try:
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(line_buffering=True)  # a kill would lose the buffer
        work()
        code = 0
    except SystemExit as error:
        code = error.code if isinstance(error.code, int) else 1
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
