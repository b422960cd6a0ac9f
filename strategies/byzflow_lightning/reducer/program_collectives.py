"""Notice of the collective operations that a user's program starts, as opposed to those of byzflow."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any, cast

from byzflow.common.torch_internals import call_before_functional_collectives, disable_compiler

METHOD_PREFIXES = ("all", "barrier", "broadcast", "gather", "recv", "reduce", "scatter", "send")
FUNCTIONAL_PREFIXES = (*METHOD_PREFIXES, "batch_p2p", "irecv", "isend")
_listeners: list[Callable[[], None] | None] = [None]  # the last one counts; a GPU's backward pass has its own thread
_failed_exchanges = 0
_kernels: list[Any] = []  # at most one library: torch allows one kernel for each operator


@contextmanager
def listen_to_collectives(listener: Callable[[], None] | None) -> Iterator[None]:
    """Call a function before each collective operation of the program within the block."""
    _listeners.append(listener)
    try:
        yield
    finally:
        _listeners.pop()


def note_collective() -> None:
    if (listener := _listeners[-1]) is not None:
        listener()


def count_failed_exchanges() -> int:
    """Return how often an error has left an exchange. Then nobody knows which messages the other ranks expect."""
    return _failed_exchanges


def _run_exchange(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    global _failed_exchanges
    try:
        return function(*args, **kwargs)
    except Exception:
        _failed_exchanges += 1  # no mark on the error: DDP may raise another one in its place
        raise


def hide_collectives[Function: Callable[..., Any]](function: Function) -> Function:
    """Mark a function whose collective operations every rank reaches, also after a failed step."""

    @wraps(function)
    def run_hidden(*args: Any, **kwargs: Any) -> Any:
        if _listeners[-1] is None:
            return _run_exchange(function, *args, **kwargs)
        with listen_to_collectives(None):
            return _run_exchange(function, *args, **kwargs)

    return cast(Function, run_hidden)


def wrap_group_methods(group_class: type, stack: ExitStack) -> None:
    """Let a class of process groups and the functional collectives call the listener, until the stack closes."""
    for name, method in list(vars(group_class).items()):
        if name.removeprefix("_").startswith(METHOD_PREFIXES):
            stack.callback(setattr, group_class, name, method)
            setattr(group_class, name, _wrap_group_method(getattr(group_class, name)))
    if not _kernels:
        _kernels.append(call_before_functional_collectives(FUNCTIONAL_PREFIXES, note_collective))
    stack.callback(_kernels.clear)


def _wrap_group_method(method: Callable[..., Any]) -> Any:
    def note_and_run(*args: Any, **kwargs: Any) -> Any:
        note_collective()
        return _run_exchange(method, *args, **kwargs)

    return disable_compiler(note_and_run)
