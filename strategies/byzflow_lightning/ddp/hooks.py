"""Methods of a user's object, wrapped while a Trainer runs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import update_wrapper
from typing import Any

Method = Callable[..., Any]


class Hook:
    """Replacement for a method that calls `wrapper(method, *args)`. Copies of the owner have the plain method."""

    def __init__(self, owner: Any, name: str, wrapper: Method | None = None, instance_method: Any = None) -> None:
        """`instance_method` is the method that the owner had as an attribute, if it was not that of its class."""
        update_wrapper(self, instance_method or getattr(type(owner), name), updated=())
        self.owner, self.name, self.wrapper, self.instance_method = owner, name, wrapper, instance_method

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        original = self.instance_method
        if original is None:
            method = getattr(type(self.owner), self.name)
            original = do_nothing if method is None else method.__get__(self.owner)
        return original(*args, **kwargs) if self.wrapper is None else self.wrapper(original, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return Hook, (self.owner, self.name, None, self.instance_method)


def wrap_method(owner: Any, name: str, wrapper: Method) -> None:
    """Let a method of an object call `wrapper(method, *args)`, instead of an earlier wrapper."""
    current = vars(owner).get(name)
    vars(owner)[name] = Hook(owner, name, wrapper, current.instance_method if isinstance(current, Hook) else current)


def unwrap_methods(owner: Any) -> None:
    for name, hook in list(vars(owner).items()):
        if isinstance(hook, Hook):
            del vars(owner)[name]
            if hook.instance_method is not None:
                vars(owner)[name] = hook.instance_method


@contextmanager
def replace_method(owner: Any, name: str, replacement: Method) -> Iterator[None]:
    previous = vars(owner).get(name)
    vars(owner)[name] = replacement
    try:
        yield
    finally:
        del vars(owner)[name]
        if previous is not None:
            vars(owner)[name] = previous


def do_nothing(*_: Any, **__: Any) -> None:
    """Replace a method that is switched off, such as a hook that a class has set to None."""
