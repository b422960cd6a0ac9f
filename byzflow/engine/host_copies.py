"""Rows on a device without float64, such as Apple's GPUs: they are copied to the CPU, and the results back.

So each operator keeps its accuracy, also one of a plugin, and needs no second way for such a device.
"""

from collections.abc import Mapping
from dataclasses import replace
from itertools import accumulate, groupby
from typing import Any

import torch
from torch import Tensor

from byzflow.engine.extras import PerRow
from byzflow.layout import CPU, send_to_device, supports_float64
from byzflow.rows import AnyRows, Mixed, Rows, Shifted

COPY_ELEMENTS = 1 << 24  # about the most that is joined for one copy


class HostCopy:
    """A copy of a tensor on its way to the host. Reading it costs no wait if the host has waited since it began.

    A tensor of the CPU is not copied. So `source` must not change until it is read.
    """

    def __init__(self, source: Tensor) -> None:
        self.source = self._target = source.detach()
        self._event: Any = None
        if not source.is_cpu:
            self._target = self.source.to("cpu", non_blocking=True)
            module = torch.get_device_module(source.device)
            self._event = module.Event()
            self._event.record(module.current_stream(source.device))

    def has_arrived(self) -> bool:
        return self._event is None or bool(self._event.query())

    def read(self) -> Tensor:
        if self._event is not None:
            self._event.synchronize()
            self._event = None
        return self._target

    def __float__(self) -> float:
        return float(self.read())


def needs_host_copy(device: torch.device) -> bool:
    """Return whether rows on this device have to be copied to the CPU."""
    return device != CPU and not supports_float64(device)


def copy_rows_to_host(rows: AnyRows) -> AnyRows:
    """Return the same rows on the CPU."""
    if isinstance(rows, Shifted):
        both = _copy_stored_rows(Rows((*rows.rows.sources, *rows.origin.sources), rows.layout))
        return Shifted(both.take(range(rows.n)), both.take([rows.n]))
    if isinstance(rows, Mixed):
        parts = [copy_rows_to_host(part) for part in rows.parts]
        return rows.copy_with(replace(rows.layout, device=CPU), parts, rows.lines)
    return _copy_stored_rows(rows) if isinstance(rows, Rows) else rows


def _copy_stored_rows(rows: Rows) -> Rows:
    """Return the rows on the CPU. The host waits for each copy, so small leaves are joined first."""
    leaves = [leaf for source in rows.sources for leaf in source]
    for dtype in {leaf.dtype for leaf in leaves}:
        places = [i for i, leaf in enumerate(leaves) if leaf.dtype == dtype]
        ends = accumulate(leaves[i].numel() for i in places)
        for _, group in groupby(zip(places, ends, strict=True), lambda pair: pair[1] // COPY_ELEMENTS):
            batch = {i: leaves[i] for i, _ in group}
            copies = torch.cat([*batch.values()]).cpu().split_with_sizes([leaf.numel() for leaf in batch.values()])
            for i, copy in zip(batch, copies, strict=True):
                leaves[i] = copy
    count = len(rows.layout.leaves)
    sources = tuple(leaves[start : start + count] for start in range(0, len(leaves), count))
    return Rows(sources, replace(rows.layout, device=CPU))


def move_tensors(value: Any, device: torch.device) -> Any:
    """Return a result, an extra or a state with all its tensors on the device."""
    if isinstance(value, Tensor):
        return value.to(CPU) if device == CPU else send_to_device(value, device)
    if isinstance(value, AnyRows) and device == CPU:
        return copy_rows_to_host(value)
    if isinstance(value, Mapping):
        return {name: move_tensors(entry, device) for name, entry in value.items()}
    if type(value) in (list, tuple, PerRow):
        return type(value)(move_tensors(entry, device) for entry in value)
    return value
