"""The record of a round in the terms of Flower, and its line in an audit."""

import math
import warnings
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Self

import msgspec

from byzflow.common.text.name_lists import insert_names
from byzflow.records.record import Basis, RoundRecord
from byzflow.records.tables import REMOVED
from byzflow.upgrade.files import upgrade_audit
from byzflow.upgrade.states import restore_state

SHOWN_NODES, NODES_A_LINE = 24, 4
RECORD_FIELDS = ("operator", "weights", "distances", "votes", "suspects", "unusual", "trusted", "validation", "basis")
LONGEST_REASON = 300  # characters
SHORTENED = (
    "this line of the audit is shortened, so it lacks the suspects, exclusions and names of absent nodes: read the "
    "whole file with byzflow.make_verdict(path), or `byzflow audit --json`"
)
COLUMNS = {"weight": "weights", "distance": "distances", "suspicion": "suspicion", "size": "sizes"}
COLUMNS |= {"loss": "losses", "examples": "examples"}
"""The field for each figure of a node in a line."""
NODE_KEYS = (
    *("excluded", "suspects", "departed", "unusual", "set_aside", "unmatched_exclusions", "joined", "names"),
    *("client_ids", "exclusions", "trusted", "self_reported"),
)
"""The lists of nodes and the tables by node, whose keys in a line are the names of their fields."""
OPTIONAL_KEYS = (
    *("set_aside", "unmatched_exclusions", "joined", "abandoned", "kept_folder", "names", "client_ids", "basis"),
    *("time", "model_metrics", "exclusions", "self_reported_medians", "self_reported"),
)
"""A line omits these if they are empty."""


@dataclass(frozen=True)
class Rejection:
    """A node whose reply did not count, and the reason.

    Attributes
    ----------
    node_id : the node.
    reason : a text for people.
    malformed : True if no honest client sends such a reply. The node is then one of the f malicious ones. It is False
        for errors and missing replies, since honest clients crash and are slow too, and for replies that were not
        requested.
    by_comparison : True if the reply is malformed only compared with the other replies. Then other clients may have
        caused it.

    >>> from byzflow_flower import Rejection
    >>> rejected = (Rejection(7, "it holds NaN"), Rejection(8, "no reply", malformed=False))  # as in a RoundAudit
    >>> [entry.node_id for entry in rejected if entry.malformed]
    [7]
    """

    node_id: int
    reason: str
    malformed: bool = True
    by_comparison: bool = False

    def __post_init__(self) -> None:
        """Make the reason one printable line of bounded length, because it may quote the client."""
        characters = (c if c.isprintable() or c.isspace() else "?" for c in self.reason[:LONGEST_REASON])
        object.__setattr__(self, "reason", " ".join("".join(characters).split()))


