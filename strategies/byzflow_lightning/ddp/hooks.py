"""Methods of a user's object, wrapped while a Trainer runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import update_wrapper
from typing import Any


class Hook:
    """Replacement for a method that calls `around(method, *args)`. Copies of the owner have the plain method."""

    def __init__(self, owner: Any, name: str, around: Callable[..., Any] | None = None, own: Any = None) -> None:
        """`own` is the method that the owner had as an attribute, if it was not that of its class."""
        update_wrapper(self, own or getattr(type(owner), name), updated=())
        self.owner, self.name, self.around, self.own = owner, name, around, own

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        plain = self.own
        if plain is None:
            method = getattr(type(self.owner), self.name)
            plain = _do_nothing if method is None else method.__get__(self.owner)
        return plain(*args, **kwargs) if self.around is None else self.around(plain, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return Hook, (self.owner, self.name, None, self.own)


def wrap(owner: Any, name: str, around: Callable[..., Any]) -> None:
    """Let a method of an object call `around(method, *args)`, in the place of an earlier wrapper."""
    own = vars(owner).get(name)
    vars(owner)[name] = Hook(owner, name, around, own.own if isinstance(own, Hook) else own)


def unwrap(owner: Any) -> None:
    """Give an object its own methods back."""
    for name, hook in list(vars(owner).items()):
        if isinstance(hook, Hook):
            del vars(owner)[name]
            if hook.own is not None:
                vars(owner)[name] = hook.own


def _do_nothing(*_: Any) -> None:
    """Stand for a hook that a class has set to None."""
