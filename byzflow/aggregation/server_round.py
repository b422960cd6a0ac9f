"""The round of every server. A host decodes replies as `RoundUpdates`, calls `run_round`, and encodes the result."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from types import MappingProxyType
from typing import Any, TypeVar

from torch import Tensor

from byzflow.aggregation.loss_calls import LossCalls
from byzflow.aggregation.model_arrays import find_counters, find_statistics, find_variances
from byzflow.aggregation.monitor import Observation
from byzflow.aggregation.round_runner import Findings, RoundRunner
from byzflow.aggregation.running_statistics import Changes, RunningStatistics, read_changes
from byzflow.aggregation.server_loss import MAP_LOSSES, Loss
from byzflow.engine.result import Aggregation
from byzflow.errors import NotEnoughSenders, RowsError

Arrays = Mapping[Any, Any]
Result = TypeVar("Result")


def run_round(runner: RoundRunner, updates: RoundUpdates) -> RoundResult:
    """Aggregate one round, and judge its senders. A round without a usable update changes no state."""
    senders = updates.senders
    loss_calls = LossCalls(runner)
    try:
        statistics = _read_statistics(runner, updates)
        extras = _collect_extras(runner, updates, statistics, loss_calls)
        step = updates.aggregate(extras)
    except (NotEnoughSenders, RowsError) as error:
        return skip_round(runner, updates, error)
    loss_calls.log_cost()
    _keep_arrays_nonnegative(runner, step, updates.origin)
    rejected = _describe_faults(updates, step.rejected)
    accepted = [row for row in range(len(senders)) if row not in rejected]
    observation = updates.observe(accepted)
    runner.record_step(step, senders, observation)
    return RoundResult(
        step=step,
        rejected=rejected,
        findings=runner.judge_nodes([*senders, *updates.missing]),
        weights=_sum_by_sender(senders, step.weights, accepted),
        distances=_sum_by_sender(senders, step.distances, accepted),
        statistics=_average_statistics(runner, statistics, step),
        observation=observation,
    )


def skip_round(runner: RoundRunner, updates: RoundUpdates, error: Exception) -> RoundResult:
    """Return the result of a round in which the model stays as it is."""
    faults = _describe_faults(updates, range(len(updates.senders)))
    rejected = {row: fault for row, fault in faults.items() if fault}
    return RoundResult(None, rejected, runner.judge_nodes([*updates.senders, *updates.missing]), problem=str(error))


class RoundUpdates(ABC):
    """The well-formed updates of one round, one a row. The methods are the hooks in which the hosts differ.

    Attributes
    ----------
    senders, missing : the sender of each row, and a peer's neighbours that have sent nothing.
    models : the arrays that each sender has sent.
    start : the model that the senders received; empty if it is unknown.
    buffers : the arrays among which BatchNorm's statistics get a clipped mean; empty if they stay medians.
    buffer_f : the number of senders that must not decide a buffer.
    sizes, member_sizes, examples : as in `RunningStatistics`.
    """

    senders: Sequence[Any]
    missing: Sequence[Any] = ()
    models: Sequence[Arrays] = ()
    start: Arrays = MappingProxyType({})
    buffers: Collection[Any] = ()
    buffer_f = 0
    sizes: Sequence[float] = ()
    member_sizes: Sequence[float] = ()
    examples: Sequence[float] = ()

    @property
    def origin(self) -> Arrays:
        """The arrays of a sender that changes nothing; empty if those are zero."""
        return self.start

    @abstractmethod
    def aggregate(self, extras: dict[str, Any]) -> Aggregation:
        """Call `aggregate_round`: here or on a pool, and for the whole model or for each of its parts."""

    @abstractmethod
    def make_loss(self, server_loss: Loss, statistics: Changes) -> Loss:
        """Return the function from an update to the loss of the next model, whose statistics change like this."""

    @abstractmethod
    def observe(self, rows: Sequence[int]) -> Observation | None:
        """Return these rows for the monitor, with the result of `sample_updates`; None without a monitor."""

    @abstractmethod
    def describe_fault(self, row: int) -> str:
        """Return where an update has NaN or Inf, or "" if it is finite."""

    def call_with_loss(self, call: Callable[[Loss], Result], loss: Loss) -> Result:
        """Return `call(loss)`. A host whose loss can fail midway repeats the call."""
        return call(loss)


@dataclass(frozen=True)
class RoundResult:
    """The aggregate of the weights, and the changes of the statistics. Without a `step`, `problem` says why."""

    step: Aggregation | None
    rejected: dict[int, str]
    """The fault of each rejected row."""
    findings: Findings
    weights: dict[Any, float] = field(default_factory=dict)
    distances: dict[Any, float] = field(default_factory=dict)
    statistics: Changes = field(default_factory=dict)
    observation: Observation | None = None
    problem: str = ""


def _read_statistics(runner: RoundRunner, updates: RoundUpdates) -> RunningStatistics | None:
    if not updates.buffers or not updates.senders:
        return None
    examples = [updates.start] if updates.start else updates.models
    counters = find_counters(examples[0])
    names = [name for name in find_statistics(*examples) if name in updates.buffers and name not in counters]
    if not names:
        return None
    changed = names + [name for name in counters if name in updates.buffers]
    origin = updates.origin
    return RunningStatistics(
        senders=updates.senders,
        changes=[read_changes(model, origin, changed) for model in updates.models],
        sizes=updates.sizes,
        start=read_changes(updates.start, {}, names),
        counters=counters,
        variances=find_variances(updates.start),
        f=updates.buffer_f,
        trusted=runner.trusted,
        tolerates_minority=runner.tolerates_minority,
        member_sizes=updates.member_sizes,
        examples=updates.examples,
        may_be_outvoted=runner.may_be_outvoted,
    )


def _collect_extras(
    runner: RoundRunner, updates: RoundUpdates, statistics: RunningStatistics | None, loss_calls: LossCalls
) -> dict[str, Any]:
    """Return the aggregator's state and its loss. That loss first chooses the statistics of all candidate models."""
    if runner.server_loss is None or not updates.senders:
        return runner.collect_extras(updates.senders)
    changes: Changes = {}
    if statistics is not None:
        excluded = runner.list_exclusions(updates.senders)
        validate = partial(statistics.validate_mean, excluded)
        updates.call_with_loss(validate, lambda changes: updates.make_loss(loss_calls, changes)({}))
        changes = statistics.average_changes(excluded)
    extras = runner.collect_extras(updates.senders, updates.make_loss(loss_calls, changes))
    if runner.loss_pool is not None and MAP_LOSSES in runner.operator.accepts:
        make_model = updates.make_loss(lambda model: model, changes)
        extras[MAP_LOSSES] = lambda calls: loss_calls.compute_losses(call(make_model) for call in calls)
    return extras


