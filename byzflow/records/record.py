"""The record of one round, by node id. A receiver returns it, and its host adds what only the host knows."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TypedDict

from byzflow.upgrade.states import restore_state

NodeId = str | int
UNSTORED_FIELDS = ("operator", "distances")
"""Only Flower's audit has keys for these."""


class Basis(TypedDict, total=False):
    """What a server knew when it judged a round, as JSON."""

    f: int
    is_raised: bool
    """Whether gross faults have raised this round's f."""
    host: str
    """The name of a `RoundHost`, if it tolerates a fifth without a given f, or if the round has `norms`."""
    norms: dict[str, list[float]]
    """For each sender whose first three updates were long, in the last of these rounds: the largest of their norms,
    that norm relative to the round's median, and the sender's examples relative to theirs."""
    first_loss: float
    loss: float
    next_loss: float
    """These three are validation losses: at the start, before this round, and after it."""
    is_loss_of_sites: bool
    """Whether participants computed them on their own data, so that the page of one site must not show them."""
    final_metrics: dict[str, float]
    """In the last round of a Flower run, the server's own evaluation of the model that the run returns."""
    has_claimed_metrics: bool
    """Whether f sites could have falsified the round's metrics, except for those named "robust/NAME"."""
    model_sha256: str
    byzflow_version: str
    """In the last round of a finished run, the digest of its model's file, and the release that wrote that file."""
    doubt: str
    """WRONG if `server_loss` has failed its test, and UNSUITABLE if the aggregator warns of it."""
    sources: dict[str, str]
    """The `Source` of the finding on each sender of this round that is suspect or unusual."""
    dropped: dict[str, str]
    """The reason for each sender whose update a filter has dropped. That is no lasting exclusion."""
    unlearned: dict[str, list[str]]
    """The patterns of each sender's arrays outside `heads` that too few others train, so that its change is lost."""
    claims: dict[str, str]
    """The name or partition that each Flower client of this round reports, or the examples of a rejected one."""
    units: list[str]
    """A finding for each column whose scale the claims of some sites widen, as another unit does."""
    outside_schema: list[str]
    """The workers without whose column summaries the nodes have agreed on the schema."""
    identical: int
    """The number of equal updates, if they are at least half of the round."""
    updates: int
    votes: int
    """If too few updates were usable: their number, and that of the missing ones that counted as no change."""
    is_zero: bool
    """Whether the aggregate was zero, although not all updates were."""
    is_outvoted: bool
    """Whether at least half of a sample was dropped, because it raised the validation loss."""
    lacks_agreement: bool
    """Whether a fault could hide among updates that have always differed much, without a validation loss."""
    delays: dict[str, float]
    seconds: float
    """If a few clients or peers have cost most of the run's time so far: the seconds of each, and those of the run."""
    has_grace: bool
    """Whether these delays arose despite `grace`."""
    slow: dict[str, list[float]]
    """For each client that `grace` keeps leaving behind: the `grace` that it needs and its usual seconds, or []."""
    late: dict[str, list[float]]
    """For each client that keeps answering after the timeout: the `timeout` that it needs, and its usual seconds."""
    hung: list[str]
    hung_in_evaluation: list[str]
    """The clients for which this round's training, or the last evaluation, did not wait because of `hung_timeouts`."""


