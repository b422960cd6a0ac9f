"""The aggregator "auto" in data-parallel training, whether it may exclude ranks, and its rule in a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from logging import INFO, WARNING, getLogger, lastResort
from typing import Any, Self

import torch.distributed as dist

from byzflow import Operator
from byzflow.aggregation.participation import describe_default_aggregator, resolve_aggregator
from byzflow.errors import SpecError
from byzflow.registry.auto import ADVISED, STORED_KEY, choose_rule, describe_choice, expand_auto

log = getLogger("byzflow_lightning.auto")
MONITORED = "monitored_mean"
STORED_MODE = "auto_exchangeable"  # the key in a checkpoint; a run without it has excluded ranks
STORED_POOLING = "auto_pools_ranks"  # likewise; a run without it has trimmed metrics, and medians as statistics
OTHER_LOADER = "no DistributedSampler shuffles one dataset over all ranks"


@dataclass(frozen=True)
class AutoChoice:
    """A spec with "auto", its f, the rule for which that name stands, and the facts that decide whether it excludes."""

    spec: str
    f: int | None
    rule: str
    exchangeable: bool | None = None  # the user's option
    stored_mode: bool | None = None  # whether the run of a checkpoint took its ranks to be exchangeable
    has_shared_sampler: bool | None = None  # None while no loader is known
    has_two_ranks: bool = False
    pools_ranks: bool = False  # for metrics and running statistics; pickles up to version 0.8 lack it

    @classmethod
    def of(cls, aggregator: object, f: int | None, exchangeable: bool | None = None) -> Self | None:
        """Return the choice for a new run; None if the aggregator does not name "auto"."""
        rule = choose_rule(aggregator, "ddp")
        if exchangeable is not None and not isinstance(exchangeable, bool):
            raise SpecError(f"exchangeable must be True, False or None, got {exchangeable!r}")
        if exchangeable is not None and rule != MONITORED:
            raise SpecError(f'exchangeable needs the aggregator "auto" alone, got {aggregator!r}: remove it')
        return cls(str(aggregator), f, rule, exchangeable, pools_ranks=rule == MONITORED) if rule else None

    def expand(self) -> str:
        return expand_auto(self.spec, self.rule, self.f)

    def create_aggregator(self) -> Operator:
        aggregator = resolve_aggregator(self.expand(), self.f)
        is_exchangeable, _ = self._choose_mode()
        if is_exchangeable or not hasattr(aggregator, "exchangeable"):
            return aggregator
        changes: dict[str, Any] = {"exchangeable": False}
        return replace(aggregator, **changes)

    def _choose_mode(self) -> tuple[bool, str]:
        """Return whether the ranks count as exchangeable, and why."""
        if self.has_two_ranks and not self.exchangeable:
            return False, "because two ranks have no majority. That protects from accidents, and not from an attacker"
        if self.exchangeable is not None:
            return self.exchangeable, f"because of exchangeable={self.exchangeable}"
        if self.stored_mode and self.has_shared_sampler is False:
            return True, f"as when this run began. But {OTHER_LOADER}: pass exchangeable=False to keep healthy ranks"
        if self.stored_mode is not None:
            return self.stored_mode, "as when this run began"
        if self.has_shared_sampler is None:
            return True, "and so needs data that are shuffled over all ranks; otherwise pass exchangeable=False"
        if self.has_shared_sampler:
            return True, "because a DistributedSampler shuffles the data over all ranks"
        return False, f"because {OTHER_LOADER}; if your loader does, pass exchangeable=True"

    def make_state(self) -> dict[str, Any]:
        is_exchangeable, _ = self._choose_mode()
        state: dict[str, Any] = {STORED_KEY: self.rule}
        if not is_exchangeable and self.rule == MONITORED:
            state[STORED_MODE] = False
        if self.pools_ranks:
            state[STORED_POOLING] = True
        return state

    def read_state(self, state: Mapping[str, Any]) -> Self:
        """Return the choice of the run that wrote a state. If that run named its aggregator, it is this choice."""
        if STORED_KEY not in state:
            return self
        rule = str(state[STORED_KEY])
        if rule == ADVISED["ddp"]:  # it is this choice, or "auto" has become part of a chain, where it cannot run
            rule = self.rule
        if self.exchangeable is not None and rule != MONITORED:
            raise SpecError(f'exchangeable has no effect on {rule}, which "auto" was when this run began: remove it')
        pools_ranks = rule == MONITORED and bool(state.get(STORED_POOLING))
        return replace(self, rule=rule, stored_mode=bool(state.get(STORED_MODE, True)), pools_ranks=pools_ranks)

    def describe_rule(self, aggregator: Operator) -> str:
        return describe_choice(aggregator, self.rule, is_outdated=self.rule != choose_rule(self.spec, "ddp"))

    def describe_rule_and_mode(self, aggregator: Operator) -> str:
        line = self.describe_rule(aggregator)
        if not hasattr(aggregator, "exchangeable"):
            return line
        is_exchangeable, reason = self._choose_mode()
        action = "may exclude ranks" if is_exchangeable else "clips and reports, but excludes no rank"
        return f"{line}. It {action}, {reason}"


def log_choice(line: str) -> None:
    """Log the rule as information. It is shown unless warnings are hidden, also if logging is not set up."""
    if not log.isEnabledFor(WARNING):
        return
    record = log.makeRecord(log.name, INFO, __file__, 0, line, (), None)
    if log.hasHandlers():
        log.handle(record)
    elif lastResort is not None:
        lastResort.handle(record)


def warn_of_default(aggregator: Operator) -> None:
    if dist.get_rank() == 0:
        log.warning("%s", describe_default_aggregator(aggregator))
