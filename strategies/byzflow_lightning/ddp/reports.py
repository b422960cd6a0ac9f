"""Metrics and summaries of the robust reductions of a Trainer. `FaultLog` reports single faults."""

import math
from logging import INFO, WARNING, getLogger
from typing import Any

import torch

from byzflow_lightning import internals
from byzflow_lightning.reducer.faults.fault_log import count_unusual, log_verdict
from byzflow_lightning.reducer.robust_reducer import RobustReducer
from byzflow_lightning.reducer.step_audit import DATA_ENDED, Record, StepAudit, count_excused

log = getLogger("byzflow_lightning")
BAR_KEY = "robust/suspects"
# Divided by the root of the steps, this is 3.5 standard errors of a share among 4 ranks.
MAX_CHANCE_DEFICIT = 2.0


class AuditLogger:
    """Reports of one run of a Trainer. Rank 0 alone writes to the log."""

    _counts: tuple[int, int] | None = None  # of suspects and unusual ranks, in the last step

    def __init__(self, reducer: RobustReducer, module: Any) -> None:
        self.reducer, self.module = reducer, module

    def log_step(self, audit: StepAudit, optimizer: Any = None) -> None:
        """Give the audit to the loggers in steps that they record, after a rejection, and if a count changes.

        The progress bar has the number of suspects, unless it is 0.
        """
        module, trainer = self.module, self.module.trainer
        fault_log = self.reducer.fault_log
        suspects = len(fault_log.training.suspects)
        unusual = count_unusual(fault_log)
        has_changed = (suspects, unusual) != (self._counts or (0, 0))
        if has_changed or self._counts is None:  # from the first step: EarlyStopping hangs if only rank 0 has a metric
            trainer.callback_metrics[BAR_KEY] = torch.tensor(float(suspects), device="cpu")
            trainer.callback_metrics["robust/unusual"] = torch.tensor(float(unusual), device="cpu")
        self._counts = (suspects, unusual)
        if has_changed and suspects:
            trainer.progress_bar_metrics[BAR_KEY] = suspects
        elif has_changed:
            trainer.progress_bar_metrics.pop(BAR_KEY, None)
        is_recorded = (trainer.global_step + 1) % max(1, trainer.log_every_n_steps) == 0
        rejected = len(audit.rejected) - len(count_excused(audit, DATA_ENDED))
        if not (rejected or is_recorded or has_changed):
            return  # a call of `log` takes longer than the whole reduction of a small model
        indices = [k for k, other in enumerate(trainer.optimizers) if other is optimizer]
        prefix = f"robust/{indices[0]}/" if indices and len(trainer.optimizers) > 1 else "robust/"
        values = {f"{prefix}weight/{rank}": weight for rank, weight in enumerate(audit.weights)}
        values |= {f"{prefix}seconds": audit.seconds, f"{prefix}skipped": float(audit.skipped)}
        values |= {f"{prefix}rejected": rejected, f"{prefix}suspects": suspects, "robust/unusual": unusual}
        record = self.reducer.record  # loggers miss most single steps
        values["robust/rejected_total"] = record.rejected.total() - count_excused(record, DATA_ENDED).total()
        values["robust/clipped_total"] = fault_log.training.clipped_steps.total()
        # Lightning would send each number to the device and back, with two waits.
        tensors = {name: torch.tensor(float(value), device="cpu") for name, value in values.items()}
        with internals.log_as_training_step(module):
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
    if count_excused(record, DATA_ENDED):  # that explains unequal weights
        return False
    weights = record.weights.values()
    min_share = 1 - MAX_CHANCE_DEFICIT / math.sqrt(record.weighed)
    return min(weights) < min_share * sum(weights) / len(weights)