@dataclass(frozen=True)
class RoundRecord:
    """What happened in one round. `round` counts from 0."""

    round: int
    seconds: float
    connected: tuple[NodeId, ...]
    metrics: Mapping[str, float] = field(default_factory=dict)
    """The mean over the nodes' own test data, with its trimmed estimate as "robust/NAME" if f > 0.

    Nodes that share a test set give their median.
    """
    weights: Mapping[NodeId, float] = field(default_factory=dict)
    """The weight of each node's vector in the aggregate."""
    rejected: Mapping[NodeId, str] = field(default_factory=dict)
    """The nodes whose vectors were rejected, and why."""
    missing: tuple[NodeId, ...] = ()
    """The nodes whose vectors did not arrive in time."""
    errors: Mapping[NodeId, str] = field(default_factory=dict)
    """Errors that the nodes' own code raised."""
    digests: Mapping[str, tuple[NodeId, ...]] = field(default_factory=dict)
    """The nodes by the digest of their model, if all should have the same model: one entry if they do."""
    events: Mapping[NodeId, str] = field(default_factory=dict)
    """The nodes that were restarted, lost, added or removed, and why."""
    problem: str = ""
    """Why no step was taken; empty if there was one."""
    votes: int = 0
    """The number of missing nodes that counted as votes for no change, which made the step smaller."""
    absent: Mapping[NodeId, str] = field(default_factory=dict)
    """Why nodes are missing, if it is known: not connected, silent or refused, and since when."""
    refused: Mapping[NodeId, Mapping[str, int]] = field(default_factory=dict)
    """The number of messages that were refused in this round, by sender and reason."""
    moved: Mapping[NodeId, Mapping[NodeId, float]] = field(default_factory=dict)
    """The weights that each honest node gave, in a graph of at most 32 nodes, if the aggregator has weights."""
    apart: float | None = None
    """The mean distance of the honest models from their mean, in evaluated rounds without a server."""
    byzantine: tuple[NodeId, ...] = ()
    """The malicious nodes of a simulation."""
    away: tuple[NodeId, ...] = ()
    """The nodes that skipped the round, because of the run's churn."""
    virtual_seconds: float | None = None
    """The simulated time at the end of the round, if the run has latency, bandwidth or stragglers."""
    received_bytes: int | None = None
    """The bytes from other processes since the last report, where nodes are processes."""
    sent_bytes: int | None = None
    time: str = field(default="", compare=False)
    """The time at which the round ended, such as "2026-01-31T09:30:00+00:00"."""
    sites: Mapping[NodeId, Mapping[str, float]] = field(default_factory=dict)
    """The metrics of each site on its own test data, with the number of "samples". Other processes only claim them."""
    names: Mapping[NodeId, str] = field(default_factory=dict)
    """The names of the sites."""
    from_sites: bool = False
    """Whether `metrics` summarize `sites`, because the server has no test data."""
    suspects: Mapping[NodeId, str] | None = None
    """The suspect nodes, with the evidence. None if no server has compared the updates of three rounds."""
    sizes: Mapping[NodeId, float] = field(default_factory=dict)
    """The weights that a mean would give the nodes, if they are not equal."""
    solver: str = ""
    """For the model "linear": "running" or "converged"."""
    unusual: Mapping[NodeId, str] = field(default_factory=dict)
    """A fact with its likely cause, for each node that stands out but is not suspect."""
    set_aside: tuple[NodeId, ...] | None = None
    """The workers of `federation.exclude_nodes`, in the reports of the server of `byzflow node`."""
    abandoned: tuple[int, ...] = ()
    """The first and the last round that the run has left behind, from 1, if it went back before this round."""
    kept_folder: str = ""
    """The folder for `byzflow rewind`, if earlier checkpoints are kept."""
    excluded: Mapping[NodeId, str] = field(default_factory=dict)
    """The nodes that the server's aggregator ignores at present, and why."""
    trusted: tuple[NodeId, ...] | None = None
    """The nodes of `trusted_nodes`. None if the aggregator cannot trust any."""
    validation: str | None = None
    """The problem of `server_loss`, or "". None without one."""
    basis: Basis = field(default_factory=Basis, compare=False)
    """f, the validation loss and the sources of the evidence, for the verdict."""
    operator: str = field(default="", kw_only=True, repr=False, compare=False)
    """The aggregator that ran, with its f."""
    distances: Mapping[NodeId, float] = field(default_factory=dict, kw_only=True, repr=False, compare=False)
    """The distance of each accepted update from the aggregate."""

    __setstate__ = restore_state
