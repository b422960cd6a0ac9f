"""The aggregator "auto" in data-parallel training, and its rule in a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from logging import INFO, WARNING, getLogger, lastResort
from typing import Any, Self

import torch.distributed as dist

from byzflow.aggregation.participation import describe_default_aggregator
from byzflow.registry.auto import ADVISED, STORED_KEY, choose_rule, describe_choice, expand_auto

log = getLogger("byzflow_lightning.auto")


def log_aggregator(aggregator: object, auto: AutoChoice | None, uses_default: bool) -> None:
    """On rank 0, log the rule of "auto", or recommend that name."""
    if dist.get_rank() != 0:
        return
    if auto is not None:
        auto.log_choice(aggregator)
    elif uses_default:
        log.warning("%s", describe_default_aggregator(aggregator))


@dataclass(frozen=True)
class AutoChoice:
    """A spec with "auto", its f, and the rule for which that name stands."""

    spec: str
    f: int | None
    rule: str

    @classmethod
    def of(cls, aggregator: object, f: int | None) -> Self | None:
        """Return the choice for a new run; None if the aggregator does not name "auto"."""
        rule = choose_rule(aggregator, "ddp")
        return cls(str(aggregator), f, rule) if rule else None

    def expand(self) -> str:
        return expand_auto(self.spec, self.rule, self.f)

    def make_state(self) -> dict[str, str]:
        return {STORED_KEY: self.rule}

    def read_state(self, state: Mapping[str, Any]) -> Self:
        """Return the choice of the run that wrote a state. If that run named its aggregator, it is this choice."""
        stored = str(state.get(STORED_KEY, self.rule))
        if stored == ADVISED["ddp"]:  # it is this choice, or "auto" has become part of a chain, where it cannot run
            return self
        return replace(self, rule=stored)

    def log_choice(self, aggregator: object) -> None:
        """Log the rule as information. It is shown unless warnings are hidden, also if logging is not set up."""
        if not log.isEnabledFor(WARNING):
            return
        line = describe_choice(aggregator, self.rule, is_outdated=self.rule != choose_rule(self.spec, "ddp"))
        record = log.makeRecord(log.name, INFO, __file__, 0, line, (), None)
        if log.hasHandlers():
            log.handle(record)
        elif lastResort is not None:
            lastResort.handle(record)
