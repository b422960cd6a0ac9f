"""The unpickler that finds the classes of earlier releases, and converts their states."""

import pickle
from typing import IO, Any, ClassVar

from byzflow.common.attributes import get_attributes
from byzflow.upgrade.states import converted_ids, import_tables, is_own_module, list_converters, restore_state


class Unpickler(pickle._Unpickler):
    """A `pickle.Unpickler` for the pickles of all releases."""

    # Only the unpickler that is written in Python lets a subclass set states.
    stack: list[Any]
    dispatch: ClassVar[dict[int, Any]] = dict(pickle._Unpickler.dispatch)

    def find_class(self, module: str, name: str) -> Any:
        if not is_own_module(module):
            return super().find_class(module, name)
        tables = import_tables(module)
        if path := tables.CLASSES.get(f"{module}.{name}"):
            module, _, name = path.rpartition(".")
            return super().find_class(module, name)
        try:
            return super().find_class(module, name)
        except ImportError, AttributeError:
            if module not in tables.MODULES:
                raise
        return super().find_class(tables.MODULES[module], name)

    def _build(self) -> None:
        instance = self.stack[-2]
        cls = type(instance)
        if not list_converters(cls):
            _build_plainly(self)
            return
        if not hasattr(cls, "__setstate__"):
            restore_state(instance, self.stack.pop())
            return
        converted: set[int] = set()
        token = converted_ids.set(converted)
        try:
            _build_plainly(self)
        finally:
            converted_ids.reset(token)
        if id(instance) not in converted:
            _restore_again(instance)

    dispatch[pickle.BUILD[0]] = _build


_build_plainly: Any = pickle._Unpickler.dispatch[pickle.BUILD[0]]


def _restore_again(instance: object) -> None:
    """Convert an object whose `__setstate__`, in a user's subclass, has not called that of its base."""
    state = get_attributes(instance)
    vars(instance).clear()
    for base in type(instance).__mro__:
        if is_own_module(base.__module__) and "__setstate__" in vars(base):
            vars(base)["__setstate__"](instance, state)
            return
    restore_state(instance, state)


def load(file: IO[bytes], **options: Any) -> Any:
    """Return the object of a pickle that any release of byzflow has written. Pickle it again to upgrade the file.

    It takes the arguments of `pickle.load`, and like that runs code from the file, so load only files that you trust.
    For a file of `torch.save`, call `torch.load(path, pickle_module=byzflow.upgrade, weights_only=False)`.

    >>> import io
    >>> import pickle
    >>> import byzflow
    >>> file = io.BytesIO(pickle.dumps(byzflow.parse("median")))
    >>> byzflow.upgrade.load(file).name
    'median'
    """
    return Unpickler(file, **options).load()
