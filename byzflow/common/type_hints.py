"""The type hints of a user's code. A name in them may exist only for a type checker, under `TYPE_CHECKING`."""

import inspect
import sys
from annotationlib import Format, get_annotations
from collections.abc import Callable
from functools import partial
from types import FunctionType
from typing import Any, ForwardRef, ParamSpec, TypeAliasType, TypeVar, TypeVarTuple, get_type_hints


def read_signature(function: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature as `inspect.signature` does, but with a `ForwardRef` for each undefined name."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def read_type_hints(cls: type) -> dict[str, Any]:
    """Return the types of a class's attributes, with a `ForwardRef` for each undefined name."""
    return get_type_hints(cls, format=Format.FORWARDREF)


def read_alias(alias: TypeAliasType) -> Any:
    """Return the value of a `type` statement, or a `ForwardRef` of the alias if it has an undefined name."""
    try:
        return alias.__value__
    except NameError, AttributeError, ImportError:
        return ForwardRef(alias.__name__)


def copy_with_quoted_hints(function: FunctionType) -> FunctionType:
    """Return a copy of a function, whose hints are strings."""
    copy = FunctionType(function.__code__, function.__globals__, closure=function.__closure__)
    for name in ("__name__", "__qualname__", "__module__", "__doc__", "__defaults__", "__kwdefaults__", "__dict__"):
        setattr(copy, name, getattr(function, name))
    copy.__annotations__ = get_annotations(function, format=Format.STRING)
    return copy


def reduce_hint(value: Any, seen_aliases: set[TypeAliasType]) -> tuple[Any, ...] | None:
    """Return how to pickle a hint that only a script or a notebook knows; None for any other value."""
    if type(value) is ForwardRef:  # it holds all globals of its module
        return ForwardRef, (value.__forward_arg__,)
    if type(value) in (TypeVar, ParamSpec, TypeVarTuple) and value.__module__ == "typing":  # as in `def step[T]`
        return type(value), (value.__name__,)
    if type(value) is not TypeAliasType:
        return None
    module = str(value.__module__)
    if module != "__main__" and getattr(sys.modules.get(module), value.__name__, None) is value:
        return None
    if value in seen_aliases:  # its value contains it
        return ForwardRef, (value.__name__,)
    seen_aliases.add(value)
    return partial(TypeAliasType, type_params=value.__type_params__), (value.__name__, read_alias(value))
