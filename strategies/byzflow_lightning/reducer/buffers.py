"""Agreement of ranks on the buffers of a model, one buffer at a time.

DDP takes the buffers of rank 0. So does this, unless a buffer of rank 0 has become NaN or Inf, or lies far from those
of the others. Then it takes that of another rank. It never mixes values, because the mean or median of two codebooks is
no codebook. The exception are the running statistics of BatchNorm and its kind: with f > 0 they get their median.

All this runs on the host: on a GPU, each of its many small decisions would be a wait.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import partial
from logging import getLogger
from typing import Literal

import torch
import torch.distributed as dist
from torch import Tensor, nn

from byzflow.aggregation.participation import aggregate_round, count_neutral_votes, resolve_aggregator
from byzflow.common.torch_internals import get_own_buffers, is_batch_or_instance_norm
from byzflow.errors import RowsError
from byzflow.rows import Shifted
from byzflow_lightning.reducer.collectives import gather_on_host
from byzflow_lightning.reducer.fsdp import get_compute_device
from byzflow_lightning.reducer.host.buffer_copies import BufferCopies, Tensors, is_bitwise_equal
from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.messages import DTYPES, exchange_messages

log = getLogger("byzflow_lightning")
BufferRule = Literal["select", "median"] | None
Layout = tuple[str, tuple[int, ...]]  # dtype and shape
RanksByName = dict[str, list[int]]
MAX_RADIUS_RATIO = 2.0  # how much farther from the others a rank's buffer may be than those of most ranks are


class BufferAgreement:
    """The buffers of a model, and their last agreed values.

    If `shared` is False, the ranks are meant to have buffers of their own. Then a rank takes an agreed buffer only
    instead of one that has become NaN or Inf, and with f > 0 for the running statistics.

    With the rule "median", all floating-point buffers count as running statistics, also with f = 0, and the others
    stay as they are. Without a rule, rank 0 warns once if f > 0 and "median" would give another result.
    """

    def __init__(
        self,
        module: nn.Module,
        f: int,
        group: dist.ProcessGroup,
        shared: bool,
        ignored: Collection[str] = (),
        rule: BufferRule = None,
    ) -> None:
        """Agree for the first time. Every rank must call this."""
        self.f, self.group, self.shared, self.ignored = f, group, shared, ignored
        self._owners = [(prefix, owner) for prefix, owner in module.named_modules() if get_own_buffers(owner)]
        self._statistics = {
            f"{prefix}.{name}".lstrip(".")
            for prefix, owner in self._owners
            for name in ("running_mean", "running_var")
            if is_batch_or_instance_norm(owner)
        }
        self._takes_medians = rule == "median"
        if self._takes_medians:
            self._statistics = {name for name, value in self._named_buffers() if value.isfinite().all()}
        self._should_warn = rule is None and f > 0 and group.rank() == 0
        self._device, self._copies = get_compute_device(module), BufferCopies()
        self._median = resolve_aggregator("median", f)
        self._last: dict[str, Tensor] = {}
        self._unrounded: dict[str, Tensor] = {}  # the last medians, flat and in float64
        self.agree_on_values()

    def start_copy(self) -> None:
        """Begin to copy the buffers from a GPU, which saves `agree_on_values` a wait. They must stay as they are."""
        if self._owners and self._device.type != "cpu":
            self._copies.start(dict(self._named_buffers()))

    def agree_on_values(self, is_usable: bool = True, is_step_skipped: bool = False) -> None:
        """Agree on each buffer that has changed on any rank. Every rank must call this.

        A rank whose gradient is not usable is chosen last. After a skipped step, new NaN and Inf are never accepted.
        """
        if not self._owners:
            return
        buffers = dict(self._named_buffers())
        local = self._copies.read(buffers)
        changes = {name: _get_layout(t) for name, t in local.items() if not is_bitwise_equal(t, self._last.get(name))}
        schema = tuple[bool, dict[str, Layout]]
        messages = exchange_messages((is_usable, changes), schema, self.f, self.group, self._device)
        messages = [message or (False, {}) for message in messages]
        layouts = self._find_majority_layouts([message[1] for message in messages])
        if not layouts:
            return
        rows, usable = self._gather_buffers(local, layouts)
        for name in rows:
            strict = is_step_skipped or name in self._statistics
            usable[name] = _filter_finite_ranks(rows[name], usable[name], self._last.get(name), strict)
        values = self._compute_medians(rows, usable)
        medians = set(values)
        if self._should_warn:
            self._warn_of_selection({name: rows[name][usable[name]] for name in rows if name not in self._statistics})
        order = sorted(range(len(messages)), key=lambda rank: not messages[rank][0])
        values |= self._select_rank_values({name: rows[name] for name in rows if name not in medians}, usable, order)
        for name, value in values.items():
            self._last[name] = value
            if name not in medians:
                self._unrounded.pop(name, None)
            replaces = self.shared or name in medians or self.group.rank() not in usable[name]
            if replaces and name in local and _get_layout(local[name]) == _get_layout(value):
                self._copies.write(name, buffers[name], local[name], value)

    def _warn_of_selection(self, rows: Tensors) -> None:
        for name, values in rows.items():
            if name in self._last and values.is_floating_point() and (values[1:] - values[:1]).abs().gt(0).any():
                self._should_warn = False
                log.warning(
                    "the buffer %s differs between the ranks, and does not get their median since byzflow 0.2: pass "
                    "buffers='median' to RobustDDP or RobustReducer for the median of 0.1, or buffers='select' to "
                    "keep this",
                    name,
                )
                return

    def _named_buffers(self) -> Iterator[tuple[str, Tensor]]:
        for prefix, owner in self._owners:
            for key, value in get_own_buffers(owner).items():
                name = f"{prefix}.{key}".lstrip(".")
                if value is None or name in self.ignored or not _is_dense(value):
                    continue
                if value.is_floating_point() or not self._takes_medians:
                    yield name, value

    def _find_majority_layouts(self, changes: list[dict[str, Layout]]) -> dict[str, Layout]:
        layouts = {}
        for name in sorted(set().union(*changes)):
            unchanged = _get_layout(self._last[name]) if name in self._last else None
            ((layout, count),) = Counter(change.get(name, unchanged) for change in changes).most_common(1)
            if layout is not None and 2 * count > len(changes):
                layouts[name] = layout
        return layouts

    def _gather_buffers(self, local: Tensors, layouts: dict[str, Layout]) -> tuple[Tensors, RanksByName]:
        """Return each buffer as (n, *shape), and the ranks that have it in that shape."""
        matches = [name in local and _get_layout(local[name]) == layout for name, layout in layouts.items()]
        sizes = [math.prod(shape) * DTYPES[dtype].itemsize for dtype, shape in layouts.values()]
        make_bytes = partial(torch.zeros, dtype=torch.uint8, device="cpu")
        parts = [
            view_as_bytes(local[name]) if match else make_bytes(size)
            for name, match, size in zip(layouts, matches, sizes, strict=True)
        ]
        flags = torch.tensor(matches, dtype=torch.uint8, device="cpu")
        gathered = gather_on_host(torch.cat([*parts, flags]), self.group, self._device)
        *received, flags = gathered.split_with_sizes([*sizes, len(matches)], 1)
        rows = {
            name: data.flatten().clone().view(DTYPES[dtype]).view(-1, *shape)
            for (name, (dtype, shape)), data in zip(layouts.items(), received, strict=True)
        }
        ranks = [[rank for rank, match in enumerate(column) if match] for column in flags.T.tolist()]
        return rows, dict(zip(layouts, ranks, strict=True))

    def _compute_medians(self, rows: Tensors, usable: RanksByName) -> Tensors:
        """Return the medians of the running statistics. Those with the same usable ranks take one call."""
        batches: dict[tuple[int, ...], list[str]] = {}
        for name in rows:
            last = self._last.get(name)
            has_last = last is not None and _get_layout(last) == _get_layout(rows[name][0])
            if (self.f or self._takes_medians) and name in self._statistics and has_last:
                batches.setdefault(tuple(usable[name]), []).append(name)
        medians = {}
        for ranks, names in batches.items():
            last = torch.cat([self._unrounded.get(name, self._last[name]).double().flatten() for name in names])
            shifted = Shifted(torch.cat([rows[name].flatten(1) for name in names], 1).double(), last)
            absent = set(range(self.group.size())) - set(ranks)
            with suppress(RowsError):  # no rank is usable: keep the last values
                last = last + aggregate_round(self._median, shifted, absent=absent, audit=False).value
            for name, median in zip(names, last.split_with_sizes([rows[n][0].numel() for n in names]), strict=True):
                self._unrounded[name] = median
                medians[name] = median.view(rows[name].shape[1:]).to(rows[name].dtype)
        return medians

    def _select_rank_values(self, rows: Tensors, usable: RanksByName, order: list[int]) -> Tensors:
        """Return one rank's value of each buffer. It is the same rank where possible, since buffers belong together."""
        central = {name: self._find_central_ranks(rows[name], usable[name], self._last.get(name)) for name in rows}
        counts = Counter(rank for ranks in central.values() for rank in ranks)
        order = sorted(order, key=lambda rank: -counts[rank])
        choices = {}
        for name, ranks in central.items():
            if ranks:
                choices[name] = rows[name][min(ranks, key=order.index)].clone()
            elif name in self._last:
                choices[name] = self._last[name]
        return choices

    def _find_central_ranks(self, rows: Tensor, ranks: list[int], last: Tensor | None) -> list[int]:
        """Return those of the ranks whose buffer lies near that of an honest rank, or near the last agreed one."""
        if not self.f or not ranks:
            return ranks
        points = rows[ranks]
        if last is not None and _get_layout(last) == _get_layout(rows[0]):
            votes = count_neutral_votes(self._median, self.f, len(ranks), len(rows) - len(ranks))
            points = torch.cat([points, last.expand(votes, *last.shape)]) if votes else points
        points = (torch.view_as_real(points) if points.is_complex() else points).reshape(len(points), -1)
        points = points[:, (points != points[0]).any(0)].double()
        if not points.numel():
            return ranks
        honest = max(1, len(points) - self.f)
        radii = torch.stack([_compute_distances(points, point) for point in points]).kthvalue(honest, 1).values
        limit = MAX_RADIUS_RATIO * radii.kthvalue(honest).values
        near = ((radii <= limit) & radii.isfinite()).tolist()
        return [rank for rank, is_near in zip(ranks, near, strict=False) if is_near]


