"""Old import paths and argument names keep working, with a DeprecationWarning that names the successor."""

from __future__ import annotations

import dis
import sys
import warnings
from collections.abc import Callable, Mapping
from functools import wraps
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import FrameType, ModuleType
from typing import Any, TypeVar, cast

from byzflow.common.renamed import ADAPTERS, MODULES, MODULES_BY_VERSION, NAMES, NAMES_BY_VERSION, PICKLED_CLASSES
from byzflow.errors import ArgumentError

Function = TypeVar("Function", bound=Callable[..., Any])
FIRST_VERSION = "0.1.0"
_OLD_MODULES = {*MODULES, *(path.rpartition(".")[0] for path in PICKLED_CLASSES)}
_OLD_PACKAGES = {module.rpartition(".")[0] for module in _OLD_MODULES}


def warn_deprecated(old: str, new: str, since: str = FIRST_VERSION) -> None:
    """Warn that `old` has a successor, or no effect if `new` is empty. The user's line is three frames up."""
    advice = f"use {new}" if new else "it has no effect, so remove it"
    warnings.warn(f"{old} is deprecated since byzflow {since}: {advice}", DeprecationWarning, stacklevel=4)


def warn_of_attribute(owner: Any, old: str, new: str) -> Any:
    """Warn that an attribute is deprecated, and return its owner."""
    warn_deprecated(f"{type(owner).__name__}.{old}", new)
    return owner


def find_successor(module: str, name: str) -> Any:
    """Return the successor of an old name in a module. Raises AttributeError for an unknown name."""
    if f"{module}.{name}" in PICKLED_CLASSES:
        return _import_name(PICKLED_CLASSES[f"{module}.{name}"])
    if name == "__all__" and module in MODULES:  # for `from old import *`
        return [public for public in dir(import_module(MODULES[module])) if not public.startswith("_")]
    path = NAMES.get(f"{module}.{name}") or (f"{MODULES[module]}.{name}" if module in MODULES else "")
    if not path or (name.startswith("__") and name.endswith("__")):
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    successor = _import_name(path)
    versions = [version for version, names in NAMES_BY_VERSION.items() if f"{module}.{name}" in names]
    versions += [version for version, modules in MODULES_BY_VERSION.items() if module in modules]
    if (since := versions[0]) is not None and not _is_unpickling(sys._getframe(2)):
        warn_deprecated(f"{module}.{name}", path, since)
    return successor


def _is_unpickling(frame: FrameType) -> bool:
    """Return whether a frame seems to open a pickle. Its paths are no words of the user, so they need no warning."""
    code = frame.f_code
    is_in_call = "CALL" in dis.opname[code.co_code[frame.f_lasti]]  # the compiled unpickler has no frame of its own
    calls_unpickler = is_in_call and not {"load", "loads", "find_class"}.isdisjoint(code.co_names)
    return calls_unpickler or frame.f_globals.get("__name__") == "pickle"


def keep_old_names(module: str) -> None:
    """Let a module serve its old names from the table. Type checkers see only the new ones."""
    vars(sys.modules[module])["__getattr__"] = lambda name: find_successor(module, name)


def import_adapter(old: str) -> Any:
    """Return the code outside the core that serves an old attribute or command."""
    return _import_name(ADAPTERS[old])


def _import_name(path: str) -> Any:
    module, _, name = path.rpartition(".")
    return getattr(import_module(module), name)


class _OldModuleFinder(Loader):
    """Imports modules by their old paths, after all other finders have failed."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(name, self, is_package=name in _OLD_PACKAGES) if name in _OLD_MODULES else None

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        module.__doc__ = f"The old name of {MODULES[old]}." if old in MODULES else "Classes of old pickles."
        keep_old_names(old)


if not any(isinstance(finder, _OldModuleFinder) for finder in sys.meta_path):
    sys.meta_path.append(_OldModuleFinder())


def accept_old_arguments(**successors: str) -> Callable[[Function], Function]:
    """Let a function or a class take arguments by old names. An old name whose successor is "" has no effect."""

    def rename(name: str, kwargs: dict[str, Any]) -> dict[str, Any]:
        for old, new in successors.items():
            if old in kwargs:
                value = kwargs.pop(old)
                if new in kwargs:
                    raise ArgumentError(f"{name}() got {old} and {new}, which are the same: leave {old} out")
                warn_deprecated(f"{old}= of {name}", new and f"{new}=")
                if new:
                    kwargs[new] = value
        return kwargs

    return translate_arguments(successors, rename)


def translate_arguments(
    successors: Mapping[str, str], translate: Callable[[str, dict[str, Any]], dict[str, Any]]
) -> Callable[[Function], Function]:
    """Return a decorator that passes the keyword arguments through `translate`, if one of them has an old name."""
    old_names = frozenset(successors)

    def decorate(function: Function) -> Function:
        if isinstance(function, type):
            function.__init__ = decorate(function.__init__)  # type: ignore[misc]
            return cast(Function, function)
        name = function.__qualname__.removesuffix(".__init__")

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **(kwargs if old_names.isdisjoint(kwargs) else translate(name, kwargs)))

        vars(call)["successors"] = successors
        return cast(Function, call)

    return decorate
