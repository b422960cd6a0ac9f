"""Refuses a module whose frozen arrays are random, and do not travel. Each message would train on other features."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Mapping

import torch
from flwr.app import ConfigRecord, Context
from torch import Tensor, nn

from byzflow.common.global_rngs import fork_global_rngs
from byzflow.common.name_lists import join_names
from byzflow.common.partial_state import MAX_NAMES, list_trainable_names
from byzflow.errors import ModelError

CHECKED_RECORD = "byzflow-frozen-checked"  # in the client's own state
SAMPLE_SIZE = 64


def build_module(
    make_module: Callable[[], nn.Module], received: Collection[str], context: Context
) -> tuple[nn.Module, dict[str, int]]:
    """Return a new module, and the checksums of its random arrays that the server has not sent.

    To find those, a node builds a module with unsent arrays twice, until one training has passed the check.
    """
    module = make_module()
    if CHECKED_RECORD in context.state or not (first := _compute_checksums(module, received)):
        return module, {}
    del module  # two may not fit into the memory
    with fork_global_rngs():
        module = make_module()
    return module, dict(_compute_checksums(module, received).items() - first.items())


def refuse_random_arrays(module: nn.Module, checksums: Mapping[str, int], context: Context) -> None:
    """Raise ModelError if such an array is frozen after the training, and no hook has replaced it, as a teacher's."""
    if checksums:
        unchanged = _compute_checksums(module, list_trainable_names(module)).items() & checksums.items()
        if names := sorted(dict(unchanged)):
            raise ModelError(
                f"the module draws the frozen {join_names(names, MAX_NAMES)} anew for each message: send them with "
                "the model, or build them from one file or seed at the server and at each site"
            )
    context.state[CHECKED_RECORD] = ConfigRecord()


def _compute_checksums(module: nn.Module, skipped: Collection[str]) -> dict[str, int]:
    """Read a few numbers of each plain tensor of floats, in bfloat16, to which a Trainer may convert it."""
    checksums = {}
    for name, array in module.state_dict().items():
        is_plain = type(array) is Tensor and array.layout is torch.strided and not array.is_meta
        if is_plain and array.is_floating_point() and name not in skipped:
            sample = array.reshape(-1)[:: array.numel() // SAMPLE_SIZE | 1]
            checksums[name] = zlib.crc32(sample.bfloat16().float().numpy(force=True).tobytes())
    return checksums
