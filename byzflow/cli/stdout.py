"""The standard output of a command that prints data. Plugins and users' code print to standard error meanwhile."""

import atexit
import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress
from functools import wraps
from pathlib import Path
from typing import Any

import click

from byzflow.common.text.terminal import CleanStream, escape_controls

Command = Callable[..., Any]
STDOUT_FD, STDERR_FD = 1, 2
COMMAND_FILES = "byzflow", "byzflow/__main__.py", "byzflow.exe/__main__.py"
_reserved_streams: list[Any] = []
_exit_descriptors: list[int] = []  # the first one is the original standard output
_has_diverted = False


def json_option(help: str = "Print JSON.") -> Callable[[Command], Command]:
    """Add `--json` to a command. With it, only `print_result` reaches standard output."""

    def add_option(command: Command) -> Command:
        @wraps(command)
        def run_command(*args: Any, **options: Any) -> Any:
            if not options.get("as_json"):
                return command(*args, **options)
            with reserve_stdout():
                return command(*args, **options)

        return click.option("--json", "as_json", is_flag=True, help=help)(run_command)

    return add_option


@contextmanager
def reserve_stdout() -> Iterator[None]:
    """Send all output but that of `print_result` to standard error."""
    with ExitStack() as stack:
        stream = get_stdout()
        if not _reserved_streams and _has_descriptors():
            stream = stack.enter_context(_move_descriptor())
        _reserved_streams.append(stream)
        stack.callback(_reserved_streams.pop)
        stack.enter_context(redirect_stdout(sys.stderr))
        yield


def get_stdout() -> Any:
    """Return the stream for a command's result."""
    return _reserved_streams[-1] if _reserved_streams else sys.stdout


def print_result(result: str | bytes, nl: bool = True) -> None:
    click.echo(result, _reserved_streams[-1] if _reserved_streams else None, nl=nl)


def divert_exit_output() -> None:
    """Keep exit handlers, and the buffers of C libraries, from appending to the data that the command has printed."""
    if _has_diverted:
        atexit.register(_switch_stdout, STDERR_FD)  # the last handler runs first


def keep_script_output() -> None:
    """Let the exit handlers that a script has registered before it calls `main` write to standard output."""
    program = Path(getattr(sys.modules["__main__"], "__file__", None) or "")
    if not any(map(program.match, COMMAND_FILES)):
        atexit.register(_restore_stdout)


def _restore_stdout() -> None:
    if _exit_descriptors:
        _switch_stdout(_exit_descriptors[0])


def _switch_stdout(descriptor: int) -> None:
    with suppress(AttributeError, OSError, ValueError):  # the stream may be closed or None
        sys.stdout.flush()
    _exit_descriptors.append(os.dup(STDOUT_FD))
    os.dup2(descriptor, STDOUT_FD)


def _has_descriptors() -> bool:
    with suppress(AttributeError, OSError, ValueError):  # a stream may be closed or replaced
        return sys.stdout.fileno() == STDOUT_FD and sys.stderr.fileno() == STDERR_FD
    return False


@contextmanager
def _move_descriptor() -> Iterator[CleanStream]:
    """Yield a new stream to standard output. Log handlers, C libraries and child processes ignore `sys.stdout`."""
    global _has_diverted
    _has_diverted = True
    old = sys.stdout
    old.flush()
    with open(os.dup(STDOUT_FD), "w", encoding=old.encoding, errors=old.errors) as new:
        os.dup2(STDERR_FD, STDOUT_FD)
        try:
            yield CleanStream(new)
        finally:
            with suppress(OSError):
                old.flush()
            os.dup2(new.fileno(), STDOUT_FD)


def print_note(*lines: str) -> None:
    for text in lines:
        click.echo(f"byzflow: {text}", err=True)


def print_data(text: str) -> None:
    """Print CSV or JSON. A file gets each cell as it is; a pipe may end in a terminal, so it gets controls escaped."""
    is_file = False
    with suppress(OSError):  # a stream without a descriptor
        is_file = stat.S_ISREG(os.fstat(get_stdout().fileno()).st_mode)
    stream = CleanStream(get_stdout()).unfiltered
    click.echo(text if is_file else escape_controls(text), stream, nl=False, color=True)  # else click drops colours