def _compute_distances(points: Tensor, point: Tensor) -> Tensor:
    """Return Euclidean distances. Infinities that differ are as far apart as the two largest finite values."""
    size = torch.cat([points, point[None]]).nan_to_num(0, 0, 0).abs().amax(1)
    gaps = torch.where((points == point) | (points.isnan() & point.isnan()), 0, points - point)
    substitute = 1 + size[:-1, None] + size[-1]
    distances: Tensor = torch.where(points.isfinite() & point.isfinite() | (gaps == 0), gaps, substitute).norm(dim=1)
    return distances


def _filter_finite_ranks(rows: Tensor, ranks: list[int], last: Tensor | None, strict: bool) -> list[int]:
    """Return the ranks without NaN or Inf where the last value had none. Unless `strict`, most ranks may bring them."""
    nonfinite = ~rows.isfinite()
    if not nonfinite.any():
        return ranks
    if last is not None and last.shape == rows.shape[1:]:
        nonfinite &= last.isfinite()
    if not strict or last is None:
        usual = (2 * rows.isinf().sum(0) > len(rows)) | rows.isnan().all(0)
        nonfinite &= ~usual
    return [rank for rank in ranks if not nonfinite[rank].any()]


def _is_dense(value: Tensor) -> bool:
    plain = type(value) in (Tensor, nn.Parameter) and value.layout == torch.strided
    return plain and not (value.is_meta or value.is_quantized) and value.numel() > 0


def _get_layout(value: Tensor) -> Layout:
    return str(value.dtype), tuple(value.shape)
