"""A site's monitored "robust/NAME". It equals NAME, because no other peer contributes to a score of this site."""

from __future__ import annotations

from functools import partial
from typing import Any

from byzflow_lightning.ddp.hooks import Method
from byzflow_lightning.ddp.monitors import ROBUST, find_monitored_names, strip_step_or_epoch
from byzflow_lightning.internals import list_result_collections


def list_name_wrappers(trainer: Any) -> list[tuple[Any, str, Method]]:
    """Return the arguments of `wrap_method` that give a Trainer these names."""
    return [(results, "metrics", partial(_add_names, trainer)) for results in list_result_collections(trainer)]


def _add_names(trainer: Any, read_metrics: Method, *args: Any, **kwargs: Any) -> Any:
    metrics = read_metrics(*args, **kwargs)
    monitored = find_monitored_names(trainer)
    for values in metrics["callback"], metrics["log"]:
        for name, value in list(values.items()):
            if ROBUST + strip_step_or_epoch(name) in monitored:
                values.setdefault(ROBUST + name, value)
    return metrics
