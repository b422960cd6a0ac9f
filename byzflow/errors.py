"""All errors that byzflow raises on purpose.

    ByzflowError
    ├── SpecError(ValueError)            a setting or a spec that is wrong: syntax, parameter, range
    │   └── UnknownOperator              no plugin registered that name
    ├── ArgumentError(TypeError)         an argument of the wrong type, or one that is given twice
    ├── RowsError(ValueError)            rows that cannot be aggregated: kind, shape, dtype, device, empty
    │   └── NonFiniteRows                NaN or Inf where the policy is "raise", or in every row
    ├── NotEnoughSenders(ValueError)     n is below the operator's bound for its f
    ├── ExtraError(TypeError)            an extra argument that is missing, unknown or of the wrong size
    ├── DataError(ValueError)            data that is missing, unreadable, or impossible to divide
    ├── ModelError(ValueError)           a model, or a vector or state for it, that does not fit
    ├── LimitExceeded(RuntimeError)      an exact search larger than its limit
    ├── PluginError(RuntimeError)        a schema without a function, or with a name that is taken
    │   └── ContractError(TypeError)     an operator whose class or result breaks the contract for plugins
    ├── GraphError(ValueError)           a graph that cannot run: names, inputs, outputs
    ├── ActorError(RuntimeError)         a worker, an object, a channel, keys or certificates that cannot be used
    │   ├── WorkerDied                   a worker ended before it answered
    │   │   └── WorkerGone               the worker had ended before the call, so the call did not run
    │   ├── WireError                    bytes, or a value, that may not cross to another machine
    │   ├── LinkClosed                   a connection ended
    │   └── RemoteError                  an error on another machine whose type is unknown here
    ├── MessageTimeout(TimeoutError)     a message did not come in time
    ├── MailboxFull(RuntimeError)        more messages than a mailbox may keep
    └── FederationError(RuntimeError)    a federation that cannot run, or cannot go on
        ├── TooFewClients                too few clients for an aggregator; a NotEnoughSenders, too
        ├── NotANeighbour(ValueError)    a message to a node that is no neighbour in the graph
        ├── CutShort                     a run that ended early, and goes on when it is started again
        │   └── QuorumLost               too few nodes answered in time
        ├── CheckpointError              a checkpoint that cannot be written, or is missing or damaged
        │   ├── NewerFormat              a file of any kind in a format that only later versions of byzflow read
        │   └── NotWritten               a checkpoint that the disk does not take; the training can go on
        ├── InvalidRun                   an attack or a node failed, or a round took no step
        └── Stopped                      the run was stopped while a node waited

    WeakAttack(UserWarning)              a warning: the attack has no effect with these n and f
    LoweredF(UserWarning)                a warning: so many rows hold NaN or Inf that a plain call lowered f
    NoPrivacy(UserWarning)               a warning: noise that looks like differential privacy, and is none
    BrokenPlugin(UserWarning)            a warning: a plugin, or a part of it, cannot be used

Each message is one line: the fault, the bound, the value, and the next step.
"""

from __future__ import annotations

import builtins
import copy
import sys
import warnings
from collections.abc import Iterable
from difflib import get_close_matches
from typing import Any

MESSAGE = 4000  # characters of an error's message that are sent to another machine


class ByzflowError(Exception):
    """Base of every error that byzflow raises on purpose."""


class SpecError(ByzflowError, ValueError):
    """Raised for a setting, or a spec such as "nnm | median", that cannot be read or does not fit."""


class UnknownOperator(SpecError):
    """Raised for an operator's name that no plugin registered."""

    def __init__(
        self, name: str, known: Iterable[str], what: str = "operator", otherwise: str = "", missing: str = ""
    ) -> None:
        self.name, self.missing = name, missing
        super().__init__(f"unknown {what} {name!r}; {did_you_mean(name, known, otherwise)}{missing}")


class ArgumentError(ByzflowError, TypeError):
    """Raised for an argument of the wrong type, or one that is given twice."""


class RowsError(ByzflowError, ValueError):
    """Raised for rows that cannot be aggregated together."""


class NonFiniteRows(RowsError):
    """Raised for NaN or Inf in rows that must be finite. `rows` are the indices of these rows."""

    def __init__(self, message: str, rows: tuple[int, ...] = ()) -> None:
        super().__init__(message)
        self.rows = rows


class NotEnoughSenders(ByzflowError, ValueError):
    """Raised for fewer rows than the operator needs for its f."""

    def __init__(self, operator: str, needed: int, given: int, why: str = "") -> None:
        self.operator, self.needed, self.given, self.why = operator, needed, given, why
        super().__init__(f"{operator} needs at least {needed} senders, got {given}{why}")

    def __reduce__(self) -> tuple[type[NotEnoughSenders], tuple[str, int, int, str]]:
        return type(self), (self.operator, self.needed, self.given, self.why)


class ExtraError(ByzflowError, TypeError):
    """Raised for an extra argument that is missing, unknown, or of the wrong size."""


class DataError(ByzflowError, ValueError):
    """Raised for data that is missing, cannot be read, or cannot be divided among the nodes."""


class ModelError(ByzflowError, ValueError):
    """Raised for a model that cannot be trained as one vector, and for a vector or state that does not fit it."""


class LimitExceeded(ByzflowError, RuntimeError):
    """Raised for an exact search that would be larger than its limit."""


class PluginError(ByzflowError, RuntimeError):
    """Raised for a schema that is no function, or uses a name that another one has."""


class ContractError(PluginError, TypeError):
    """Raised for an operator whose class or result breaks the contract for plugins."""


