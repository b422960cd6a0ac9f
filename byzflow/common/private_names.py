"""The check that a library still has the private names that byzflow uses.

Each library has one file that uses such names and lists them: `byzflow.common.torch_internals`, and `internals` in the
packages for Lightning, Flower and Ray. A release of a library may drop a name without notice. Reading it would then
fail in the middle of a run, and writing or overriding it would do nothing.
"""

import inspect
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from operator import attrgetter
from types import CodeType, FunctionType
from typing import Any

from byzflow.errors import ByzflowError


@dataclass(frozen=True)
class PrivateNames:
    """Names that a module or class of a library has. Those that the methods of a class use count too.

    Parameters
    ----------
    owner : "module" or "module:Class".
    names : the names, separated by spaces.
    since : the first version of the library in which they are checked.
    is_optional : whether they matter only to a program that has imported the module.
    in_functions : for a module, whether they are attributes of other objects, which its functions use.
    """

    owner: str
    names: str
    since: tuple[int, ...] = ()
    is_optional: bool = False
    in_functions: bool = False


def check_private_names(table: Iterable[PrivateNames], *, imports_optional: bool = False) -> None:
    """Raise ByzflowError for the first name that the installed library lacks."""
    for entry in table:
        if imports_optional or not entry.is_optional or entry.owner.partition(":")[0] in sys.modules:
            _check_entry(entry)


def list_used_names(owner: Any) -> set[str]:
    """Return the attributes of an object, and the names that its functions use, such as attributes of instances."""
    names = set(dir(owner))
    namespaces = owner.__mro__ if inspect.isclass(owner) else [owner] if inspect.ismodule(owner) else []
    for member in [member for namespace in namespaces for member in vars(namespace).values()]:
        function: Any = member.fget if type(member) is property else member
        if type(function) in (FunctionType, staticmethod, classmethod):  # `isinstance` makes deprecated objects warn
            names.update(_iter_names(getattr(inspect.unwrap(function), "__code__", None)))
    return names


@cache
def _check_entry(entry: PrivateNames) -> None:
    path, _, attribute = entry.owner.partition(":")
    library = path.partition(".")[0]
    version = str(import_module(library).__version__)
    if tuple(map(int, re.findall(r"\d+", version))) < entry.since:
        return
    place = entry.owner.replace(":", ".")
    try:
        module = import_module(path)
        owner = attrgetter(attribute)(module) if attribute else module
        present = list_used_names(owner) if attribute or entry.in_functions else set(dir(owner))
    except ImportError, AttributeError:
        missing = [place]
    else:
        missing = [f"{place}.{name}" for name in entry.names.split() if name not in present]
    if missing:
        raise ByzflowError(
            f"{library} {version} has no {missing[0]}, which byzflow needs: upgrade byzflow, or install the version "
            f"of {library} that byzflow's constraints.txt names"
        )


def _iter_names(value: Any) -> Iterator[str]:
    """Yield the names and strings of compiled code, and of the functions within it."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, CodeType):
        yield from value.co_names
        for constant in value.co_consts:
            yield from _iter_names(constant)
