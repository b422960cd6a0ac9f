"""Agreement of ranks on the buffers of a model.

DDP takes the buffers of rank 0. So does this, unless a buffer of rank 0 has become NaN or Inf, or lies far from those
of the others. Then it takes that of another rank. It never mixes values, because the mean or median of two codebooks is
no codebook. The exception are the running statistics of BatchNorm and its kind: with f > 0 they get their median,
or with "auto" a bounded mean around it.

All this runs on the host: on a GPU, each of its many small decisions would be a wait. Running statistics and small
buffers are first tried as flat vectors, which is enough for a healthy step. The others are agreed one by one, with the
same result.
"""

from __future__ import annotations

import math
import secrets
from collections import Counter
from collections.abc import Callable, Collection, Container
from contextlib import suppress
from logging import getLogger
from typing import Any, Literal, NamedTuple, Protocol

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor, nn

from byzflow.aggregation.participation import aggregate_round, count_neutral_votes, resolve_aggregator
from byzflow.common.torch_internals import get_own_buffers, is_batch_or_instance_norm
from byzflow.errors import RowsError
from byzflow.rows import Shifted
from byzflow_lightning.reducer import rendezvous
from byzflow_lightning.reducer.buffers.buffer_copies import (
    MAX_SMALL_BYTES,
    BufferCopies,
    Tensors,
    is_bitwise_equal,
    is_dense,
)
from byzflow_lightning.reducer.buffers.buffer_warnings import BufferWarnings
from byzflow_lightning.reducer.buffers.flat_buffers import FlatBuffers
from byzflow_lightning.reducer.buffers.flat_parts import MAX_GATHERED_BYTES, FlatPart
from byzflow_lightning.reducer.buffers.module_tree import ModuleTree
from byzflow_lightning.reducer.buffers.nonfinite_buffers import compute_distances, filter_finite_ranks
from byzflow_lightning.reducer.buffers.statistics_mean import Histories, StatisticsMean
from byzflow_lightning.reducer.fsdp import get_compute_device
from byzflow_lightning.reducer.gathers import gather_on_host
from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.host.side_group import compute_maximum
from byzflow_lightning.reducer.messages import DTYPES, exchange_messages, exchange_with_rows, transpose_tables

log = getLogger("byzflow_lightning")
BufferRule = Literal["select", "median"] | None
Layout = tuple[str, tuple[int, ...]]  # dtype and shape
RanksByName = dict[str, list[int]]
MAX_RADIUS_RATIO = 2.0  # how much farther from the others a rank's buffer may be than those of most ranks are
FIRST_LOOKS = 2
LOOK_EVERY_CALLS = 20


class Message(NamedTuple):
    """What a rank tells the others before they agree."""

    is_usable: bool  # its gradient
    changes: dict[str, Layout]  # of single buffers
    flat_changes: dict[bytes, bytes]  # of each flat vector, by its key
    may_own_shard: bool = False
    is_finite: bool = True  # its changed flat vectors
    late_change: str = ""  # a buffer that was replaced here at the end of the last step, and changed since


class AutoRule(Protocol):
    """What buffers must know of "auto". A checkpoint or a step can change the answers."""

    @property
    def loaded_statistics(self) -> Histories: ...
    def averages_statistics(self) -> bool: ...
    def is_rank_excluded(self) -> bool: ...