def _keep_arrays_nonnegative(runner: RoundRunner, step: Aggregation, origin: Arrays) -> None:
    """Undo the stretch in each nonnegative array that only it would make negative, such as Adam's second moments."""
    stretch = step.state.get(runner.operator.parts[-1]._stretch_state)
    if not stretch or not origin:
        return
    for name, change in step.value.items():
        start = origin[name]
        if 0 in start.shape or start.min() < 0:
            continue
        is_overshot = (-change > start) & (-change / stretch <= start)
        if is_overshot.any():
            change /= stretch


def _describe_faults(updates: RoundUpdates, rows: Sequence[int]) -> dict[int, str]:
    return {row: updates.describe_fault(row) for row in rows}


def _average_statistics(runner: RoundRunner, statistics: RunningStatistics | None, step: Aggregation) -> Changes:
    if statistics is None:
        return {}
    senders = statistics.senders
    unused = {*runner.list_exclusions(senders), *(senders[row] for row in step.rejected)}
    return statistics.finish_round(unused, step.value, runner.is_outvoted)


def _sum_by_sender(senders: Sequence[Any], values: Tensor | None, rows: Sequence[int]) -> dict[Any, float]:
    """Return the weights or distances of these rows by sender. A node that was asked twice gets the sum."""
    if values is None:
        return {}
    numbers = values.tolist()
    totals: dict[Any, float] = {}
    for row in rows:
        totals[senders[row]] = totals.get(senders[row], 0.0) + numbers[row]
    return totals