class GraphError(ByzflowError, ValueError):
    """Raised for a graph that cannot run, or not with these inputs."""


class ActorError(ByzflowError, RuntimeError):
    """Raised for a worker, an object on a worker, a channel, keys or certificates that cannot be used."""


class WorkerDied(ActorError):
    """Raised when a worker ends before it answers."""


class WorkerGone(WorkerDied):
    """Raised when a worker had ended before the call. The call did not run, so it can be repeated safely."""


class LinkClosed(ActorError):
    """Raised when a connection has ended."""


class WireError(ActorError):
    """Raised for bytes, or a value, that must not cross to another machine."""


class RemoteError(ActorError):
    """Raised for an error on another machine whose type is unknown here."""


class MessageTimeout(ByzflowError, TimeoutError):
    """Raised when a message did not come in time."""


class MailboxFull(ByzflowError, RuntimeError):
    """Raised when more messages wait than a mailbox may keep."""


class FederationError(ByzflowError, RuntimeError):
    """Raised for a federation that cannot run, or cannot go on."""


class TooFewClients(FederationError, NotEnoughSenders):
    """Raised before a round of Flower with fewer clients than the aggregator needs for its f."""

    def __init__(self, operator: str, needed: int, given: int, why: str) -> None:
        super().__init__(operator, needed, given, why)
        self.args = (why,)  # the whole message, with the next step

    def __str__(self) -> str:
        return self.why


class NotANeighbour(FederationError, ValueError):
    """Raised for a message to a node that is no neighbour in the graph."""


class CutShort(FederationError):
    """Raised when a run ends early, and goes on when its process is started again."""


class QuorumLost(CutShort):
    """Raised when too few nodes answered in time."""


class InvalidRun(FederationError):
    """Raised after a round in which an attack or an honest node failed, or no step was taken: it proves nothing."""


class CheckpointError(FederationError):
    """Raised for a checkpoint that cannot be written, or is missing, damaged or of another run."""


class NewerFormat(CheckpointError):
    """Raised for a file of any kind in a format that only later versions of byzflow read."""


class NotWritten(CheckpointError):
    """Raised for a checkpoint that the disk does not take, for example because it is full. The training can go on."""


class Stopped(FederationError):
    """Raised in a waiting node when the run is stopped."""


class WeakAttack(UserWarning):
    """A warning about an attack that, with these n and f, moves no aggregator away from the honest mean."""


class LoweredF(UserWarning):
    """A warning that a plain call withstands fewer malicious rows than asked, because rows held NaN or Inf."""


class NoPrivacy(UserWarning):
    """A warning about noise that is set by `epsilon` and `delta`, and gives no differential privacy."""


class BrokenPlugin(UserWarning):
    """A warning about an installed plugin that cannot be used, in whole or in part. Everything else works."""


def warn_caller(warning: Warning) -> None:
    """Issue a warning at the line that called byzflow, however deep in byzflow it arose."""
    frame, level = sys._getframe(), 1
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith(("byzflow.", "byzflow_")):
        frame, level = frame.f_back, level + 1
    warnings.warn(warning, stacklevel=level)


def did_you_mean(name: str, known: Iterable[str], otherwise: str = "") -> str:
    """Return 'did you mean ...?' with the nearest known names, or else `otherwise` or the whole list."""
    names = sorted(known)
    near = get_close_matches(name, names, n=3, cutoff=0.6)
    if near:
        return f"did you mean {' or '.join(near)}?"
    return otherwise or f"known: {', '.join(names) or 'none'}"


def told(error: BaseException) -> list[str]:
    """Return the type and the shortened message of an error, as plain data for another machine."""
    try:
        message = str(error)
    except Exception as fault:  # __str__ of another library's error may fail
        message = f"an error whose message cannot be had ({type(fault).__name__})"
    return [type(error).__name__, message[:MESSAGE]]


def portable(error: Exception) -> Exception | list[str]:
    """Return the error itself if it can be copied by its arguments, else its type and message as plain data.

    In a group, each error that cannot be copied becomes a RemoteError.
    """
    if isinstance(error, ExceptionGroup):
        parts = [portable(each) for each in error.exceptions]
        return error.derive([restored(each) if isinstance(each, list) else each for each in parts])
    try:
        copy.copy(error)
    except Exception:
        return told(error)
    return error


def restored(data: Any) -> Exception:
    """Return the error that another machine reported. An unknown type becomes a RemoteError."""
    match data:
        case [str(name), str(message)]:
            name, message = legible(name, 100), legible(message, MESSAGE)
            known = globals().get(name) or getattr(builtins, name, None)
            wrong = (Warning, StopIteration)  # the second cannot be raised in a coroutine
            if isinstance(known, type) and issubclass(known, Exception) and not issubclass(known, wrong):
                try:
                    error = known(message)
                except TypeError:  # the type takes other arguments
                    return RemoteError(f"{name}: {message}")
                return error
            return RemoteError(f"{name}: {message}")
    return RemoteError("an error that cannot be read")


def legible(text: str, most: int) -> str:
    """Return a text from another machine for a terminal: shortened, and without control characters."""
    return "".join(c if c.isprintable() or c in "\n\t" else "?" for c in text[:most])


def plain_line(text: str, most: int = MESSAGE) -> str:
    """Return a text from another machine or an unknown file as one line for a terminal or a log."""
    return " ".join(legible(text, most).split())


def one_line(error: BaseException) -> str:
    """Return the type and message of an error on one line."""
    return " ".join(f"{type(error).__name__}: {error}".split())
