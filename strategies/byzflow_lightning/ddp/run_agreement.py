"""Agreement of the ranks of a Trainer on all that controls its run: metrics, learning rates and its end."""

import math
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any

import torch.distributed as dist

from byzflow.errors import ByzflowError
from byzflow_lightning import internals
from byzflow_lightning.ddp.hooks import Method, Patches
from byzflow_lightning.ddp.loading.stream_cursor import StreamCursor
from byzflow_lightning.ddp.requeue import Requeue
from byzflow_lightning.ddp.scores.metric_states import MetricStates
from byzflow_lightning.ddp.scores.metrics import LoggedMetrics
from byzflow_lightning.ddp.termination import Termination
from byzflow_lightning.reducer.agreement import Numbers, Topic, combine_robustly
from byzflow_lightning.reducer.reducer_rule import ReducerRule

HAS_METRICS = "torchmetrics"  # the key by which a rank says that its module has any
STREAM_START = "stream start"


class RunAgreement:
    """Replaces the communication of Lightning's metrics and of torchmetrics, until its `patches` close."""

    def __init__(self, trainer: Any, f: int, group: dist.ProcessGroup, rule: ReducerRule, cursor: StreamCursor) -> None:
        self.trainer, self.f, self.n = trainer, f, group.size()
        self.patches = Patches()
        self._states = MetricStates(trainer, f, group, rule)
        self.patches.callback(self._states.release)
        self.logged = LoggedMetrics(trainer, self._states, self.patches)
        self.agreement = self._states.agreement
        self.pooled = self._states.pooled
        self._cursor = cursor
        self.stream_starts = [0] * self.n  # of each rank's cursor, so that one rank can save them alone
        self.termination = Termination(trainer, self.patches)
        self.requeue = Requeue(trainer, self.patches)
        self._last_lrs: Numbers = {}
        self._sends_states = True  # before the next backward pass; all ranks have the same value
        self._wants_to_stop = self._has_failed = False
        self._evaluation_error: Exception | None = None  # since the last agreement
        for owner, name in internals.list_epoch_ends(trainer):
            self.patches.wrap(owner, name, self._agree_before_callbacks)

    def _agree_before_callbacks(self, method: Method) -> None:
        self.agree_on_epoch()
        method()

    def agree_on_epoch(self) -> None:
        """Agree only on the logged values of an epoch. Callbacks end it before the module does, and may read them."""
        rank_numbers = self.agreement.exchange(self.logged.collect_new_values(on_step=False))
        self.logged.write_agreed_values(rank_numbers, on_step=False, has_failed=self._has_failed)

    def note_failure(self, evaluation_error: Exception | None = None) -> None:
        """Note a missed step. Its error is raised later outside of `fit`, or if nearly all ranks have one."""
        self._has_failed = True
        self._evaluation_error = self._evaluation_error or evaluation_error
        self._states.clear_cached_results()

    def has_signal(self) -> bool:
        """Return whether this rank has got SIGTERM, or a signal to requeue that it has not answered yet."""
        return bool(self.termination.make_claim() or self.requeue.make_claim())

    def stop_if_terminated(self) -> None:
        """Raise Lightning's SIGTERMException now if any rank has got SIGTERM. Every rank must call this."""
        self.termination.stop_if_claimed(self.agreement.exchange(self.termination.make_claim()))
        if self.trainer.received_sigterm:
            self.termination.raise_if_unanswered()

    def agree_on_metrics(self, on_step: bool) -> None:
        """Agree on newly logged metrics, learning rates and the decision to stop. Every rank must call this."""
        trainer = self.trainer
        groups = {
            f"lr {k}/{i}": group
            for k, optimizer in enumerate(trainer.optimizers if on_step else ())
            for i, group in enumerate(optimizer.param_groups)
            if isinstance(group.get("lr"), float)
        }
        error, self._evaluation_error = self._evaluation_error, None
        rank_numbers = self.agreement.exchange(
            self.logged.collect_new_values(on_step)
            | {key: float(group["lr"]) for key, group in groups.items()}
            | {"stop": float(trainer.should_stop or self._wants_to_stop), "failed": float(error is not None)}
            | {HAS_METRICS: float(bool(self._states.metrics))}
            | ({STREAM_START: self._cursor.start} if self._cursor.start else {})
            | self.termination.make_claim()
            | self.requeue.make_claim()
        )
        starts = (numbers.get(STREAM_START, 0) for numbers in rank_numbers)
        self.stream_starts[:] = [int(start) if 0 < start < sys.maxsize else 0 for start in starts]
        # The hooks that begin an epoch may add the first metric.
        self._sends_states = not on_step or any(numbers.get(HAS_METRICS) for numbers in rank_numbers)
        self.termination.stop_if_claimed(rank_numbers)
        self.requeue.note_claims(rank_numbers)
        stops = self._agree_on_number(rank_numbers, "stop", "max") > 0
        self._wants_to_stop = bool(trainer.should_stop or self._wants_to_stop) and not stops
        trainer.should_stop = stops  # if one rank left the epoch alone, all others would wait for it
        if trainer.state.fn != "fit":
            _raise_for_missing_batches(error, rank_numbers)
        if error is not None and self._agree_on_number(rank_numbers, "failed", "min") > 0:
            raise error  # all ranks fail, so the error is in the program
        for key, group in groups.items():
            if math.isfinite(lr := self._agree_on_number(rank_numbers, key, "min")):
                group["lr"] = self._last_lrs[key] = lr
        self.logged.write_agreed_values(rank_numbers, on_step, self._has_failed)

    def _agree_on_number(self, rank_numbers: list[Numbers], key: str, reduction: str) -> float:
        values = [numbers[key] for numbers in rank_numbers if key in numbers]
        last = self._last_lrs.get(key)
        return combine_robustly(values, self.n, self.f, reduction, last) if len(values) > self.f else math.nan

    def agree_on_evaluation_step(self) -> None:
        """Agree on values that a validation or test step has logged with `on_step` and `sync_dist`, if any."""
        self.termination.stop_if_overdue()
        self.requeue.run_if_overdue()
        if numbers := self.logged.collect_new_values(on_step=True, synced_only=True):
            rank_numbers = self.agreement.exchange(numbers, Topic.EVALUATION_STEP)
            self.logged.write_agreed_values(rank_numbers, on_step=True, has_failed=False)

    def end_step_or_epoch(self) -> None:
        """Forget which numbers were computed and logged, once all of them are agreed on."""
        self.logged.agreed_names.clear()
        self._states.estimates.clear()
        self._states.log.compare_ranks()

    def send_metric_states(self) -> None:
        """Send this rank's state of each metric that another rank computes. Every rank must call this."""
        if self._sends_states:
            self.agreement.exchange({})

    def limit_metric_requests(self) -> AbstractContextManager[None]:
        """Within a training step, leave a new metric to torchmetrics unless a failed rank would send its state."""
        is_served = self._sends_states or not self.trainer.lightning_module.automatic_optimization
        return internals.override_attributes(self._states, is_served=is_served)

    @contextmanager
    def exclude_from_metrics(self) -> Iterator[None]:
        """Keep a step out of the logged metrics and of torchmetrics, because its batch is a repeated one."""
        with internals.override_attributes(self.logged, is_muted=True), ExitStack() as stack:
            for metric in self._states.metrics.values():
                stack.enter_context(internals.discard_updates(metric))
            yield


def _raise_for_missing_batches(error: Exception | None, rank_numbers: list[Numbers]) -> None:
    """End `validate` or `test` on all ranks if any has missed a batch: a score of the other samples would be wrong."""
    if error is not None:
        raise error
    failed = [rank for rank, numbers in enumerate(rank_numbers) if numbers.get("failed")]
    if failed:
        raise ByzflowError(f"rank {failed[0]} failed in a batch, so the scores would lack samples: see its error")
