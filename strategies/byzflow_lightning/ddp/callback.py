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
from byzflow_lightning.ddp.checks import check_single_device_fit, check_strategy, is_single_device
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

    It turns a DDPStrategy into a `RobustDDPStrategy`, and others alike. See there for parameters and errors.

    Parameters
    ----------
    allow_single_device : whether `fit` may run on one device, with a warning that nothing is protected. `validate`,
        `test` and `predict` always may.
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
        if is_single_device(strategy):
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
