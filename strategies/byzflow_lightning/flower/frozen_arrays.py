"""Refuses a module whose frozen arrays are random, and do not travel. Each message would train on other features."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from flwr.app import ConfigRecord, Context
from torch import Tensor, nn

from byzflow.common.name_lists import join_names
from byzflow.common.partial_state import MAX_NAMES
from byzflow.errors import ModelError

CHECKSUMS_RECORD = "byzflow-frozen"  # in the client's own state
SAMPLE_SIZE = 64


class FrozenArrays:
    """The checksums of a new module's arrays that the server has not sent."""

    def __init__(self, module: nn.Module, received: Collection[str], context: Context) -> None:
        self._context = context
        self._checksums = _compute_checksums({n: t for n, t in module.state_dict().items() if n not in received})

    def check_last_training(self, make_module: Callable[[], nn.Module]) -> None:
        """Raise ModelError if one differs from the last training's, and also from that of another new module.

        The second comparison spares an array that the app sets for each round, such as a site's previous model.
        """
        stored = self._context.state.config_records.get(CHECKSUMS_RECORD, ConfigRecord())
        changed = [name for name, checksum in self._checksums.items() if stored.get(name, checksum) != checksum]
        if not changed:
            return
        repeated = _compute_checksums(make_module().state_dict())
        if random := [name for name in changed if repeated.get(name) != self._checksums[name]]:
            raise ModelError(
                f"the module draws the frozen {join_names(random, MAX_NAMES)} anew for each message: send them with "
                "the model, or build them from one file or seed at the server and at each site"
            )

    def store_unchanged(self, module: nn.Module) -> None:
        """Keep those for the next message that are frozen, and that the training has not replaced."""
        if self._checksums:
            arrays = {name: t for name, t in module.state_dict().items() if name in self._checksums}
            trained = {name for name, array in module.named_parameters(remove_duplicate=False) if array.requires_grad}
            checksums = _compute_checksums({name: t for name, t in arrays.items() if name not in trained})
            unchanged = checksums.items() & self._checksums.items()
            self._context.state[CHECKSUMS_RECORD] = ConfigRecord(dict(unchanged))


def _compute_checksums(arrays: Mapping[str, Any]) -> dict[str, int]:
    """Read a few numbers of each plain tensor of floats, in bfloat16, to which a Trainer may convert it."""
    checksums = {}
    for name, array in arrays.items():
        if type(array) is Tensor and array.is_floating_point() and array.layout is torch.strided and not array.is_meta:
            sample = array.reshape(-1)[:: array.numel() // SAMPLE_SIZE | 1]
            checksums[name] = zlib.crc32(sample.bfloat16().float().numpy(force=True).tobytes())
    return checksums
