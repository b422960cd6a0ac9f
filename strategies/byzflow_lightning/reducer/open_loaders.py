"""The DataLoaders from which a loop of the user's own trains. Those of Fabric and Accelerate start one within them."""

from collections.abc import Callable, Sequence
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

from byzflow_lightning.reducer.agreement import Numbers
from byzflow_lightning.reducer.messages import exchange_messages
from byzflow_lightning.reducer.samplers import (
    KNOWN_CLASSES,
    are_exchangeable,
    describe_training_loaders,
    identify_class,
)

_watches: WeakSet[OpenLoaders] = WeakSet()


class OpenLoaders:
    """Notes each DataLoader that starts from now on, for as long as its iterator lives."""

    def __init__(self) -> None:
        self.by_iterator: WeakKeyDictionary[Any, ref[Any]] = WeakKeyDictionary()
        _watches.add(self)
        classes: list[type] = [DataLoader, *DataLoader.__subclasses__()]
        for cls in classes:
            if cls is DataLoader or identify_class(cls) in KNOWN_CLASSES:
                _report_iterators(cls)

    def list_loaders(self) -> list[Any]:
        loaders = (reference() for reference in list(self.by_iterator.values()))
        return [loader for loader in loaders if loader is not None]


def compare_loaders(loaders: Sequence[Any], f: int, group: dist.ProcessGroup, device: torch.device) -> bool:
    """Return whether these training loaders make the ranks exchangeable. Every rank must call this."""
    descriptions = exchange_messages(describe_training_loaders(loaders), Numbers, f, group, device)
    return are_exchangeable([description or {} for description in descriptions], f)


@cache
def _report_iterators(loader_class: Any) -> None:
    start: Callable[[Any], Any] = loader_class.__iter__

    @wraps(start)
    def start_and_report(loader: Any) -> Any:
        iterator = start(loader)
        if torch.is_grad_enabled():  # else it evaluates, and persistent workers would keep its iterator alive
            for watch in _watches:
                watch.by_iterator[iterator] = ref(loader)
        return iterator

    loader_class.__iter__ = start_and_report
