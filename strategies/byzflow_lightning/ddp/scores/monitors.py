"""The logged names by which a Trainer's callbacks and schedulers steer its run."""

import re
from functools import partial
from logging import getLogger
from typing import Any

from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, unwrap_method, wrap_method

log = getLogger("byzflow_lightning")
COUNTERS = ("epoch", "step")  # ModelCheckpoint can monitor these, which nobody logs
ROBUST = "robust/"  # precedes a logged name, for its trimmed estimate


def list_monitors(trainer: Any) -> list[str]:
    """Return the names that callbacks and schedulers monitor, as they spell them."""
    controllers = (*trainer.callbacks, *trainer.lr_scheduler_configs)
    monitors = (getattr(controller, "monitor", None) for controller in controllers)
    return sorted({monitor for monitor in monitors if isinstance(monitor, str)})


def find_monitored_names(trainer: Any) -> set[str]:
    """Return the monitored names without "_step" and "_epoch"."""
    return set(map(strip_step_or_epoch, list_monitors(trainer)))


def strip_step_or_epoch(name: str) -> str:
    return re.sub(r"_(step|epoch)(?=$|/dataloader_idx_)", "", name)


def log_robust_names(trainer: Any, participant: str) -> None:
    """Log one line with the protected name of each plain one that is monitored."""
    names = [name for name in list_monitors(trainer) if not name.startswith(ROBUST) and name not in COUNTERS]
    if names and trainer.is_global_zero:
        log.warning(
            "one faulty %s can falsify the monitored %s, as without byzflow. For the trimmed estimate, monitor %s",
            participant,
            ", ".join(map(repr, names)),
            ", ".join(repr(ROBUST + name) for name in names),
        )


def add_robust_copies(trainer: Any) -> None:
    """Let a monitored "robust/NAME" equal NAME, so that a script for several devices also runs on one."""
    for results in internals.list_result_collections(trainer):
        wrap_method(results, "metrics", partial(_collect_with_copies, trainer))


def remove_robust_copies(trainer: Any) -> None:
    for results in internals.list_result_collections(trainer):
        unwrap_method(results, "metrics")


def _collect_with_copies(trainer: Any, collect: Method, *args: Any, **kwargs: Any) -> Any:
    metrics = collect(*args, **kwargs)
    monitored = find_monitored_names(trainer)
    for values in (metrics["log"], metrics["callback"]):
        for name in list(values):
            if ROBUST + strip_step_or_epoch(name) in monitored:
                values.setdefault(ROBUST + name, values[name])
    return metrics
