"""What a receiver shows of itself to the steps of its round, which therefore cannot assign to it."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from byzflow.aggregation.memory.exclusion import report_state
from byzflow.aggregation.receiver_log import ReceiverLog
from byzflow.aggregation.validation.server_loss import LossCheck
from byzflow.operators import Operator
from byzflow.verdicts.hosts import RoundHost


class ReceiverView(NamedTuple):
    """The attributes of a `Receiver` at one moment."""

    operator: Operator
    f: int
    raised_f: int
    state: Mapping[str, Any]
    owns_state: bool
    members: Collection[Any] | None
    trusted: Mapping[Any, float]
    heads: Sequence[str] | None
    tolerates_minority: bool
    may_be_outvoted: bool
    host: RoundHost
    log: ReceiverLog
    loss_check: LossCheck

    @property
    def round_index(self) -> int:
        return self.log.round_index

    @property
    def round_f(self) -> int:
        return self.raised_f or self.f

    @property
    def is_outvoted(self) -> bool:
        """Whether the aggregator has dropped most of the latest sample."""
        return self.may_be_outvoted and report_state(self.operator, self.state).is_outvoted
