"""Loaders that have loaded a state. They differ in when they apply it, and in how often."""

from collections.abc import Iterable
from copy import deepcopy
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from byzflow_lightning.ddp.loading.loaders import find_length
from byzflow_lightning.reducer.samplers import identify_class, iterates_as


def is_stateful(value: Any) -> bool:
    return hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict")


def is_stream(loader: Any) -> bool:
    """Return whether reading a loader may consume its source."""
    return find_length(loader) is None or isinstance(getattr(loader, "dataset", loader), IterableDataset)


def use_up_state(loader: Any, state: Any) -> None:
    """Load a state from an epoch's end, so that the loader's next iterator yields the next epoch.

    Most loaders apply a state to one iterator, and torchdata's sampler only when that iterator is first read.
    """
    loader.load_state_dict(deepcopy(state))
    has_read_batch = next(iter(loader), None) is not None  # as after `limit_train_batches`
    begins_anew = iterates_as(loader, DataLoader) and not is_stream(loader)
    if has_read_batch and not begins_anew:  # the next epoch may need that batch
        loader.load_state_dict(state)
        iter(loader)


def forget_stream_states(loaders: Iterable[Any]) -> None:
    """Let Hugging Face's streams begin at their start again. They would apply a loaded state in every epoch."""
    for loader in filter(is_stateful, loaders):
        dataset = getattr(loader, "dataset", loader)
        if ("datasets", "IterableDataset") in map(identify_class, type(dataset).__mro__):
            try:
                dataset.load_state_dict({})
            except KeyError:  # from datasets 5.3 on, which applies a state only once
                continue
            if getattr(loader, "persistent_workers", False):  # they have copies of the stream, and this ends them
                loader.load_state_dict({})
