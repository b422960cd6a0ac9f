"""The monitor of real ranks, for simulated workers: it has all their gradients, and exchanges nothing."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from byzflow import Aggregation, Operator
from byzflow.verdicts.verdict import Verdict
from byzflow_lightning.reducer.exchange.reduction import Reduction
from byzflow_lightning.reducer.faults.evidence import load_evidence, save_evidence
from byzflow_lightning.reducer.faults.fault_log import FaultLog, judge_ranks, simulate_ranks
from byzflow_lightning.reducer.faults.rank_statistics import choose_sketch_width
from byzflow_lightning.reducer.faults.reduction_monitor import (
    WEIGH_EVERY_STEPS,
    AggregationEvidence,
    ReductionMonitor,
    list_waiting_jumps,
)
from byzflow_lightning.reducer.step_audit import NO_BATCH, NONFINITE, StepAudit, create_record

# Of a momentum in float32. A smaller gradient cannot be recovered from it.
MAX_ROUNDING_RATIO = 1e-5


class WorkerMonitor(ReductionMonitor):
    """Reports worker k as rank k. Call `run_round` for each aggregation, and `end_step` after each batch."""

    def __init__(self, aggregator: Operator, n: int, momentum: float, device: torch.device) -> None:
        super().__init__(FaultLog(), (), audit=True)
        simulate_ranks(self.fault_log, n, device)
        self.ranks = list(range(n))
        self.set_aggregator(aggregator)
        self._rejected_steps = 0
        self._evidence[n] = AggregationEvidence(n, n * choose_sketch_width(n), 0)
        self._record = create_record(aggregator)
        self._momentum = momentum
        if self._histories is None:  # else it gets the gradients, and not their momenta
            self._memory_steps = self._record._memory_steps = max(self._memory_steps, round(1 / (1 - momentum)))
        self._last_sketches = torch.zeros((), device="cpu")
        self._audit: StepAudit | None = None
        self._idle: Collection[int] = ()

    def run_round(
        self, aggregate: Callable[..., Aggregation], aggregator: Operator, rows: Any, *, audit: bool, **options: Any
    ) -> Aggregation:
        """Return the result of `aggregate`. It has weights only with `audit`, although the monitor may need them."""
        weighs = aggregator.kind == "span" or (self._record.steps + 1) % WEIGH_EVERY_STEPS == 0
        sample = self.start_sample(rows)
        result = aggregate(aggregator, rows, audit=audit or weighs, **options)
        self.note_aggregation(aggregator, sample, result)
        weights = () if result.weights is None else tuple(result.weights.tolist())
        self._audit = StepAudit(result.operator, weights, result.rejected, result.votes)
        return result if audit else replace(result, weights=None)

    def end_step(self, step: int, idle: Collection[int], has_loss_scale: bool) -> None:
        """Report the faults of a batch. The `idle` workers have returned no loss."""
        audit = self._audit or StepAudit.of_none(len(self.ranks))
        self._audit = None
        self._idle = idle
        self.fault_log.step = step
        self.end_reduction(Reduction(audit, None, may_overflow=has_loss_scale), "")
        self._record.add(audit)

    def state_dict(self) -> dict[str, Any]:
        return {"evidence": save_evidence(self.fault_log, self._record)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        load_evidence(self.fault_log, state.get("evidence"), self._record)

    def judge(self) -> Verdict | None:
        min_ranks = 3 if self._histories is None else 2
        return judge_ranks(self.fault_log, self._record, jumps=list_waiting_jumps(self), min_compared_ranks=min_ranks)

    def _gather_claims(self, own_cause: str, group: Any) -> Sequence[str]:
        return [NO_BATCH if worker in self._idle else NONFINITE for worker in self.ranks]

    def _gather_table(self, group: Any) -> Tensor:
        """Return the sketches of the gradients. In a momentum, one rare sample would look like a lasting fault."""
        n = len(self.ranks)
        distances, part = self._evidence[n].pop_step()
        sketches = part.view(n, -1).double()
        gradients = sketches - self._momentum * self._last_sketches
        if not distances.isnan().all() or sketches.any():  # else the step was skipped
            self._last_sketches = sketches.where(sketches.isfinite(), self._last_sketches)
        if self._momentum:  # the norms of the sketches replace them
            distances = torch.full_like(distances, torch.nan)
            gradients[gradients.norm(dim=1) < MAX_ROUNDING_RATIO * sketches.norm(dim=1)] = torch.nan
        return torch.cat([distances.double()[:, None], gradients], 1)
