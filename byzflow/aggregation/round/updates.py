"""The updates of one round, as a host hands them to its receiver."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Any

from byzflow.aggregation.monitor.update_warnings import Observation
from byzflow.aggregation.validation.server_loss import Loss
from byzflow.engine.result import Aggregation
from byzflow.gram import Floats

Arrays = Mapping[Any, Any]
Changes = dict[Any, Floats]


class RoundUpdates(ABC):
    """The well-formed updates of one round, one a row. The methods are the hooks in which the hosts differ.

    `SentUpdates` and Flower's `_Replies` have named arrays: an update is `models[row]` minus `origin`, and a Flower
    client may omit arrays. `VectorUpdates` has flat `vectors` instead, and the `_NeighbourModels` of `gossip_client`
    private rows. A peer's rows are models, with its own first. The one view that all hosts share is the aggregator's,
    so a step that reads each update belongs into the rule, or before it as a pre-aggregator.

    Attributes
    ----------
    senders, missing : the sender of each row, and those that were asked and have sent nothing.
    rejected : the reason for each malformed update. The host begins it, and the receiver adds to it.
    models : the arrays that each sender has sent; empty for flat vectors and gossip rules.
    start : the model that the senders received; empty for differences, for flat vectors and for gossip rules.
    origin : the arrays of a sender that changes nothing, by that `start`; empty if those are zero.
    buffers : the arrays among which BatchNorm's statistics get a clipped mean; empty if they stay medians.
    buffer_f : the number of senders that must not decide a buffer.
    sizes : the positive weight of each sender; empty for equal weights.
    has_sizes : whether the aggregator weights the updates by declared sizes.
    member_sizes : the sizes of the whole federation, if known. Sampling and dropouts must not make a site large.
    examples : the senders' self-reported numbers. Like their counters, they weight only validated statistics.
    """

    senders: Sequence[Any]
    rejected: dict[Any, str]
    missing: Sequence[Any] = ()
    models: Sequence[Arrays] = ()
    start: Arrays = MappingProxyType({})
    origin: Arrays = start
    buffers: Collection[Any] = ()
    buffer_f = 0
    sizes: Sequence[float] = ()
    has_sizes = False
    member_sizes: Sequence[float] = ()
    examples: Sequence[float] = ()
    overflow_reason = "its numbers are too large"
    """For a finite update that the engine rejects."""

    @abstractmethod
    def aggregate(self, extras: dict[str, Any]) -> Aggregation:
        """Call the aggregator, for the whole model or for each of its parts."""

    def observe(self, rows: Sequence[int]) -> Observation | None:
        """Return these rows for the monitor, with the result of `sample_updates`; None if it cannot compare them."""
        return None

    def describe_fault(self, row: int) -> str:
        """Return where an update has NaN or Inf, or "" if it is finite."""
        return ""

    def reject_row(self, row: int, reason: str) -> None:
        """Record why a row does not count. The row keeps its place."""
        self.rejected[self.senders[row]] = reason

    def explain_failure(self, problem: str) -> str:
        """Return why the round has no result. `problem` is that of the aggregator."""
        return problem

    def make_loss(self, server_loss: Loss, statistics: Changes) -> Loss:
        """Return the function from an update to the loss of the next model, whose statistics change like this."""
        return server_loss

    def call_with_loss[Result](self, call: Callable[[Loss], Result], loss: Loss) -> Result:
        """Return `call(loss)`. A host whose loss can fail midway repeats the call."""
        return call(loss)
