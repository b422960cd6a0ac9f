"""Whether NaN or Inf in a deferred aggregation is an overflow, for which every rank's GradScaler skips the step."""

import math
from typing import Any

from byzflow_lightning.reducer.exchange.gradient_buffer import GradientBuffer
from byzflow_lightning.reducer.exchange.loss_scale import MIN_PLAUSIBLE_SCALE
from byzflow_lightning.reducer.exchange.rank_history import list_excluded_rows
from byzflow_lightning.reducer.exchange.reduction import Reduction
from byzflow_lightning.reducer.faults.reduction_monitor import OVERFLOW
from byzflow_lightning.reducer.reducer_rule import ReducerRule
from byzflow_lightning.reducer.step_audit import StepAudit, rejects_all_ranks


def judge_overflow(buffer: GradientBuffer, audit: StepAudit, rule: ReducerRule, scaler: Any) -> Reduction:
    """Return the reduction of gradients that a GradScaler has scaled."""
    may_overflow = buffer.scale > MIN_PLAUSIBLE_SCALE
    skip_reason = ""
    if audit.rejected and not rejects_all_ranks(audit):
        audit, may_lower = _pass_overflow_to_scaler(buffer, audit, rule, scaler)
        may_overflow &= may_lower
        skip_reason = OVERFLOW if rejects_all_ranks(audit) else ""
    blocks = audit.skipped and not rejects_all_ranks(audit)  # the scaler itself skips a step with Inf
    return Reduction(audit, buffer.group, buffer, buffer.parameters, blocks, buffer.scale, may_overflow, skip_reason)


def _pass_overflow_to_scaler(
    buffer: GradientBuffer, audit: StepAudit, rule: ReducerRule, scaler: Any
) -> tuple[StepAudit, bool]:
    """Write Inf if every rank's scaler must skip the step. Return its audit, and whether the scale may fall."""
    f = rule.withstands(buffer.group.size())
    ranks = set(audit.rejected) - buffer.absent - rule.monitor.excluded_rows
    is_majority = 2 * len(ranks) > buffer.group.size()
    # A minority lowers the scale only while it or the scaled aggregate exceeds 1, far above any underflow.
    may_lower = is_majority or buffer.scale > 1 or bool(buffer.recv_buffer[: buffer.d].norm(math.inf) > 1)
    if rule.auto is None or not f:
        if may_lower and ranks and len(audit.rejected) > f:
            buffer.fill_grads_with_inf()
        return audit, may_lower
    ranks -= list_excluded_rows(rule.aggregator, buffer.state).keys()
    if not may_lower:
        if buffer.overflows.restore_scale(ranks, buffer.scale, f, scaler):
            buffer.fill_grads_with_inf()
    elif buffer.overflows.add_overflow(ranks, buffer.scale, f):
        audit = buffer.skip_step()
    return audit, may_lower
