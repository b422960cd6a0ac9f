"""The logged metrics of a Trainer as numbers on which ranks can agree.

Lightning reduces a metric over the ranks when it is logged or first read. A rank whose step failed has no such metric,
and would miss that collective operation. So metrics do not communicate; the ranks agree on all of them at once.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Patches
from byzflow_lightning.ddp.scores.metric_receipts import ReceivedValues
from byzflow_lightning.ddp.scores.metric_states import MetricStates
from byzflow_lightning.ddp.scores.monitors import ROBUST, find_monitored_names, strip_step_or_epoch
from byzflow_lightning.reducer.agreement import Numbers, combine_robustly
from byzflow_lightning.reducer.host.copies import JoinedCopy

REDUCTIONS = ("own", "mean", "sum", "max", "min")  # a value's `reduce_fx` with `sync_dist=True`, else "own"
EXCLUDED = "excluded"  # the key by which an excluded rank marks its numbers
COMMUNICATES = "communicates"  # the key by which a rank says that its module has started a collective operation
UNLOGGED = "unlogged"  # the kind that marks a name with `logger=False`


def mark_synced(value: Tensor, *_: Any, **__: Any) -> Tensor:
    """Return the value unchanged. As `sync_dist_fn`, it marks a metric that was logged with `sync_dist=True`."""
    return value


def mark_unsynced(value: Tensor, *_: Any, **__: Any) -> Tensor:
    """Return the value unchanged. As `sync_dist_fn`, it marks a metric that was logged without `sync_dist`."""
    return value


class NewValue(NamedTuple):
    """A result of Lightning on which the ranks have not agreed yet."""

    entry: Any
    names: Sequence[str]
    tensor: Tensor  # which callbacks, schedulers and loggers all hold
    cache: Any  # the object that the entry's next value replaces


class RankValues(NamedTuple):
    """What the ranks have logged under one name. Each dict is by rank, and lacks the excluded ranks."""

    name: str
    reduction: str
    values: dict[int, float]
    weights: dict[int, float]  # the sums of the batch sizes, for the mean of an epoch
    estimates: dict[int, float]  # from each rank's own samples, if torchmetrics has pooled the value
    excluded: list[int]  # the other ranks that have logged it
    is_for_loggers: bool

    @property
    def num_senders(self) -> int:
        return len(self.values) + len(self.excluded)

    def list_own_values(self) -> dict[int, float]:
        """Return what each rank has got from its own samples, if it had any."""
        return {rank: value for rank, value in (self.estimates or self.values).items() if self.weights.get(rank) != 0}


class LoggedMetrics:
    """Combines the values that the ranks' modules log. Lightning does not sync them until the `patches` close.

    The result is Lightning's, over the ranks that are not excluded and, in `fit`, have a finite value. A value without
    `sync_dist` stays on its rank. A monitored "robust/NAME" is the trimmed mean of the ranks' own values.
    """

    def __init__(self, trainer: Any, states: MetricStates, patches: Patches) -> None:
        self.trainer = trainer
        self.states = states
        self.f = states.agreement.f
        self.n = states.agreement.group.size()
        self.is_muted = False  # whether `log` does nothing
        self._tensors: dict[str, Tensor] = {}
        self._started: tuple[list[NewValue], JoinedCopy] = [], JoinedCopy([])
        self.agreed_names: set[str] = set()  # in this step, or at the end of this epoch
        self._received = ReceivedValues(trainer, patches)
        for results in internals.list_result_collections(self.trainer):
            patches.wrap_around(results, "log", self._log_without_sync)

    def _log_without_sync(self, log: Any, *args: Any, sync_dist: bool = False, **options: Any) -> None:
        """Call Lightning's `log` with a marker as its function of sync, so that the value does not communicate.

        A value that is synced over a group of the program's own is left to Lightning.
        """
        if sync_dist and options.get("sync_dist_group") not in (None, dist.group.WORLD):
            log(*args, sync_dist=True, **options)
        elif not self.is_muted:
            marker = mark_synced if sync_dist else mark_unsynced
            log(*args, **options | {"sync_dist": sync_dist, "sync_dist_fn": marker})

    def start_copy(self) -> None:
        """Begin to copy the new values of this step to the host."""
        values = list(self._iter_new_values(on_step=True, synced_only=False))
        self._started = values, JoinedCopy([value.tensor for value in values])

    def _read_numbers(self, values: list[NewValue]) -> list[float]:
        """Return the numbers of all values, with at most one wait for the device."""
        started, copy = self._started
        self._started = [], JoinedCopy([])
        started_ids = {id(value.cache) for value in started}
        rest = [value for value in values if id(value.cache) not in started_ids]
        rest_on_host = JoinedCopy([value.tensor for value in rest]).read()
        on_host = dict(zip([id(value.cache) for value in started + rest], copy.read() + rest_on_host, strict=True))
        return [float(on_host[id(value.cache)].detach()) for value in values]

    def collect_new_values(self, on_step: bool, synced_only: bool = False) -> Numbers:
        """Return the newly logged values as {"KIND NAME": number}.

        KIND is the value's reduction, "weight", "estimate" or UNLOGGED.

        Each value is returned only once. Its tensor is kept, for `write_agreed_values` to fill.
        """
        numbers: dict[str, float] = {}
        self._tensors = {}
        values = list(self._iter_new_values(on_step, synced_only))
        for (entry, names, tensor, cache), value in zip(values, self._read_numbers(values), strict=True):
            vars(entry)[f"agreed on_step={on_step}"] = cache  # a sum that is summed again would grow
            reduction = _get_reduction(entry)
            by_kind = {reduction: value}
            if reduction == "mean" and not on_step:
                by_kind["weight"] = float(entry.cumulated_batch_size)
            if not entry.meta.logger:
                by_kind[UNLOGGED] = 1
            estimate = self._find_estimate(entry, value, reduction, on_step)
            if estimate is not None:
                by_kind["estimate"] = estimate
            for name in names:
                self._tensors[name] = tensor
                self._received.discard_value(name, on_step)
                numbers |= {f"{kind} {name}": number for kind, number in by_kind.items()}
        if numbers and self.states.is_rank_excluded():
            numbers[EXCLUDED] = 1.0
        if numbers and self.states.pooled.has_communicated():
            numbers[COMMUNICATES] = 1.0
        return numbers

    def _find_estimate(self, entry: Any, value: float, reduction: str, on_step: bool) -> float | None:
        """Return this rank's estimate of a logged value, if a metric of torchmetrics computed it over all ranks."""
        if not entry.is_tensor:  # the metric itself was logged, and not a number
            is_pooled = entry.value.dist_sync_on_step or not on_step
            return self.states.estimate_metric(entry.value, value) if is_pooled else None
        is_single_value = on_step or "_epoch_end" in entry.meta.fx
        if is_single_value and reduction != "sum":
            return self.states.find_estimate(value)
        return None

    def _iter_new_values(self, on_step: bool, synced_only: bool) -> Iterator[NewValue]:
        """Yield the single numbers that were logged with a marker, and that `collect_new_values` has not yet taken."""
        results = internals.get_active_results(self.trainer)
        for entry in list((results or {}).values()):
            markers = (mark_synced,) if synced_only else (mark_synced, mark_unsynced)
            if entry.has_reset or entry.meta.sync.rank_zero_only or entry.meta.sync.fn not in markers:
                continue
            tensor, cache = internals.compute_logged_value(results, entry, on_step)
            is_new = vars(entry).get(f"agreed on_step={on_step}") is not cache
            if isinstance(tensor, Tensor) and tensor.numel() == 1 and is_new:
                yield NewValue(entry, internals.list_logged_names(results, entry, on_step), tensor, cache)

    def write_agreed_values(self, rank_numbers: list[Numbers], on_step: bool, has_failed: bool) -> None:
        """Write the agreed values into the collected tensors, and add those that this rank could not log.

        A name that at most f ranks send only reaches the loggers, because attackers may have invented it. `has_failed`
        tells whether any step of this rank has failed so far.
        """
        monitored = find_monitored_names(self.trainer)
        columns = list(_iter_rank_values(rank_numbers, on_step, self.f))
        self.agreed_names.update(column.name for column in columns if column.num_senders > self.f)
        for column in columns:
            if column.num_senders <= self.f:
                self._receive_rare_value(column, on_step)
                continue
            stem = strip_step_or_epoch(column.name)
            self._write_value(column, on_step, has_failed, is_monitored=stem in monitored)
            is_trimmed = ROBUST + stem in monitored and ROBUST + column.name not in self.agreed_names
            if is_trimmed:
                self._add_trimmed_mean(column, on_step, sum(COMMUNICATES in numbers for numbers in rank_numbers))
            is_score = column.reduction == "mean" or column.estimates or is_trimmed or stem in monitored
            if is_score and not on_step and not self.trainer.sanity_checking:
                self.states.log.add_own_values(column.name, column.list_own_values())

    def _write_value(self, column: RankValues, on_step: bool, has_failed: bool, is_monitored: bool) -> None:
        """Give this rank its value under the user's name."""
        invalid = self._find_invalid_ranks(column)
        self.states.log.report_left_out(column.name, column.excluded, invalid)
        kept = {rank: value for rank, value in column.values.items() if rank not in invalid}
        is_synced = column.reduction != "own"
        if is_synced:
            value = _reduce_as_lightning(column, kept, self.n)
        elif self.states.agreement.group.rank() in kept:
            return
        else:  # callbacks decide by "any rank" or "all ranks", which a copy of a value does not change
            value = next(iter(kept.values()), math.nan)
        if column.name in self._tensors:
            _fill_tensor(self._tensors[column.name], value)
        elif is_synced or has_failed:
            self._received.add_value(column.name, value, on_step, column.is_for_loggers, is_for_callbacks=True)
        elif is_monitored:
            self._received.add_value(column.name, value, on_step, is_for_loggers=False, is_for_callbacks=True)

    def _find_invalid_ranks(self, column: RankValues) -> set[int]:
        """Return the ranks with NaN or Inf that a training leaves out. If most have it, the model has diverged."""
        invalid = {rank for rank, value in column.values.items() if not math.isfinite(value)}
        invalid -= {rank for rank, weight in column.weights.items() if weight == 0}
        has_diverged = len(invalid) >= min(self.n - self.f, len(column.values))
        return set() if has_diverged or self.trainer.state.fn != "fit" else invalid

    def _add_trimmed_mean(self, column: RankValues, on_step: bool, num_communicating: int) -> None:
        """Add "robust/NAME". It ignores the batch sizes, which are claims. A sum is n times the trimmed mean."""
        values = list(column.list_own_values().values())
        steers_run = self.trainer.state.fn == "fit" and (self.trainer.training or not on_step)
        if steers_run and not column.estimates:
            self.states.pooled.check_values(column.name, list(filter(math.isfinite, values)), num_communicating)
        value = combine_robustly(values, self.n, self.f, column.reduction)
        self._received.add_value(ROBUST + column.name, value, on_step, column.is_for_loggers, is_for_callbacks=True)

    def _receive_rare_value(self, column: RankValues, on_step: bool) -> None:
        """Give the loggers a synced value that at most f ranks have, such as that of a small group of samples."""
        name = column.name
        is_reserved = name in ("step", "epoch") or name.startswith(ROBUST) or not name.isprintable()
        if column.reduction == "own" or not column.is_for_loggers or is_reserved or name in self.agreed_names:
            return
        if kept := {rank: value for rank, value in column.values.items() if math.isfinite(value)}:
            value = _reduce_as_lightning(column, kept, self.n)
            self._received.add_value(name, value, on_step, is_for_loggers=True, is_for_callbacks=False)


