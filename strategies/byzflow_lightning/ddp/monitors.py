"""The logged names by which a Trainer's callbacks and schedulers steer its run."""

from __future__ import annotations

import re
from typing import Any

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
