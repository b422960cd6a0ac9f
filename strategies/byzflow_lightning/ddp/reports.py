"""Metrics and summaries of the robust reductions of a Trainer. `FaultLog` reports single faults."""

from __future__ import annotations

import math
from logging import INFO, WARNING, getLogger
from typing import Any

import torch

from byzflow_lightning import internals
from byzflow_lightning.reducer.faults.fault_log import count_suspects, log_verdict
from byzflow_lightning.reducer.robust_reducer import RobustReducer
from byzflow_lightning.reducer.step_audit import Record, StepAudit

log = getLogger("byzflow_lightning")
MAX_CHANCE_DEFICIT = 2.0  # of a healthy rank's share, times the root of the steps: 3.5 standard errors among 4 ranks


class AuditLogger:
    """Reports of one run of a Trainer. Rank 0 alone writes to the log."""

    def __init__(self, reducer: RobustReducer, module: Any) -> None:
        self.reducer, self.module = reducer, module

    def log_step(self, audit: StepAudit, optimizer: Any = None) -> None:
        """Give the audit to the loggers in steps that they record, and whenever a rank is rejected."""
        module, trainer = self.module, self.module.trainer
        if not audit.rejected and (trainer.global_step + 1) % max(1, trainer.log_every_n_steps):
            return  # a call of `log` takes longer than the whole reduction of a small model
        indices = [k for k, other in enumerate(trainer.optimizers) if other is optimizer]
        prefix = f"robust/{indices[0]}/" if indices and len(trainer.optimizers) > 1 else "robust/"
        values = {f"{prefix}weight/{rank}": weight for rank, weight in enumerate(audit.weights)}
        values |= {f"{prefix}seconds": audit.seconds, f"{prefix}skipped": float(audit.skipped)}
        # Lightning would send each number to the device and back, with two waits.
        tensors = {name: torch.tensor(value, device="cpu") for name, value in values.items()}
        rejected = torch.tensor(float(len(audit.rejected)), device="cpu")
        suspects = torch.tensor(float(count_suspects(self.reducer.fault_log)), device="cpu")
        with internals.log_as_training_step(module):
            module.log(f"{prefix}rejected", rejected, prog_bar=True, rank_zero_only=True)
            module.log(f"{prefix}suspects", suspects, prog_bar=True, rank_zero_only=True)
            module.log_dict(tensors, rank_zero_only=True)

    def log_epoch_summary(self, f: int) -> None:
        trainer = self.module.trainer
        if trainer.is_global_zero and (line := self.reducer.record.line(f)):
            log.warning("epoch %d: so far %s", trainer.current_epoch, line)

    def log_verdict(self) -> None:
        trainer = self.module.trainer
        if trainer.is_global_zero and trainer.state.fn == "fit":
            verdict = self.reducer.__verdict__()
            if line := self.reducer.record.least_weights():
                has_findings = verdict is not None and bool(verdict.findings)
                log.log(WARNING if has_findings or _has_low_weight(self.reducer.record) else INFO, line)
            log_verdict(verdict)


def _has_low_weight(record: Record) -> bool:
    """Return whether a rank's mean weight is lower than chance explains. A small fault may show only there."""
    weights = record.weights.values()
    min_share = 1 - MAX_CHANCE_DEFICIT / math.sqrt(record.weighed)
    return min(weights) < min_share * sum(weights) / len(weights)
