"""Refuses a module whose frozen arrays are random, and do not travel. Each message would train on other features."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager

import torch
from flwr.app import ConfigRecord, Context
from torch import Tensor, nn

from byzflow.common.global_rngs import fork_global_rngs
from byzflow.common.name_lists import join_names
from byzflow.common.partial_state import MAX_NAMES, list_trainable_names
from byzflow.errors import ModelError, format_error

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


@contextmanager
def refuse_random_arrays(module: nn.Module, checksums: Mapping[str, int], context: Context) -> Iterator[None]:
    """Raise ModelError if such an array is frozen, and the training in the block does not replace it, as a teacher's.

    Unused parameters are ordinary, such as a backbone's pooler, or the original of a head that an adapter has replaced.
    So those that are frozen from the start become NaN, and count only if that reaches the training.
    """
    probed = _fill_with_nan(module, _list_unchanged(module, checksums))
    try:
        yield
    except Exception as error:
        if probed:  # some losses refuse NaN
            raise ModelError(f"{_make_refusal(probed)}. The training raised {format_error(error)}") from error
        raise
    if probed and _has_trained_on_nan(module):
        raise _make_refusal(probed)
    if unchanged := _list_unchanged(module, checksums):
        raise _make_refusal(unchanged)
    context.state[CHECKED_RECORD] = ConfigRecord()


def _list_unchanged(module: nn.Module, checksums: Mapping[str, int]) -> list[str]:
    """Return the frozen arrays that still have these checksums."""
    frozen = _compute_checksums(module, list_trainable_names(module)) if checksums else {}
    return [name for name, _ in frozen.items() & checksums.items()]


def _fill_with_nan(module: nn.Module, names: Collection[str]) -> list[str]:
    """Fill the parameters among these frozen arrays, and return their names."""
    parameters = {name: array for name, array in module.named_parameters() if name in names}
    for array in parameters.values():
        array.fill_(math.nan)
    return list(parameters)


def _has_trained_on_nan(module: nn.Module) -> bool:
    """The gradients count too, since mixed precision skips their step."""
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    gradients = [parameter.grad for parameter in trained if parameter.grad is not None]
    return any(array.isnan().any() for array in (*trained, *gradients))


def _make_refusal(names: Collection[str]) -> ModelError:
    return ModelError(
        f"the module draws the frozen {join_names(sorted(names), MAX_NAMES)} anew for each message: send them with "
        "the model, or build them from one file or seed at the server and at each site"
    )


def _compute_checksums(module: nn.Module, skipped: Collection[str]) -> dict[str, int]:
    """Read a few numbers of each plain tensor of floats, in bfloat16, to which a Trainer may convert it."""
    checksums = {}
    for name, array in module.state_dict().items():
        is_plain = type(array) is Tensor and array.layout is torch.strided and not array.is_meta
        if is_plain and array.is_floating_point() and name not in skipped:
            sample = array.reshape(-1)[:: array.numel() // SAMPLE_SIZE | 1]
            checksums[name] = zlib.crc32(sample.bfloat16().float().numpy(force=True).tobytes())
    return checksums
