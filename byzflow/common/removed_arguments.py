"""The error for an argument that no longer exists, with the step that Python's own TypeError would lack."""

from collections.abc import Callable
from functools import wraps
from typing import Any, cast

from byzflow.errors import ArgumentError


def refuse_argument[Constructor: Callable[..., None]](name: str, remedy: str) -> Callable[[Constructor], Constructor]:
    """Return a decorator that lets a constructor raise ArgumentError for this keyword."""

    def decorate(init: Constructor) -> Constructor:
        @wraps(init)
        def check_and_init(instance: object, *args: Any, **options: Any) -> None:
            if name in options:
                raise ArgumentError(f"{type(instance).__name__} has no argument {name}: {remedy}")
            init(instance, *args, **options)

        return cast(Constructor, check_and_init)

    return decorate