def _iter_rank_values(rank_numbers: list[Numbers], on_step: bool, f: int) -> Iterator[RankValues]:
    counted = {rank: numbers for rank, numbers in enumerate(rank_numbers) if EXCLUDED not in numbers}

    def collect_values(key: str) -> dict[int, float]:
        return {rank: numbers[key] for rank, numbers in counted.items() if key in numbers}

    keys = set().union(*rank_numbers)
    for key in sorted(keys):
        reduction, _, name = key.partition(" ")
        if reduction not in REDUCTIONS:
            continue
        stem, separator, loader = key.partition("/dataloader_idx_")
        has_forked_name = f"{stem}_{'step' if on_step else 'epoch'}{separator}{loader}" in keys
        has_estimates = sum(f"estimate {name}" in numbers for numbers in rank_numbers) > f
        yield RankValues(
            name,
            reduction,
            values=collect_values(key),
            weights=collect_values(f"weight {name}"),
            estimates=collect_values(f"estimate {name}") if has_estimates else {},
            excluded=[rank for rank, numbers in enumerate(rank_numbers) if key in numbers and rank not in counted],
            is_for_loggers=not has_forked_name and f"{UNLOGGED} {name}" not in keys,
        )


def _reduce_as_lightning(column: RankValues, kept: dict[int, float], n: int) -> float:
    """Return the synced value of the ranks that count. A sum keeps its scale if others are left out."""
    weights = {rank: column.weights.get(rank, 1.0) for rank in kept}
    terms = [weight * kept[rank] for rank, weight in weights.items() if weight]  # without samples, a mean is 0 / 0
    if not terms or any(map(math.isnan, terms)):
        return math.nan
    if column.reduction == "max":
        return max(terms)
    if column.reduction == "min":
        return min(terms)
    if column.reduction == "sum":
        return sum(terms) * (column.num_senders / len(kept))
    total_weight = sum(weights.values())
    if len(kept) == n:
        total_weight -= total_weight % n  # Lightning averages the ranks' numbers of samples as integers
    return sum(terms) / total_weight if total_weight else math.nan


def _get_reduction(entry: Any) -> str:
    """Return which of REDUCTIONS a logged value has."""
    if entry.meta.sync.fn is mark_synced and entry.is_tensor:
        return str(entry.meta.reduce_fx.__name__)
    return "own"


def _fill_tensor(tensor: Tensor, value: float) -> None:
    """Write a value into a logged tensor. An integer tensor cannot hold NaN or Inf, and then stays as it is."""
    if not tensor.is_floating_point():
        if not math.isfinite(value):
            return
        value = round(value)
    with torch.inference_mode(tensor.is_inference()):
        tensor.data.fill_(value)
