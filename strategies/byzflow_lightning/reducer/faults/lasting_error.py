"""Errors that no rank can skip: of the process group, or after which a device runs nothing until its process ends."""

from __future__ import annotations

import re

import torch
import torch.distributed as dist

RESTART = (
    "look for a label or an index out of range in this rank's data (CUDA_LAUNCH_BLOCKING=1 shows the line), else test "
    "the device; then resume from a checkpoint"
)


def is_group_error(error: BaseException) -> bool:
    """Return whether an error is one of the process group, such as a timeout, and so no failure of this rank."""
    if isinstance(error, dist.DistError):
        return True
    return isinstance(error, RuntimeError) and re.search(r"\bgloo/|\bGloo\b|\bNCCL\b", str(error)) is not None


def is_lasting_error(error: BaseException, device: torch.device) -> bool:
    """Return whether a device fails to compute one number after an error. The error's text does not tell that."""
    if not isinstance(error, RuntimeError):  # as all errors of a device are; after others, a wait might never end
        return False
    try:
        torch.ones(1, device=device).sum().item()
    except RuntimeError as next_error:
        return not isinstance(next_error, torch.cuda.OutOfMemoryError)
    return False