@dataclass(frozen=True)
class RoundAudit:
    """The weights, distances and rejections of one round.

    Attributes
    ----------
    server_round, step : the round, and "train" or "evaluate".
    operator : the aggregator.
    weights : the share in the result of each node whose reply counted. They sum to 1 for an average, to less after
        clipping, and to more in a lengthened step. It is empty for an evaluation, for the few aggregators without
        shares, and under `audit=False`.
    distances : how far each update is from the result. It is empty under `audit=False`.
    rejected : a `Rejection` for each node whose reply did not count.
    votes : how many missing clients voted for no change, as too few replies were left for the aggregator.
    kept_model : why nothing was aggregated; it is empty if something was.
    suspicion : the running score of every node so far, 0 to 1; see `Reputation`. The verdict does not use it.
    exclusions : the reason for each node that the aggregator ignores at present. It is still asked, and can return.
    trusted : the nodes of `trusted_nodes`; None if the aggregator cannot trust any.
    validation : the problem of this round's `server_loss`, or ""; None without one.
    basis : f, the validation loss and the sources of the evidence, for the verdict.
    excluded : the nodes that are asked no more.
    suspects : the evidence against each suspect node. It is None until updates were compared in three rounds.
    unusual : a fact with its likely cause for each node that stands out, but is not suspect.
    sizes : the weights that a mean would give, if they are not equal.
    departed, joined : the nodes that have disconnected, and connected, since the round before.
    set_aside : the nodes of `exclude_nodes`.
    unmatched_exclusions : those of them that are not connected, and so are retired. A new id evades that.
    names : the names of the round's nodes.
    client_ids : their ids in the older API, where those are no numbers.
    abandoned : the first and the last round that the run has left behind, if it went back before this one.
    kept_folder : the folder for `byzflow rewind`.
    time : the end of the round.
    losses, examples : claims of the clients.
    self_reported, self_reported_medians : in an evaluation, the examples and up to 12 metrics that each client
        reports, and their medians. Over 20 clients have three metrics, and take turns if fewer of them have trained.
    model_metrics : the result of an evaluation. In training, they are the server's own, of the model that was sent.

    >>> from byzflow_flower import Rejection, RoundAudit
    >>> audit = RoundAudit(1, "mean", {5: 0.5, 6: 0.5}, (Rejection(7, "it holds NaN"),))  # as in Robust.audit
    >>> audit.totals()["robust-rejected"]
    1
    """

    server_round: int
    operator: str
    weights: Mapping[int, float]
    rejected: tuple[Rejection, ...] = ()
    kept_model: str = ""
    distances: Mapping[int, float] = field(default_factory=dict)
    suspicion: Mapping[int, float] = field(default_factory=dict)
    excluded: tuple[int, ...] = ()
    step: str = "train"
    votes: int = 0
    suspects: Mapping[int, str] | None = None
    sizes: Mapping[int, float] = field(default_factory=dict)
    departed: tuple[int, ...] = ()
    unusual: Mapping[int, str] = field(default_factory=dict)
    set_aside: tuple[int, ...] = ()
    abandoned: tuple[int, ...] = ()
    kept_folder: str = ""
    names: Mapping[int, str] = field(default_factory=dict)
    time: str = field(default="", compare=False)
    losses: Mapping[int, float] = field(default_factory=dict)
    examples: Mapping[int, float] = field(default_factory=dict)
    model_metrics: Mapping[str, float] = field(default_factory=dict)
    unmatched_exclusions: tuple[int, ...] = ()
    joined: tuple[int, ...] = ()
    client_ids: Mapping[int, str] = field(default_factory=dict)
    exclusions: Mapping[int, str] = field(default_factory=dict)
    trusted: tuple[int, ...] | None = None
    validation: str | None = None
    self_reported: Mapping[int, Mapping[str, float]] = field(default_factory=dict)
    self_reported_medians: Mapping[str, float] = field(default_factory=dict)
    basis: Basis = field(default_factory=Basis, compare=False)

    __setstate__ = restore_state

    def totals(self) -> dict[str, int | float]:
        """Return a summary for the round's metrics, with the same few names in each round."""
        malformed = sum(entry.malformed for entry in self.rejected)
        counts: dict[str, float] = {"robust-rejected": malformed, "robust-missing": len(self.rejected) - malformed}
        counts["robust-suspects"] = len(self.suspects or ())
        if not self.weights:
            return counts
        shares = self.weights.values()
        return {**counts, "robust-lowest-weight": min(shares), "robust-highest-weight": max(shares)}

    def by_node(self) -> dict[str, float]:
        """Return every figure, with the node in its name."""
        return {
            **{f"weight/{node}": weight for node, weight in self.weights.items()},
            **{f"distance/{node}": distance for node, distance in self.distances.items()},
            **{f"suspicion/{node}": score for node, score in self.suspicion.items()},
            **{f"rejected/{entry.node_id}": 1 for entry in self.rejected},
            **{f"excluded/{node}": 1 for node in (*self.excluded, *self.exclusions)},
        }

    def lines(self) -> list[str]:
        """Return lines for a log: the aggregator, the weights, rejected nodes with reasons, and excluded nodes."""
        ranking = sorted(self.weights.items(), key=lambda item: item[1])
        weights = [f"node {node} weighs {weight:.4f}" for node, weight in ranking]
        counted = self.weights or self.distances
        used = self.operator + (f" over {len(counted)} replies" if counted else "")
        outcome = f"model kept, {self.kept_model}" if self.kept_model else used
        lines = [f"round {self.server_round}: {outcome}"]
        if len(weights) > SHOWN_NODES:
            half = SHOWN_NODES // 2
            lines.append(f"the {half} lowest and the {half} highest weights of {len(weights)}:")
            weights = weights[:half] + weights[-half:]
        lines += [", ".join(weights[start : start + NODES_A_LINE]) for start in range(0, len(weights), NODES_A_LINE)]
        lines += [f"node {entry.node_id} rejected: {entry.reason}" for entry in self.rejected]
        lines += [f"node {node} is excluded" for node in self.excluded]
        lines += [f"node {node} is excluded: {reason}" for node, reason in self.exclusions.items()]
        set_aside = [node for node in self.set_aside if node not in self.unmatched_exclusions]
        lines += [f"node {node} is in exclude_nodes" for node in set_aside]
        return [insert_names(line, self.names) for line in lines]

    def as_dict(self) -> dict[str, Any]:
        """Return the audit as plain data for JSON.

        Node ids become strings, because they have 64 bits. Numbers that are not finite become None.
        """
        nodes: dict[str, dict[str, float | None]] = {}
        for column, name in COLUMNS.items():
            for node, value in getattr(self, name).items():
                nodes.setdefault(str(node), {})[column] = value if math.isfinite(value) else None
        medians = self.self_reported_medians
        reports = {node: list(map(metrics.get, medians)) for node, metrics in self.self_reported.items()}
        line: dict[str, Any] = {
            "step": self.step,
            "round": self.server_round,
            "operator": self.operator,
            "kept_model": self.kept_model,
            "votes": self.votes,
            "nodes": nodes,
            "rejected": [
                {"node": str(r.node_id), "reason": r.reason, "malformed": r.malformed, "by_comparison": r.by_comparison}
                for r in self.rejected
            ],
            **_convert_ids({key: getattr(self, key) for key in NODE_KEYS} | {"self_reported": reports}, str),
            "abandoned": list(self.abandoned),
            "kept_folder": self.kept_folder,
            "basis": dict(self.basis),
            "time": self.time,
            "model_metrics": dict(self.model_metrics),
            "self_reported_medians": list(map(list, medians.items())),
            "validation": self.validation,
        }
        omitted = {key for key in OPTIONAL_KEYS if not line.get(key)}
        omitted |= {key for key in ("trusted", "validation") if line.get(key) is None}
        return {key: value for key, value in line.items() if key not in omitted}

    @classmethod
    def of_dict(cls, data: Mapping[str, Any]) -> Self:
        """Return the audit that `as_dict` described. Raises KeyError, TypeError or ValueError for other data."""
        data = upgrade_audit(data)
        if REMOVED in data:
            warnings.warn(SHORTENED, stacklevel=2)
        fields = {**data, **_convert_ids(data, int), "step": data["step"]}
        fields |= {"server_round": int(data["round"]), "votes": int(data["votes"])}  # they may be NumPy's
        fields["rejected"] = [{**entry, "node_id": int(entry["node"])} for entry in data["rejected"]]
        for column, name in COLUMNS.items():
            values = {int(node): figures[column] for node, figures in data["nodes"].items() if column in figures}
            fields[name] = {node: math.nan if value is None else float(value) for node, value in values.items()}
        fields["model_metrics"] = {name: float(value) for name, value in data.get("model_metrics", {}).items()}
        medians = {name: float(value) for name, value in data.get("self_reported_medians", ())}
        fields["self_reported_medians"] = medians
        fields["self_reported"] = {
            node: {name: float(value) for name, value in zip(medians, values, strict=True) if value is not None}
            for node, values in fields.get("self_reported", {}).items()
        }
        return msgspec.convert(fields, cls)


def make_audit(record: RoundRecord, number: int, rejected: Iterable[Rejection]) -> RoundAudit:
    """Return the audit of a receiver's record. Its tables are those of the record, and no copies."""
    shared = {name: getattr(record, name) for name in RECORD_FIELDS}
    exclusions: Mapping[Any, str] = record.excluded
    return RoundAudit(number, rejected=tuple(rejected), kept_model=record.problem, exclusions=exclusions, **shared)


def list_participants(audit: RoundAudit) -> list[int]:
    """Return the nodes with a reply that counted, then those with a malformed one, and then the missing ones."""
    rejected = sorted(audit.rejected, key=lambda entry: not entry.malformed)
    return list(dict.fromkeys([*audit.weights, *audit.distances, *(entry.node_id for entry in rejected)]))


def _convert_ids(fields: Mapping[str, Any], convert: Callable[[Any], Any]) -> dict[str, Any]:
    converted: dict[str, Any] = {}
    for key in NODE_KEYS:
        if isinstance(nodes := fields.get(key), Mapping):
            converted[key] = {convert(node): value for node, value in nodes.items()}
        elif key in fields:
            converted[key] = None if nodes is None else list(map(convert, nodes))
    return converted
