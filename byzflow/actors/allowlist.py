"""The functions, classes and methods that peers may call on an actor server.

    class Stored:
        remote_methods = ("mean",)  # the only methods that peers may call

        def mean(self): ...

A peer names them as "module:name", or by their entry point. The rights always come from the named class, never from an
object. Otherwise a peer could use the methods of a returned array, some of which write files.
"""

import asyncio
import inspect
from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial, reduce
from importlib import import_module
from importlib.metadata import entry_points
from types import FunctionType
from typing import Any

from byzflow.errors import ActorError

ENTRY_POINT_GROUP = "byzflow.remote"
EXCLUSIVE = "exclusive "
"""The prefix of a function's name with which a call waits for all other such calls in the process."""
Methods = dict[str, Callable[..., Any]]


def get_import_name(value: Any) -> str:
    """Return "module:name" of a function or class. Raises ActorError for a lambda, or a function inside another one."""
    name = getattr(value, "__qualname__", "")
    if not name or "<" in name:
        raise ActorError(
            f"{value!r} has no name that another machine could import: put it into a module, and name it there by an "
            f"entry point of the group {ENTRY_POINT_GROUP}"
        )
    return f"{value.__module__}:{name}"


def import_by_name(name: str) -> Any:
    """Return the object named "module:name". Raises ActorError if it does not exist."""
    module, _, path = name.partition(":")
    try:
        return reduce(getattr, path.split("."), import_module(module))
    except (ImportError, AttributeError, ValueError) as error:
        raise ActorError(f"{name!r} cannot be imported: {error}") from None


class Allowlist:
    """The names that peers may use: the entry points of the group `byzflow.remote`, and `extra_names`."""

    def __init__(self, extra_names: Iterable[str] = ()) -> None:
        points = entry_points(group=ENTRY_POINT_GROUP)
        self._loaders: dict[str, Callable[[], Any]] = {point.value.replace(" ", ""): point.load for point in points}
        counts = Counter(point.name for point in points)  # if two packages use a name, neither gets it
        self._loaders |= {point.name: point.load for point in points if counts[point.name] == 1}
        self._loaders |= {name: partial(import_by_name, name) for name in extra_names}
        self.exclusive_lock = asyncio.Lock()

    def load_function(self, name: Any) -> Callable[..., Any]:
        """Return the function of this name. Raises ActorError if peers may not call it."""
        target = self._load_allowed(name)
        if isinstance(target, type) or not callable(target):
            raise ActorError(f"{name!r} is a class, not a function: create an object of it, and call that")
        return target  # type: ignore[no-any-return]

    def load_class(self, name: Any) -> tuple[type, Methods]:
        """Return the class of this name and the methods that it declares. Raises ActorError if peers may not use it."""
        target = self._load_allowed(name)
        if not isinstance(target, type):
            raise ActorError(f"{name!r} is a function, not a class: call it")
        return target, get_remote_methods(target)

    def _load_allowed(self, name: Any) -> Any:
        if not isinstance(name, str) or name not in self._loaders:
            label = name[:80] if isinstance(name, str) else type(name).__name__
            raise ActorError(f"{label!r} may not be run here: add an entry point of the group {ENTRY_POINT_GROUP}")
        return self._loaders[name]()


def get_remote_methods(cls: type) -> Methods:
    """Return the methods that a class lists in `remote_methods`. Raises ActorError if it lists none or wrong ones."""
    names = getattr(cls, "remote_methods", ())
    methods = {name: inspect.getattr_static(cls, name, None) for name in names}
    invalid = [name for name, method in methods.items() if name.startswith("_") or not isinstance(method, FunctionType)]
    if invalid or not methods or isinstance(names, str):
        problem = f"{invalid[0]!r} in remote_methods, which is not a public method" if invalid else "no remote_methods"
        raise ActorError(f'{get_import_name(cls)} has {problem}: write remote_methods = ("name", ...) into the class')
    return methods
