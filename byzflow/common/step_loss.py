"""The result of a LightningModule's `training_step`."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from byzflow.errors import SpecError


def extract_loss(output: Any) -> Tensor | None:
    """Return the loss from a `training_step`, or None for a skipped batch. Raises SpecError if it is missing."""
    if isinstance(output, Mapping) and "loss" not in output:
        raise SpecError(f"training_step returned a mapping without 'loss': it has {', '.join(map(str, output))}")
    loss: Tensor | None = output["loss"] if isinstance(output, Mapping) else output
    return loss
