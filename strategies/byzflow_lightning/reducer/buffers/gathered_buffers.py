"""All ranks' values of the buffers that are agreed one by one, although some ranks may have other shapes."""

import math
from collections import Counter

import torch
import torch.distributed as dist
from torch import Tensor

from byzflow_lightning.reducer.buffers.buffer_copies import Tensors
from byzflow_lightning.reducer.gathers import gather_on_host
from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.messages import DTYPES

Layout = tuple[str, tuple[int, ...]]  # dtype and shape
RanksByName = dict[str, list[int]]


def get_layout(value: Tensor) -> Layout:
    return str(value.dtype), tuple(value.shape)


def find_majority_layouts(changes: list[dict[str, Layout]], last: Tensors) -> dict[str, Layout]:
    """Return the dtype and shape of each buffer that any rank has changed, if most ranks have the same ones."""
    layouts = {}
    for name in sorted(set().union(*changes)):
        unchanged = get_layout(last[name]) if name in last else None
        ((layout, count),) = Counter(change.get(name, unchanged) for change in changes).most_common(1)
        if layout is not None and 2 * count > len(changes):
            layouts[name] = layout
    return layouts


def gather_buffers(
    local: Tensors, layouts: dict[str, Layout], group: dist.ProcessGroup, device: torch.device
) -> tuple[Tensors, RanksByName]:
    """Return each buffer as (n, *shape), and the ranks that have it in that shape."""
    sizes = [math.prod(shape) * DTYPES[dtype].itemsize for dtype, shape in layouts.values()]
    matches = []
    parts = []
    for (name, layout), size in zip(layouts.items(), sizes, strict=True):
        has_layout = name in local and get_layout(local[name]) == layout
        matches.append(has_layout)
        if has_layout:
            parts.append(view_as_bytes(local[name]))
        else:
            parts.append(torch.zeros(size, dtype=torch.uint8, device="cpu"))
    flags = torch.tensor(matches, dtype=torch.uint8, device="cpu")
    gathered = gather_on_host(torch.cat([*parts, flags]), group, device)
    *received, flags = gathered.split_with_sizes([*sizes, len(matches)], 1)
    rows = {
        name: data.flatten().clone().view(DTYPES[dtype]).view(-1, *shape)
        for (name, (dtype, shape)), data in zip(layouts.items(), received, strict=True)
    }
    ranks = {}
    for name, column in zip(layouts, flags.T.tolist(), strict=True):
        ranks[name] = [rank for rank, has_layout in enumerate(column) if has_layout]
    return rows, ranks
