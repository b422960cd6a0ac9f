"""Methods of a user's object, wrapped while a Trainer runs. Its pickles and copies hold nothing of that."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial, update_wrapper
from operator import getitem
from typing import Any

Method = Callable[..., Any]


class Hook:
    """Replacement for a method that calls `wrapper(method, *args)`."""

    def __init__(self, owner: Any, name: str, wrapper: Method, *, instance_method: Any) -> None:
        """`instance_method` is the method that the owner had as an attribute, if it was not that of its class."""
        update_wrapper(self, instance_method or getattr(type(owner), name), updated=())
        self.owner, self.name, self.wrapper, self.instance_method = owner, name, wrapper, instance_method

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        original = self.instance_method
        if original is None:
            method = getattr(type(self.owner), self.name)
            original = do_nothing if method is None else method.__get__(self.owner)
        return self.wrapper(original, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        """Become the plain method, for an owner that copies its attributes without `__getstate__`."""
        if self.instance_method is not None:
            return getitem, ([self.instance_method], 0)
        return getattr, (self.owner, self.name)


class _OriginalState:
    """The `__getstate__` of one object. It returns the state without the attributes that `set_attribute` has set."""

    def __init__(self, owner: Any) -> None:
        self.owner = owner
        self.changes: list[tuple[str, Any, Any]] = []  # name, value, and the earlier value or None

    def __call__(self) -> Any:
        state = getattr(type(self.owner), "__getstate__", vars)(self.owner)
        if not isinstance(state, dict):
            return state
        state = {name: value for name, value in state.items() if value is not self}
        for change in reversed(self.changes):
            _undo_change(state, *change)
        return state

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (self.owner, "__getstate__")


def _undo_change(attributes: dict[str, Any], name: str, value: Any, previous: Any) -> None:
    if attributes.get(name) is value:
        if previous is None:
            del attributes[name]
        else:
            attributes[name] = previous


def set_attribute(owner: Any, name: str, value: Any) -> None:
    """Set an attribute that pickles and copies of the owner do not get."""
    attributes = vars(owner)
    if not isinstance(attributes.get("__getstate__"), _OriginalState):
        attributes["__getstate__"] = _OriginalState(owner)
    attributes["__getstate__"].changes.append((name, value, attributes.get(name)))
    attributes[name] = value


def restore_attribute(owner: Any, name: str) -> None:
    """Undo the last `set_attribute` of this name, unless the program has set the attribute since."""
    attributes = vars(owner)
    state = attributes.get("__getstate__")
    if not isinstance(state, _OriginalState):
        return
    if indices := [index for index, change in enumerate(state.changes) if change[0] == name]:
        _undo_change(attributes, *state.changes.pop(indices[-1]))
    if not state.changes:
        del attributes["__getstate__"]


def wrap_method(owner: Any, name: str, wrapper: Method) -> None:
    """Let a method of an object call `wrapper(method, *args)`, instead of an earlier wrapper."""
    unwrap_method(owner, name)
    set_attribute(owner, name, Hook(owner, name, wrapper, instance_method=vars(owner).get(name)))


class Patches(ExitStack):
    """Changes that `close` undoes, the last one first."""

    def wrap(self, owner: Any, name: str, wrapper: Method) -> None:
        wrap_method(owner, name, wrapper)
        self.callback(unwrap_method, owner, name)

    def wrap_around(self, owner: Any, name: str, wrapper: Method) -> None:
        """Do the same as `wrap`, but keep the present wrappers within the new one."""
        set_attribute(owner, name, partial(wrapper, getattr(owner, name)))
        self.callback(restore_attribute, owner, name)
        self.callback(unwrap_method, owner, name)  # a later wrapper, such as that of `AttackedDDP`, must go first


def unwrap_methods(owner: Any) -> None:
    for name in list(vars(owner)):
        unwrap_method(owner, name)


def unwrap_method(owner: Any, name: str) -> None:
    if isinstance(vars(owner).get(name), Hook):
        restore_attribute(owner, name)


@contextmanager
def replace_method(owner: Any, name: str, replacement: Method) -> Iterator[None]:
    set_attribute(owner, name, replacement)
    try:
        yield
    finally:
        restore_attribute(owner, name)


def do_nothing(*_: Any, **__: Any) -> None:
    """Replace a method that is switched off, such as a hook that a class has set to None."""
