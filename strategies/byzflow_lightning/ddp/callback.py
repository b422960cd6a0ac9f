"""Robust data-parallel training as a callback, for a Trainer with a strategy for DDP or FSDP."""

from __future__ import annotations

from collections.abc import Iterable
from os import PathLike
from typing import Any

from byzflow import Operator
from byzflow.common.deprecation import accept_old_arguments
from byzflow.common.old_pickles import make_setstate
from byzflow.errors import SpecError
from byzflow.verdicts.verdict import Verdict
from byzflow_lightning.ddp.checks import check_single_device_fit, check_strategy, is_single_device, lacks_other_ranks
from byzflow_lightning.ddp.metrics import MetricRule
from byzflow_lightning.ddp.spawned_results import register_callback
from byzflow_lightning.ddp.strategy import MAX_ERRORS, RobustRanks
from byzflow_lightning.ddp.subclasses import convert_launcher, convert_strategy
from byzflow_lightning.packages import Callback
from byzflow_lightning.reducer.buffers import BufferRule
from byzflow_lightning.reducer.checks import check_choice, check_positive_int
from byzflow_lightning.reducer.collectives import Trust
from byzflow_lightning.reducer.replicas.replica_check import COMPARE_EVERY
from byzflow_lightning.reducer.robust_reducer import RobustReducer


class RobustDDP(Callback):
    """Callback for DDP training with up to f malicious or broken ranks, or FSDP training with f broken ones.

        Trainer(strategy="ddp", devices=4, callbacks=[RobustDDP("auto", f=1)])  # or "fsdp", or ModelParallelStrategy()

    It turns a DDPStrategy into a `RobustDDPStrategy`, and others alike. That protects gradients, buffers, learning
    rates, and the metrics by which callbacks and schedulers decide.

    Parameters
    ----------
    aggregator : "auto" for the advised one, a spec such as "nnm | trimmed_mean", or an operator; by default
        "arc | caf".
    f : ranks that may be malicious or broken. The default aggregator needs 2f + 1 ranks.
    trust : "shard" (each rank aggregates its share of the coordinates and is trusted) or "gather" (each rank
        gets all gradients and trusts no other; n times the memory and the bytes).
    audit : whether to compute each rank's weight. False saves the time. The log then reports only rejected or excluded
        ranks and replicas that differ, and cannot warn of rare samples.
    max_errors : the run ends after so many steps in a row, >= 1, in which one rank raises. It also ends if all ranks
        have NaN or Inf in these steps.
    audit_file : a file that gets the faults of the log as JSON lines, for `byzflow audit`. Default: `faults.jsonl` in
        the Trainer's log folder. It is created at the first fault. A full disk loses lines, but ends no training.
        If an error ends the run, its rank writes the line itself. Ranks other than 0 then use this path or the
        Trainer's `default_root_dir`, on their own machine.
    exclude_ranks : global ranks whose gradients never count, such as one with corrupt data. They are rejected in each
        step, and f stays the same. They still run, and their metrics count. They must be fewer than half of the ranks.
    compare_every : steps from one comparison of the replicas to the next, >= 1; None never compares. A rank whose
        weights or optimizer state differ from the majority's is named and healed. Each reduction counts as a step.
        They are also compared at the end of `fit`, and before each checkpoint that no error or signal caused.
    buffers : "select" takes one rank's value of each buffer, except for running statistics. "median" takes the median
        of all floating-point buffers and leaves the others alone, as version 0.1 did. None is "select", and warns once
        if f > 0 and such a buffer differs between the ranks.
    metrics : "pooled" counts the samples of all ranks in metrics that do not steer the run. "trimmed" makes each logged
        value the trimmed mean of the ranks' own values, as version 0.1 did; torchmetrics that only get `update`
        stay pooled. None is "pooled", and warns once if f > 0 and the two differ by more than chance.
    allow_single_device : whether `fit` may run on one device, with a warning that nothing is protected. `validate`,
        `test` and `predict` always may.

    Attributes
    ----------
    reducer : the `RobustReducer` in use; its `audit` describes the last step, its `record` all steps.

    Raises
    ------
    SpecError : the aggregator is invalid, withstands no malicious rank, or cannot run in this way; or, when training
        starts, the model, its optimizers or options are not supported.
    NotEnoughSenders : when training starts: too few ranks for the aggregator.

    >>> from byzflow_lightning import RobustDDP
    >>> from lightning import Trainer
    >>> from lightning.pytorch.demos.boring_classes import BoringModel
    >>> robust = RobustDDP("auto", f=1)
    >>> trainer = Trainer(accelerator="cpu", devices=3, strategy="ddp_fork", max_steps=2, callbacks=[robust])
    >>> trainer.fit(BoringModel())  # in a script, take strategy="ddp"
    """

    _metric_rule: MetricRule = None
    _allows_single_device = False

    @accept_old_arguments(operator="aggregator", overlap="")
    def __init__(
        self,
        aggregator: str | Operator | None = None,
        f: int | None = None,
        *,
        trust: Trust = "shard",
        audit: bool = True,
        max_errors: int = MAX_ERRORS,
        audit_file: str | PathLike[str] | None = None,
        exclude_ranks: Iterable[int] = (),
        compare_every: int | None = COMPARE_EVERY,
        buffers: BufferRule = None,
        metrics: MetricRule = None,
        allow_single_device: bool = False,
    ) -> None:
        super().__init__()
        check_positive_int("max_errors", max_errors)
        check_choice("metrics", metrics, "pooled", "trimmed")
        self.reducer = RobustReducer(
            aggregator,
            f,
            trust=trust,
            audit=audit,
            audit_file=audit_file,
            exclude_ranks=exclude_ranks,
            compare_every=compare_every,
            aggregate_in="backward",
            buffers=buffers,
        )
        self.max_errors, self._metric_rule = max_errors, metrics
        self._allows_single_device = allow_single_device
        self._key = register_callback(self)

    def __setstate__(self, state: dict[str, Any]) -> None:
        make_setstate(max_errors=MAX_ERRORS, _key="")(self, state)
        self._key = register_callback(self, self._key)

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Make the strategy robust before it is used."""
        strategy = trainer.strategy
        may_run_alone = self._allows_single_device or stage != "fit"
        if is_single_device(strategy) or (may_run_alone and lacks_other_ranks(strategy, self.reducer.aggregator)):
            if stage == "fit":
                check_single_device_fit(strategy, self._allows_single_device)
            return
        check_strategy(strategy)
        if getattr(strategy, "reducer", self.reducer) is not self.reducer:
            raise SpecError("the training is robust twice: remove a RobustDDP, or the RobustDDPStrategy")
        convert_strategy(strategy, RobustRanks)
        convert_launcher(strategy.launcher, self._key)
        strategy.reducer, strategy.max_errors = self.reducer, self.max_errors
        strategy._metric_rule = self._metric_rule or strategy._metric_rule
        strategy.connect(pl_module)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state of the first format. In later checkpoints the strategy keeps it, and not this callback."""
        self.reducer.load_state_dict({"aggregator": state_dict["operator"], "memories": state_dict["memories"]})

    def __verdict__(self) -> Verdict | None:
        return self.reducer.__verdict__()

    def __repr__(self) -> str:
        return f"RobustDDP({str(self.reducer.aggregator)!r}, f={self.reducer.f})"
