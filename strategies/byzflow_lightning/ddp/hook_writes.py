"""Contains the writes of hooks that run a second time, as when they swap in averaged weights or save predictions."""

from __future__ import annotations

import os
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any, NoReturn
from weakref import WeakKeyDictionary, WeakSet

import numpy as np
import torch

from byzflow.common import torch_internals
from byzflow_lightning.reducer.buffers.buffer_copies import is_dense

FILE_EVENTS = frozenset({"os.remove", "os.rename", "shutil.rmtree"})  # of Python's audit hooks, beside "open"
_REFUSES_FILES = ContextVar("byzflow_refuses_files", default=False)
_read_schema = cache(torch_internals.read_operator_schema)


class HookWrites(torch_internals.DispatchMode):  # type: ignore[no-untyped-call]
    """Copies an existing tensor before the first write into it. A write into a file or one of the arrays raises."""

    def __init__(self, arrays: Sequence[np.ndarray]) -> None:
        super().__init__()
        self._arrays = arrays
        self._new_storages: WeakSet[Any] = WeakSet()
        self._old_values: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()  # by storage

    @contextmanager
    def watch_hook(self) -> Iterator[None]:
        _listen_to_files()
        with ExitStack() as stack:
            stack.callback(_REFUSES_FILES.reset, _REFUSES_FILES.set(True))
            stack.callback(setattr, torch, "save", torch.save)
            torch.save = _refuse_file  # it opens its file in C++
            stack.enter_context(warnings.catch_warnings(action="ignore"))
            for array in self._arrays:
                stack.callback(array.setflags, write=True)
                array.setflags(write=False)
            stack.enter_context(torch_internals.skip_compiled_code())
            stack.enter_context(self)
            yield

    def undo(self) -> None:
        for storage, values in list(self._old_values.items()):
            if storage.nbytes() == values.nbytes():
                storage.copy_(values)

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        _, names, written_names = _read_schema(operator)
        arguments = dict(zip(names, args, strict=False)) | kwargs
        for storage in _iter_storages([arguments.get(name) for name in written_names]):
            if storage not in self._new_storages and storage not in self._old_values:
                self._old_values[storage] = storage.clone()
        result = operator(*args, **kwargs)
        is_constructor = operator is torch.ops.aten.lift_fresh.default  # `torch.tensor` passes its result through it
        inputs = set() if is_constructor else set(_iter_storages(list(arguments.values())))
        self._new_storages.update(set(_iter_storages(result)) - inputs)
        return result


def _iter_storages(value: Any) -> Iterator[Any]:
    if isinstance(value, list | tuple):
        for item in value:
            yield from _iter_storages(item)
    elif is_dense(value):
        yield value.untyped_storage()


def _refuse_file(*_: Any, **__: Any) -> NoReturn:
    raise PermissionError("a repeated hook changes no file")  # an import then goes on without its cache


@cache
def _listen_to_files() -> None:
    sys.addaudithook(_check_event)


def _check_event(event: str, arguments: tuple[Any, ...]) -> None:
    is_change = arguments[2] & (os.O_WRONLY | os.O_RDWR) if event == "open" else event in FILE_EVENTS
    if is_change and _REFUSES_FILES.get():
        _refuse_file()
