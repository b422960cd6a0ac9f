"""The round of every server. A host decodes replies as `RoundUpdates`, calls `run_round`, and encodes the result."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from torch import Tensor

from byzflow.aggregation.exclusion import report_state
from byzflow.aggregation.loss_calls import LossCalls
from byzflow.aggregation.model_arrays import is_floating
from byzflow.aggregation.monitor import Observation
from byzflow.aggregation.monitor_sample import sample_updates
from byzflow.aggregation.round_runner import Findings, RoundRunner
from byzflow.aggregation.round_updates import Arrays, Changes, RoundUpdates
from byzflow.aggregation.running_statistics import RunningStatistics
from byzflow.aggregation.server_loss import MAP_LOSSES
from byzflow.engine.result import Aggregation
from byzflow.errors import NotEnoughSenders, RowsError
from byzflow.registry.auto import skip_filters


def run_round(runner: RoundRunner, updates: RoundUpdates) -> RoundResult:
    """Aggregate one round, and judge its senders. A round without a usable update changes no state."""
    senders = updates.senders
    runner.raised_f = 0
    loss_calls = LossCalls(runner)
    statistics = RunningStatistics(runner, updates)
    try:
        extras = _collect_extras(runner, updates, statistics, loss_calls)
        step = updates.aggregate(extras)
    except (NotEnoughSenders, RowsError) as error:
        return skip_round(runner, updates, error)
    runner.adopt_raised_f(step)
    loss_calls.log_cost()
    _keep_arrays_nonnegative(runner, step, updates.origin)
    rejected = {row: updates.describe_fault(row) for row in step.rejected}
    accepted = [row for row in range(len(senders)) if row not in rejected]
    observation = updates.observe(accepted) if runner.needs_audit else None
    runner.record_step(step, senders, observation)
    return RoundResult(
        step=step,
        rejected=rejected,
        findings=runner.judge_nodes([*senders, *updates.missing]),
        weights=_sum_by_sender(senders, step.weights, accepted),
        distances=_sum_by_sender(senders, step.distances, accepted),
        statistics=statistics.finish_round(step),
        observation=observation,
    )


def skip_round(runner: RoundRunner, updates: RoundUpdates, error: Exception) -> RoundResult:
    """Return the result of a round in which the model stays as it is."""
    faults = map(updates.describe_fault, range(len(updates.senders)))
    rejected = {row: fault for row, fault in enumerate(faults) if fault}
    return RoundResult(None, rejected, runner.judge_nodes([*updates.senders, *updates.missing]), problem=str(error))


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


def _collect_extras(
    runner: RoundRunner, updates: RoundUpdates, statistics: RunningStatistics, loss_calls: LossCalls
) -> dict[str, Any]:
    """Return the aggregator's state and its loss. That loss first chooses the statistics of all candidate models."""
    may_raise_f = updates.start and skip_filters(runner.operator).declare_traits().raises_f
    if runner.server_loss is None or not updates.senders:
        extras = runner.collect_extras(updates.senders)
        if may_raise_f and updates.senders:
            extras["statistics_norms"] = statistics.measure_norms()
            extras["model_norm"] = _estimate_model_norm(updates)
        return extras
    updates.call_with_loss(statistics.validate_mean, lambda changes: updates.make_loss(loss_calls, changes)({}))
    changes = statistics.average_changes()
    extras = runner.collect_extras(updates.senders, updates.make_loss(loss_calls, changes))
    if may_raise_f:
        extras["model_norm"] = _estimate_model_norm(updates)
    if runner.pool is not None and MAP_LOSSES in runner.operator.accepts:
        make_model = updates.make_loss(lambda model: model, changes)
        extras[MAP_LOSSES] = lambda calls: loss_calls.compute_losses(call(make_model) for call in calls)
    return extras


def _estimate_model_norm(updates: RoundUpdates) -> float:
    """Return the norm of the sent weights, from a sample of them; 0 if the replies are differences."""
    weights = [array for name, array in updates.origin.items() if name not in updates.buffers and is_floating(array)]
    size = sum(math.prod(array.shape) for array in weights)
    if not size:
        return 0.0
    sample, _ = sample_updates([weights])
    return math.hypot(*sample[np.isfinite(sample)].tolist()) * math.sqrt(size / sample.size)


def _keep_arrays_nonnegative(runner: RoundRunner, step: Aggregation, origin: Arrays) -> None:
    """Undo the stretch in each nonnegative array that only it would make negative, such as Adam's second moments."""
    stretch = report_state(runner.operator, step.state).stretch
    if stretch <= 1 or not origin:
        return
    for name, change in step.value.items():
        start = origin[name]
        if 0 in start.shape or start.min() < 0:
            continue
        is_overshot = (-change > start) & (-change / stretch <= start)
        if is_overshot.any():
            change /= stretch


def _sum_by_sender(senders: Sequence[Any], values: Tensor | None, rows: Sequence[int]) -> dict[Any, float]:
    """Return the weights or distances of these rows by sender. A node that was asked twice gets the sum."""
    if values is None:
        return {}
    numbers = values.tolist()
    totals: dict[Any, float] = {}
    for row in rows:
        totals[senders[row]] = totals.get(senders[row], 0.0) + numbers[row]
    return totals
