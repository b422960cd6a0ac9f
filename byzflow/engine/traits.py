"""What an aggregator asks of the engine and a server, and what it reports to them. `byzflow.operators` exports it."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

EMPTY: Mapping[Any, Any] = MappingProxyType({})


class Traits(NamedTuple):
    """What an aggregator needs or allows with its present parameters, as a result of `Operator.declare_traits`."""

    raises_f: bool = False
    """Whether it may choose a larger f for a round. It must accept `model_norm`, the norm of the sent model. Unless it
    needs a loss, it must also accept `statistics_norms`, the maximum norm of each sender's BatchNorm statistics."""
    judges_samples: bool = False
    """Whether a sampled round passes `max_faulty`, the largest minority of all members, and `list_absent_effects`,
    which returns the reported effects of the absent ones."""
    reads_examples: bool = False
    """Whether a Flower server passes the clients' own counts as `reported_examples`."""
    follows_filters: bool = False
    """Whether it gets a round's sizes and `neutral_votes` also behind stages that only scale or drop updates."""
    allows_loss_test: bool = False
    """Whether its documented number of calls of `server_loss` leaves room for a server's test of that function."""
    reads_sketch: bool = False
    """Whether its `weights` gets the sketch of the rows that `byzflow.passes.BiasTest` reads from `gram.notes`."""
    lasting_state: Mapping[str, int] = EMPTY
    """How many leading numbers of a vector in `sender_state` a server must keep for a sender that is absent for long.
    It also declares that only a sender's own rounds begin or end its exclusion."""
    stacked_state: tuple[str, ...] = ()
    """The vectors in `shared_state` that a stack passes as (problems, k), with NaN for a problem that has none."""
    partial_state: tuple[str, ...] = ()
    """The state that lasts from a call with `are_partial`, by which Flower aggregates the arrays that few clients send.
    Without any, there is no such call. While a part of it is None, that call's result is not used."""


class StateReport(NamedTuple):
    """What a round's state means for the server, as a result of `Operator.report_state`.

    The last three are parts of that state with one number for each sender.
    """

    raised_f: int = 0
    """The larger f of this round, which then also holds for statistics, metrics and the verdict; 0 if f has stayed."""
    stretch: float = 1.0
    """The factor by which the result was lengthened. A server undoes it in an array that must stay nonnegative."""
    is_outvoted: bool = False
    """Whether most of a sample was dropped. Such a round makes no suspect."""
    result_loss: float | None = None
    """The validation loss after the result, for the audit."""
    damping: Mapping[Any, Any] = EMPTY
    """The share of its recent weight that a drift test has removed. Above 0.7, the sender is reported as unusual."""
    harm: Mapping[Any, Any] = EMPTY
    """Positive while the sender's updates raise the validation loss."""
    effects: Mapping[Any, Any] = EMPTY
    """The rise of the loss by its updates alone, which ranks all members in a sampled round."""


NO_TRAITS = Traits()
NO_REPORT = StateReport()