class BufferAgreement:
    """The buffers of a model, and their last agreed values.

    If `shared` is False, the ranks are meant to have buffers of their own. Then a rank takes an agreed buffer only
    instead of one that has become NaN or Inf, and with f > 0 for the running statistics.

    With the rule "median", all floating-point buffers count as running statistics, also with f = 0, and the others
    stay as they are. Without a rule, rank 0 warns once if f > 0 and "median" would give another result.
    """

    distances: NDArray[np.float64] | None = None
    """The distance of each rank's running statistics from the last median, (n,). Only the first rank has them."""
    _auto: AutoRule | None = None
    _mean: StatisticsMean  # beside `_auto`
    _may_own_shard: Callable[[], bool] | None = None

    def __init__(
        self,
        module: nn.Module,
        f: int,
        group: dist.ProcessGroup,
        shared: bool,
        ignored: Collection[str] = (),
        rule: BufferRule = None,
        is_swapped: bool = False,
    ) -> None:
        """Agree for the first time, without this rank's values if they are swapped. Every rank must call this."""
        self.f = f
        self.group = group
        self.shared = shared
        self.ignored = ignored
        self._module = module
        self._statistics: set[str] = set()  # the names of the running statistics
        self._takes_medians = rule == "median"
        self._find_owners()
        self._has_buffers = bool(self._tables)  # on any rank, as far as all ranks know
        self._idle_calls = 0
        if self._takes_medians:
            buffers = self._filter_buffers(self._list_buffers(), ())
            self._statistics = {name for name, value in buffers.items() if value.isfinite().all()}
        self._should_warn = rule is None and f > 0 and group.rank() == 0
        self._warnings = BufferWarnings(is_writer=group.rank() == 0)
        self._device = get_compute_device(module)
        self._copies = BufferCopies()
        self._median = resolve_aggregator("median", f)
        self._last: dict[str, Tensor] = {}
        self._unrounded: dict[str, Tensor] = {}  # the last medians, flat and in float64
        self._flats: list[FlatBuffers] = []  # the values of small buffers above are views of them
        self._last_parts: list[FlatPart] = []  # those that the last backward pass has changed
        self._store_key = ""
        self._agreements = 0
        self._history_copies = 0  # since the last agreement
        self._replaced_names: list[str] = []  # on this rank, in the last agreement
        self._is_swapped = is_swapped
        self.agree_on_values()
        self._is_swapped = False

    def allow_shards(self, may_own_shard: Callable[[], bool]) -> None:
        """Trust each rank that offers it with a shard of large statistics. Every rank must call this."""
        self._may_own_shard = may_own_shard
        nonce = compute_maximum(secrets.randbits(62), self.group, self._device)  # the store may outlive the ranks
        self._store_key = f"byzflow/statistics/{nonce}"

    def follow_auto(self, auto: AutoRule) -> None:
        """Take the defaults of "auto": no warning of version 0.1, and a bounded mean of running statistics."""
        self._should_warn = False
        if self.f:
            self._auto = auto
            self._mean = StatisticsMean(self.group.size(), self.f, auto.loaded_statistics)

    def _takes_means(self) -> bool:
        return self._auto is not None and self._auto.averages_statistics()

    def copy_histories(self) -> Histories:
        """Return the history of the statistics. It is complete if all ranks call this, and no rank waits for ever."""
        if not self._takes_means():
            return {}
        may_gather = self._mean.is_sharded() and dist.is_initialized() and not rendezvous.IS_ALONE.get()
        if may_gather and not rendezvous.is_in_signal_handler():
            self._history_copies += 1
            key = f"{self._store_key}/{self._agreements}/{self._history_copies}"
            if rendezvous.wait_for_ranks(key, self.group.size()):
                self._mean.gather_histories(self.group, self._device)
            else:
                log.warning("the saved history of BatchNorm's statistics is incomplete: let every rank call state_dict")
        return self._mean.copy_histories()

    def _find_owners(self) -> None:
        """List the modules with buffers anew in `_tables`, and note their running statistics.

        Pruning or a copied teacher adds buffers during the training.
        """
        self._tree = ModuleTree(self._module)
        self._tables: list[tuple[str, Any]] = []
        for path, owner in self._module.named_modules():
            if table := get_own_buffers(owner):
                prefix = f"{path}.".lstrip(".")
                self._tables.append((prefix, table))
                if is_batch_or_instance_norm(owner) and not self._takes_medians:
                    self._statistics |= {f"{prefix}running_mean", f"{prefix}running_var"}

    def _look_for_first_buffers(self) -> bool:
        """Ask whether any rank has buffers by now, and return the answer. Most calls return False without asking.

        The ranks ask seldom, because most models without buffers never get any.
        """
        self._idle_calls += 1
        if self._idle_calls > FIRST_LOOKS and self._idle_calls % LOOK_EVERY_CALLS:
            return False
        if self._tree.has_changed():
            self._find_owners()
        self._has_buffers = any(exchange_messages(bool(self._tables), bool, self.f, self.group, self._device))
        return self._has_buffers

    def start_copy(self) -> None:
        """Begin to copy the buffers from a GPU, which saves `agree_on_values` a wait. They must stay as they are."""
        if self._has_buffers and self._device.type != "cpu":
            buffers = self._list_buffers()
            flats = [flat for flat in self._flats if flat.start(buffers)]
            self._copies.start(self._filter_buffers(buffers, _collect_names(flats)))

    def agree_on_values(self, is_usable: bool = True, is_step_skipped: bool = False, ends_step: bool = False) -> None:
        """Agree on each buffer that has changed on any rank. Every rank must call this.

        A rank whose gradient is not usable is chosen last. After a skipped step, new NaN and Inf are never accepted.
        `ends_step` is for the call after a backward pass.
        """
        if not self._has_buffers and not self._look_for_first_buffers():
            return
        if self._tree.has_changed():
            self._find_owners()
        buffers = self._list_buffers()
        if self._auto is not None and self._auto.averages_statistics() and self._auto.is_rank_excluded():
            is_usable = False
        self.distances = None
        self._agreements += 1
        self._history_copies = 0
        self._late_change = "" if ends_step else self._warnings.find_late_change(buffers, self._last)
        self._replaced_names = []
        flats = []
        for flat in self._flats:
            if flat.has_started(buffers) or flat.start(buffers):
                flats.append(flat)
        local = self._copies.read(self._filter_buffers(buffers, _collect_names(flats)))
        messages, agreed_keys = self._agree_on_flats(is_usable, local, flats, ends_step)
        self._warnings.warn_of_late_change([message.late_change for message in messages], buffers)
        if any(message.flat_changes.keys() - agreed_keys for message in messages):  # agree on them one by one
            for flat in flats:
                if flat.key not in agreed_keys:
                    local |= flat.view_local_values()
            messages, _ = self._exchange_changes(is_usable, local, [], [])
        layouts = self._find_majority_layouts([message.changes for message in messages])
        if layouts:
            self._agree_one_by_one(buffers, local, layouts, messages, is_step_skipped)
        if ends_step and (self.shared or self._takes_medians):
            self._warnings.note_replaced({name: buffers[name] for name in self._replaced_names})

    def _agree_one_by_one(
        self, buffers: Tensors, local: Tensors, layouts: dict[str, Layout], messages: list[Message], is_skipped: bool
    ) -> None:
        """Gather the buffers in `layouts`, combine or select their values, and write them to the model."""
        rows, usable_ranks = self._gather_buffers(local, layouts)
        for name in rows:
            strict = is_skipped or name in self._statistics
            usable_ranks[name] = filter_finite_ranks(rows[name], usable_ranks[name], self._last.get(name), strict)
        values = self._combine_statistics(rows, usable_ranks, messages)
        median_names = set(values)
        if self._should_warn:
            others = [name for name in rows if name not in self._statistics]
            self._warn_of_selection({name: rows[name][usable_ranks[name]] for name in others})
        order = sorted(range(len(messages)), key=lambda rank: not messages[rank].is_usable)  # usable gradients first
        rows_without_median = {name: rows[name] for name in rows if name not in median_names}
        values |= self._select_rank_values(rows_without_median, usable_ranks, order)
        for name, value in values.items():
            self._last[name] = value
            if name not in median_names:
                self._unrounded.pop(name, None)
            replaces = self.shared or name in median_names or self.group.rank() not in usable_ranks[name]
            if replaces and name in local and _get_layout(local[name]) == _get_layout(value):
                if not is_bitwise_equal(local[name], value):
                    self._replaced_names.append(name)
                self._copies.write(name, buffers[name], local[name], value)
        self._flatten_last_values(set(values))

    def _agree_on_flats(
        self, is_usable: bool, local: Tensors, flats: list[FlatBuffers], ends_step: bool
    ) -> tuple[list[Message], set[bytes]]:
        """Exchange the changes. Return each rank's message, and the keys of the vectors that are agreed as a whole.

        Most steps change the same buffers. So at the end of a step, the message carries those of the last step.
        """
        expected = self._last_parts if ends_step else []
        messages, tables = self._exchange_changes(is_usable, local, flats, expected)
        keys = {flat.key for flat in flats}.intersection(*(message.flat_changes for message in messages))
        parts = self._find_changed_parts([flat for flat in flats if flat.key in keys], messages)
        if ends_step:
            self._last_parts = parts
        if not parts:
            return messages, keys
        if parts != expected:
            tables = transpose_tables([part.pack_rows() for part in parts], self.group, self._device)
        return messages, self._agree_on_parts(parts, tables, messages, keys)

    def _exchange_changes(
        self, is_usable: bool, local: Tensors, flats: list[FlatBuffers], parts: list[FlatPart]
    ) -> tuple[list[Message], list[Tensor]]:
        """Tell all ranks which buffers have changed here. Return the message of each rank, and the bytes of each part.

        A malformed message counts as one of an unusable rank without changes.
        """
        changes = {name: _get_layout(t) for name, t in local.items() if not is_bitwise_equal(t, self._last.get(name))}
        flat_changes = {flat.key: flat.read_changes() for flat in flats}
        may_own_shard = self._may_own_shard is not None and self._may_own_shard()
        is_finite = all(flat.is_finite() for flat in flats if any(flat_changes[flat.key]) and self._is_large(flat))
        own = Message(is_usable, changes, flat_changes, may_own_shard, is_finite, self._late_change)
        tables = [part.pack_rows() for part in parts]
        messages, tables = exchange_with_rows(own, Message, self.f, self.group, self._device, tables)
        return [message or Message(False, {}, {}) for message in messages], tables

    def _is_large(self, flat: FlatBuffers) -> bool:
        """Return whether a vector is worth sharding. With f > 0, only statistics are combined by coordinate."""
        n = self.group.size()
        is_coordinate_wise = flat.unrounded is not None or not self.f
        return (
            n > 2 and is_coordinate_wise and flat.dtype.is_floating_point and n * flat.last.nbytes > MAX_GATHERED_BYTES
        )

    def _find_changed_parts(self, flats: list[FlatBuffers], messages: list[Message]) -> list[FlatPart]:
        """Return the part of each vector that any rank has changed. With NaN or Inf, all ranks get all values."""
        volunteers = []
        if all(message.is_finite for message in messages):
            volunteers = [rank for rank, message in enumerate(messages) if message.may_own_shard]
        parts = []
        for flat in flats:
            coordinates = flat.select_coordinates([message.flat_changes[flat.key] for message in messages])
            if coordinates is None:
                continue
            owners = volunteers if self._is_large(flat) else []
            known = [part for part in self._last_parts if part.is_for(flat, coordinates, owners)]
            parts += known or [FlatPart(flat, coordinates, owners, self.group)]
        return parts

    def _agree_on_parts(
        self, parts: list[FlatPart], tables: list[Tensor], messages: list[Message], keys: set[bytes]
    ) -> set[bytes]:
        """Agree on the flat vectors that need no decision for single buffers, and return those of `keys`.

        Unchanged vectors count as agreed. The caller agrees on the buffers of all other vectors one by one. With f = 0,
        one rank must give all buffers. So if any other buffer needs a decision, no changed vector is agreed here.
        """
        are_usable = [message.is_usable for message in messages]
        values = {}
        for part, table in zip(parts, tables, strict=True):
            value = self._combine_part(part, table, are_usable)
            if value is None:
                keys = keys - {part.flat.key}
            else:
                values[part] = value
        if not self.f:
            for message in messages:
                if message.changes or message.flat_changes.keys() - keys:
                    return set()  # the other buffers may rule out the first rank
        for part, value in values.items():
            should_write = self.shared or part.flat.unrounded is not None
            self._replaced_names += part.flat.keep_values(part.coordinates, value, should_write)
        return keys

    def _combine_part(self, part: FlatPart, table: Tensor, are_usable: list[bool]) -> Tensor | None:
        """Return the agreed values of a part, from the bytes that the ranks have sent. Every rank must call this.

        Running statistics are combined, and the first rank of the group sets `distances`. Other buffers get the
        values of the first usable rank. None means that the buffers must be agreed one by one. That holds for NaN or
        Inf, and with f > 0 for other buffers that differ between the ranks.
        """
        rows = part.unpack_rows(table)
        value = None
        squares = np.zeros(len(rows))
        if part.flat.unrounded is not None:
            value = self._combine_flat_statistics(part, rows, are_usable, squares)
        elif rows.isfinite().all() and not (self.f and (table != table[0]).any()):
            value = rows[int(np.argmax(are_usable))]
        if part.owners:
            value, squares = part.gather_shards(value, squares, self._device)
        if value is not None and part.flat.unrounded is not None and self.group.rank() == 0:
            self.distances = np.sqrt(squares)
        return value

    def _combine_flat_statistics(
        self, part: FlatPart, rows: Tensor, are_usable: list[bool], squares: NDArray[np.float64]
    ) -> Tensor | None:
        """Return the median or mean of this rank's coordinates, and write the rows' squared distances to `squares`."""
        flat = part.flat
        assert flat.unrounded is not None
        if self._takes_means():
            columns = self._mean.find_columns(flat.names, flat.sizes.tolist())
            self._mean.assign_owners(columns[part.coordinates], part.coordinate_owners, self.group, self._device)
        if not rows.numel():
            return None
        last = torch.from_numpy(flat.unrounded.numpy()[part.own_coordinates])
        rows = rows.to(torch.float64, memory_format=torch.contiguous_format)
        with suppress(RowsError):
            result = aggregate_round(self._median, Shifted(rows, last), audit=False)
            if not result.rejected:
                median: Tensor = last + result.value
                gaps = rows.sub_(median).numpy()  # in place: a new tensor of this size costs more than the median
                np.einsum("ij,ij->i", gaps, gaps, out=squares)
                if self._takes_means():
                    return self._mean.average_rows(median, gaps, columns[part.own_coordinates], are_usable)
                return median
        return None

    def _flatten_last_values(self, changed_names: set[str]) -> None:
        """Let the last values of statistics and small buffers be views of one vector for each dtype and rule."""
        groups: dict[tuple[str, bool], Tensors] = {}
        for name, value in sorted(self._last.items()):
            changes_each_step = name in self._statistics and not self._takes_medians
            if changes_each_step or value.nbytes <= MAX_SMALL_BYTES:
                groups.setdefault((str(value.dtype), self._gets_median(name)), {})[name] = value
        kept = {tuple(flat.names): flat for flat in self._flats if changed_names.isdisjoint(flat.names)}
        self._flats = []
        for (_, gets_median), values in groups.items():
            flat = kept.get(tuple(values))
            if flat is None:
                flat = FlatBuffers(values, self._unrounded if gets_median else None)
                self._last |= flat.view_by_name(flat.last)
                if flat.unrounded is not None:
                    self._unrounded |= flat.view_by_name(flat.unrounded)
            self._flats.append(flat)

    def _gets_median(self, name: str) -> bool:
        uses_medians = self.f > 0 or self._takes_medians
        return uses_medians and name in self._statistics

    def _warn_of_selection(self, rows: Tensors) -> None:
        for name, values in rows.items():
            if name in self._last and values.is_floating_point() and (values[1:] - values[:1]).abs().gt(0).any():
                self._should_warn = False
                log.warning(
                    "the buffer %s differs between the ranks, and does not get their median: pass "
                    "buffers='median' to RobustDDP or RobustReducer for the median, or buffers='select' to "
                    "keep this",
                    name,
                )
                return

    def _list_buffers(self) -> dict[str, Any]:
        return {prefix + key: value for prefix, table in self._tables for key, value in table.items()}

    def _filter_buffers(self, buffers: dict[str, Any], flat_names: Container[str]) -> Tensors:
        """Return the buffers that are agreed one by one."""
        singles = {}
        for name, value in buffers.items():
            if value is None or name in flat_names or name in self.ignored:
                continue
            if self._takes_medians and not value.dtype.is_floating_point:
                continue
            if is_dense(value):
                singles[name] = value
        return singles

    def _find_majority_layouts(self, changes: list[dict[str, Layout]]) -> dict[str, Layout]:
        """Return the dtype and shape of each buffer that any rank has changed, if most ranks have the same ones."""
        layouts = {}
        for name in sorted(set().union(*changes)):
            unchanged = _get_layout(self._last[name]) if name in self._last else None
            ((layout, count),) = Counter(change.get(name, unchanged) for change in changes).most_common(1)
            if layout is not None and 2 * count > len(changes):
                layouts[name] = layout
        return layouts

    def _gather_buffers(self, local: Tensors, layouts: dict[str, Layout]) -> tuple[Tensors, RanksByName]:
        """Return each buffer as (n, *shape), and the ranks that have it in that shape."""
        sizes = [math.prod(shape) * DTYPES[dtype].itemsize for dtype, shape in layouts.values()]
        matches = []
        parts = []
        for (name, layout), size in zip(layouts.items(), sizes, strict=True):
            has_layout = not self._is_swapped and name in local and _get_layout(local[name]) == layout
            matches.append(has_layout)
            if has_layout:
                parts.append(view_as_bytes(local[name]))
            else:
                parts.append(torch.zeros(size, dtype=torch.uint8, device="cpu"))
        flags = torch.tensor(matches, dtype=torch.uint8, device="cpu")
        gathered = gather_on_host(torch.cat([*parts, flags]), self.group, self._device)
        *received, flags = gathered.split_with_sizes([*sizes, len(matches)], 1)
        rows = {
            name: data.flatten().clone().view(DTYPES[dtype]).view(-1, *shape)
            for (name, (dtype, shape)), data in zip(layouts.items(), received, strict=True)
        }
        ranks = {}
        for name, column in zip(layouts, flags.T.tolist(), strict=True):
            ranks[name] = [rank for rank, has_layout in enumerate(column) if has_layout]
        return rows, ranks

    def _combine_statistics(self, rows: Tensors, usable: RanksByName, messages: list[Message]) -> Tensors:
        """Return the medians or means of the running statistics. Those with the same usable ranks take one call."""
        if self._takes_means() and self._mean.is_sharded() and not self._statistics.isdisjoint(rows):
            self._mean.gather_histories(self.group, self._device)
        batches: dict[tuple[int, ...], list[str]] = {}
        for name in rows:
            last = self._last.get(name)
            has_last = last is not None and _get_layout(last) == _get_layout(rows[name][0])
            if self._gets_median(name) and has_last:
                batches.setdefault(tuple(usable[name]), []).append(name)
        medians = {}
        for ranks, names in batches.items():
            last = torch.cat([self._unrounded.get(name, self._last[name]).double().flatten() for name in names])
            joined = torch.cat([rows[name].view(len(rows[name]), -1) for name in names], 1).double()
            sizes = [rows[name][0].numel() for name in names]
            absent = set(range(self.group.size())) - set(ranks)
            with suppress(RowsError):  # no rank is usable: keep the last values
                last = last + aggregate_round(self._median, Shifted(joined, last), absent=absent, audit=False).value
            if self._takes_means() and last.isfinite().all():
                offsets = (joined - last).numpy()
                offsets[list(absent)] = 0
                counts = [message.is_usable and rank in ranks for rank, message in enumerate(messages)]
                last = self._mean.average_rows(last, offsets, self._mean.find_columns(names, sizes), counts)
            for name, median in zip(names, last.split_with_sizes(sizes), strict=True):
                self._unrounded[name] = median
                medians[name] = median.view(rows[name].shape[1:]).to(rows[name].dtype)
        return medians

    def _select_rank_values(self, rows: Tensors, usable: RanksByName, order: list[int]) -> Tensors:
        """Return one rank's value of each buffer. It is the same rank where possible, since buffers belong together.

        The rank that is central for most buffers is preferred, and `order` breaks ties. A buffer without a central rank
        keeps its last agreed value.
        """
        central = {name: self._find_central_ranks(rows[name], usable[name], self._last.get(name)) for name in rows}
        counts = Counter(rank for ranks in central.values() for rank in ranks)
        order = sorted(order, key=lambda rank: -counts[rank])
        choices = {}
        for name, ranks in central.items():
            if ranks:
                choices[name] = rows[name][min(ranks, key=order.index)].clone()
                if 0 not in ranks and self._takes_means():
                    self._warnings.warn_of_bias(name, rows[name][0], choices[name])
            elif name in self._last:
                choices[name] = self._last[name]
        return choices

    def _find_central_ranks(self, rows: Tensor, ranks: list[int], last: Tensor | None) -> list[int]:
        """Return those of the ranks whose buffer lies near that of an honest rank.

        A rank's radius is the distance within which all buffers but f lie. A rank is kept unless its radius exceeds
        MAX_RADIUS_RATIO times that of most ranks. With fewer than 2f + 1 ranks, the last agreed buffer takes the place
        of missing ones.
        """
        if not self.f or not ranks:
            return ranks
        points = rows[ranks]
        if last is not None and _get_layout(last) == _get_layout(rows[0]):
            votes = count_neutral_votes(self._median, self.f, len(ranks), len(rows) - len(ranks))
            if votes:
                points = torch.cat([points, last.expand(votes, *last.shape)])
        if points.is_complex():
            points = torch.view_as_real(points)
        points = points.reshape(len(points), -1)
        points = points[:, (points != points[0]).any(0)].double()
        if not points.numel():
            return ranks
        num_honest = max(1, len(points) - self.f)
        radii = torch.stack([compute_distances(points, point) for point in points]).kthvalue(num_honest, 1).values
        limit = MAX_RADIUS_RATIO * radii.kthvalue(num_honest).values
        near = ((radii <= limit) & radii.isfinite()).tolist()
        return [rank for rank, is_near in zip(ranks, near, strict=False) if is_near]


def _collect_names(flats: list[FlatBuffers]) -> set[str]:
    return set[str]().union(*(flat.names for flat in flats))


def _get_layout(value: Tensor) -> Layout:
    return str(value.dtype), tuple(value.shape)
