"""ByzPy's names of arguments and types of errors, where byzflow has others."""

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any, cast

from byzflow.common.type_hints import read_signature
from byzflow.errors import FederationError, GraphError


class InvalidId(FederationError, ValueError):
    """Raised for a name of a node or task that is empty or taken. ByzPy's programs catch ValueError."""


class UnknownPipeline(GraphError, KeyError):
    """Raised for a pipeline that was not registered. ByzPy's programs catch KeyError."""

    __str__ = BaseException.__str__  # KeyError puts its message in quotes


class WrongCaller(GraphError, RuntimeError):
    """Raised for a call that cannot work from where it is made. ByzPy's programs catch RuntimeError."""


def accept_alias[AsyncFunction: Callable[..., Coroutine[Any, Any, Any]]](
    alias: str, name: str
) -> Callable[[AsyncFunction], AsyncFunction]:
    """Return a decorator that lets a coroutine function take its argument `name` as `alias`, too."""

    def decorate(function: AsyncFunction) -> AsyncFunction:
        position = list(read_signature(function).parameters).index(name)

        @wraps(function)
        async def call(*args: Any, **kwargs: Any) -> Any:
            is_given = len(args) > position or name in kwargs
            if alias in kwargs and not is_given:
                kwargs[name] = kwargs.pop(alias)
            return await function(*args, **kwargs)

        return cast(AsyncFunction, call)

    return decorate


def can_call(function: Callable[..., Any], *args: Any, **kwargs: Any) -> bool:
    """Return whether the arguments fit a function's signature. All fit a function whose signature is unknown."""
    try:
        signature = read_signature(function)
    except TypeError, ValueError:
        return True
    try:
        signature.bind(*args, **kwargs)
    except TypeError:
        return False
    return True
