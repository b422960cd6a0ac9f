"""The report of a round, the history of a run, and the files that reports go to."""

from __future__ import annotations

import csv
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from io import SEEK_END, FileIO, StringIO
from itertools import chain, islice, takewhile
from logging import getLogger
from pathlib import Path
from statistics import fmean
from typing import Any, Self
from urllib.parse import quote

import msgspec
import torch

from byzflow.aggregation.round_runner import node_sort_key as node_sort_key
from byzflow.common import formats
from byzflow.common.metric_names import add_site_prefix, drop_recalls
from byzflow.common.name_lists import join_names
from byzflow.common.old_pickles import make_setstate
from byzflow.common.output_files import check_kind, copy_mode
from byzflow.errors import FederationError, NonFiniteRows, RemoteError, SpecError
from byzflow.federation.rounds.node_context import NodeEvent
from byzflow.ledger import INPUTS, Ledger
from byzflow.operators import ROUND_START, Operator, takes_round_start
from byzflow.peers.links import TRAFFIC as TRAFFIC
from byzflow.peers.network.messages import NodeId
from byzflow.peers.vector_aggregator import NOT_FINITE, OWN_NOT_FINITE, Outcome, is_valid_vector
from byzflow.verdicts.protection import Basis
from byzflow.verdicts.rounds import convert_report
from byzflow.verdicts.tables import WHOLE_LINE
from byzflow.verdicts.verdict import Verdict, judge_rounds

log = getLogger("byzflow")
MAX_NAMED_NODES = 10  # away or missing nodes in one line
MAX_NODES_WITH_WEIGHTS = 32


@dataclass(frozen=True)
class RoundReport:
    """The results of one round. If each node aggregates for itself, weights are means over the nodes."""

    round: int
    seconds: float
    connected: tuple[NodeId, ...]
    metrics: Mapping[str, float] = field(default_factory=dict)
    """Medians over the nodes that evaluated."""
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
    """Whether `metrics` are medians of `sites`, because the server has no test data."""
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

    @classmethod
    def of(
        cls,
        number: int,
        seconds: float,
        connected: tuple[NodeId, ...],
        told: Sequence[NodeEvent],
        byzantine: Collection[NodeId] = (),
        **more: Any,
    ) -> Self:
        """Return the report of a round from the events of its nodes, without the aggregations of Byzantine ones."""
        honest = [(event.node, event.outcome) for event in told if event.outcome and event.node not in byzantine]
        by_node, outcomes = dict(honest), [outcome for _, outcome in honest]
        is_per_node = 1 < len(by_node) <= MAX_NODES_WITH_WEIGHTS and "" not in by_node  # "": many nodes, in lock-step
        if len(outcomes) == 1:
            more |= {"suspects": outcomes[0].suspects, "sizes": dict(outcomes[0].sizes), "solver": outcomes[0].solver}
            more |= {"unusual": dict(outcomes[0].unusual), "excluded": dict(outcomes[0].excluded)}
            more |= {"trusted": outcomes[0].trusted, "validation": outcomes[0].validation, "basis": outcomes[0].basis}
        else:
            more |= _merge_findings(outcomes)
        if opposed := _count_lag_votes(outcomes):
            more["suspects"] = {**opposed, **more["suspects"]}
            more["unusual"] = {node: note for node, note in more["unusual"].items() if node not in opposed}
        return cls(
            number,
            seconds,
            connected,
            weights=outcomes[0].weights if len(outcomes) == 1 else _average_weights(outcomes),
            rejected={sender: why for outcome in outcomes for sender, why in outcome.rejected.items()},
            missing=tuple(sorted({sender for outcome in outcomes for sender in outcome.missing}, key=node_sort_key)),
            errors={event.node: event.error for event in told if event.error},
            problem=next((outcome.problem for outcome in outcomes if outcome.problem), ""),
            votes=max((outcome.votes for outcome in outcomes), default=0),
            moved={node: o.weights for node, o in by_node.items() if o.weights} if is_per_node else {},
            apart=_compute_consensus_distance([outcome.value for outcome in by_node.values()])
            if more.get("metrics")
            else None,
            byzantine=tuple(byzantine),
            time=datetime.now(UTC).isoformat(timespec="seconds"),
            **more,
        )

    def as_dict(self) -> dict[str, Any]:
        """Return the report as a dictionary that JSON can hold."""
        return asdict(self)

    def site_name(self, node: NodeId) -> str:
        """Return the name of a node; "node-3" if it has none."""
        return self.names.get(node) or f"node-{node}"

    def all_metrics(self) -> dict[str, float]:
        """Return the metrics, and after them those of the sites under names such as "site/cleveland/auc"."""
        metrics = dict(self.metrics)
        for node, site_metrics in self.sites.items():
            metrics |= add_site_prefix(self.site_name(node), site_metrics)
        return metrics

    def fault(self, byzantine: Collection[NodeId] = ()) -> str:
        """Return why this round makes the run an invalid experiment; empty if it does not.

        An attack or an honest node that raises does, and a round without a step. A model that left the range of its
        numbers does not: that is a result.
        """
        reasons = {**self.rejected, **self.errors}
        if any(is_divergence(why) for node, why in reasons.items() if node not in byzantine):
            return ""
        fault = next((f"node {node} failed: {why}" for node, why in self.errors.items()), self.problem)
        return fault and f"round {self.round + 1}: {fault}"

    def line(self) -> str:
        """Return the round as one line of text."""
        return self._format_line(f"{len(self.connected)} connected")

    def _format_line(self, connected: str) -> str:
        parts = [f"round {self.round + 1}"]
        parts += [f"{name} {value:.4g}" for name, value in drop_recalls(self.metrics).items()]
        parts += [f"medians of {len(self.sites)} sites"] if self.from_sites and self.metrics else []
        parts += [] if self.virtual_seconds is None else [f"{self.virtual_seconds:.4g} virtual s"]
        parts.append(connected)
        parts += [f"{len(self.suspects)} suspect"] if self.suspects else []
        parts += [f"{node} rejected: {reason}" for node, reason in self.rejected.items()]
        parts += [f"{node} failed: {error}" for node, error in self.errors.items()]
        parts += [f"{node} {event}" for node, event in self.events.items()]
        for label, nodes in (("away", self.away), ("missing", self.missing), ("excluded", self.set_aside or ())):
            names = [f"{node} ({self.absent[node]})" if node in self.absent else f"{node}" for node in nodes]
            parts += [f"{label}: {join_names(names, MAX_NAMED_NODES)}"] if names else []
        if len(self.digests) > 1:
            parts.append("models differ")
        if self.votes:
            parts.append(f"missing vectors that counted as no change: {self.votes}")
        if self.problem:
            parts.append(self.problem)
        return " | ".join(parts)

    __setstate__ = make_setstate()


def has_error_type(error: str, error_type: type[Exception]) -> bool:
    """Return whether an error of a report has this type. Its text begins with that, after a worker's RemoteError."""
    return error.removeprefix(f"{RemoteError.__name__}: ").startswith(f"{error_type.__name__}: ")


def is_divergence(reason: str) -> bool:
    """Return whether a rejection or an error of a report is due to NaN or Inf."""
    return reason in (NOT_FINITE, OWN_NOT_FINITE) or has_error_type(reason, NonFiniteRows)


def _merge_findings(outcomes: Sequence[Outcome]) -> dict[str, Any]:
    """Return the nodes that any peer reports, as fields of a report; none if no peer compares its neighbours."""
    if all(outcome.suspects is None for outcome in outcomes):
        return {}
    suspects: dict[NodeId, str] = {}
    unusual: dict[NodeId, str] = {}
    for outcome in outcomes:
        suspects.update(outcome.suspects or {})
        unusual.update(outcome.unusual)
    return {"suspects": suspects, "unusual": {node: note for node, note in unusual.items() if node not in suspects}}


def _count_lag_votes(outcomes: Sequence[Outcome]) -> dict[NodeId, str]:
    """Return the nodes that most of their neighbours oppose. One that only lags is behind few of them."""
    shares: dict[NodeId, float] = defaultdict(float)
    opposed = {}
    for node, share, evidence in chain.from_iterable(outcome.lag_votes for outcome in outcomes):
        shares[node] += share
        if shares[node] > 1 / 2:
            opposed[node] = evidence
    return opposed


def _average_weights(outcomes: Iterable[Outcome]) -> dict[NodeId, float]:
    total: dict[NodeId, float] = defaultdict(float)
    receivers: dict[NodeId, float] = defaultdict(float)
    for outcome in outcomes:
        for sender, weight in outcome.weights.items():
            count = outcome.receivers.get(sender, 1)
            total[sender] += count * weight
            receivers[sender] += count
    return {sender: total[sender] / receivers[sender] for sender in total}


def _compute_consensus_distance(models: Sequence[Any]) -> float | None:
    """Return the mean distance of models from their mean; None for fewer than two, or if they are not alike."""
    if len(models) < 2 or not all(is_valid_vector(model, models[0]) for model in models):
        return None
    mean = torch.zeros(models[0].shape, dtype=torch.float64, device="cpu")
    for model in models:
        mean += model.cpu() / len(models)
    return fmean(float((model.cpu() - mean).norm()) for model in models)


Sink = Callable[[RoundReport], None]
"""Takes the report of each round, for example to show or save it. An error of a sink ends the run."""


@dataclass(frozen=True)
class Reports:
    """Evaluation and logging settings.

    Parameters
    ----------
    evaluate_every : rounds between two evaluations; 0 for none.
    audit : whether each aggregation finds how much each sender moved the model; False saves the time.
    compare_digests : whether the nodes of a star compare the digests of their models, where they have one.
    sinks : called with the report of each round.
    ledger : a folder in which each node that aggregates records every round and its inputs; `byzflow ledger check`
        computes them again. Only for aggregators that remember nothing from round to round. A folder with rounds of an
        earlier run is refused, unless that run is resumed.
    sites : names by id. The reports get the metrics of these nodes on their `site_test`; see `LearnerNode`.
    """

    evaluate_every: int = 1
    audit: bool = True
    compare_digests: bool = True
    sinks: Sequence[Sink] = ()
    ledger: str | Path | None = None
    sites: Mapping[NodeId, str] = field(default_factory=dict, repr=False)

    __setstate__ = make_setstate()


class History(list[RoundReport]):
    """The reports of all rounds, oldest first."""

    _restored_rounds = 0
    _kept_round: int | None = None

    def metric(self, name: str) -> list[float]:
        """Return the values of a metric, for the rounds that have it."""
        return [report.metrics[name] for report in self if name in report.metrics]

    def __verdict__(self) -> Verdict | None:
        rounds, start = [convert_report(vars(report)) for report in self], self._restored_rounds
        return judge_rounds(rounds[start:], rounds[:start], self._kept_round) if rounds[start:] else None

    def __setstate__(self, state: dict[str, Any]) -> None:
        attributes = dict(state)
        self.extend(attributes.pop("rounds", ()))  # in the first release, a history held its list
        vars(self).update(attributes)


def record_kept_round(history: History, number: int | None) -> None:
    """Let the verdict judge the model of this round, counted from 1, which the model's file holds."""
    history._kept_round = number


def restore_history(history: History, reports: Sequence[RoundReport]) -> None:
    """Fill a history with the reports of a checkpoint. They have their metrics, but no evidence about nodes."""
    history[:], history._restored_rounds = reports, len(reports)


class Ledgers:
    """The ledgers of these nodes: a file NODE.jsonl for each node, and a folder `inputs` for the arrays.

    Characters that file names may not have are quoted. A file is opened when its ledger is first asked for.
    """

    def __init__(self, folder: str | Path, nodes: Iterable[NodeId]) -> None:
        self.folder, self.nodes = Path(folder), tuple(nodes)
        self._open: dict[NodeId, Ledger] = {}

    def file(self, node: NodeId) -> Path:
        return self.folder / f"{quote(str(node), safe='')}.jsonl"

    def check_unused(self) -> None:
        """Raise FederationError if there are rounds of an earlier run, because a ledger holds each round once."""
        for file in map(self.file, self.nodes):
            if file.exists() and file.stat().st_size:
                raise FederationError(f"{file} holds rounds of an earlier run: resume that one, or use another folder")

    def rewind(self, done: int) -> None:
        """Keep only the first `done` rounds of an earlier run, after which this run continues."""
        for node in self.nodes:
            if self.file(node).exists():
                self.open_ledger(node).rewind(done)

    def open_ledger(self, node: NodeId) -> Ledger:
        """Return the ledger of a node; the first call opens it."""
        if node not in self._open:
            self._open[node] = Ledger(self.file(node), str(node), self.folder / INPUTS)
        return self._open[node]

    def close(self) -> None:
        for ledger in self._open.values():
            ledger.close()
        self._open.clear()


def check_recordable(operator: Operator) -> None:
    """Raise FederationError for an aggregator whose rounds cannot be computed one by one."""
    if operator.needs_server_loss:
        raise FederationError(
            f"{operator} calls a function of the server, which a ledger cannot store, so its rounds could not be "
            "checked: remove ledger, or use another aggregator"
        )
    if any(stage.needs_matrices and type(stage).remember is not Operator.remember for stage in operator.parts):
        raise FederationError(
            f"{operator} remembers the layers of earlier rounds, so a ledger's rounds could not be checked one by "
            "one: remove ledger, or use an aggregator without a memory"
        )
    remembered = operator.vector_names
    if takes_round_start(operator):
        remembered -= {ROUND_START}
    if remembered:
        raise FederationError(
            f"{operator} remembers {', '.join(sorted(remembered))} from round to round, so a ledger's "
            "rounds could not be checked one by one: remove ledger, or use an aggregator without a memory"
        )


MAX_COLUMNS = 2000
COUNTS = ("connected", "rejected", "missing", "errors")


def flatten_report(report: RoundReport) -> dict[str, float]:
    """Return the round (from 1), seconds, metrics, and numbers of connected, rejected, missing and failed nodes.

    Virtual seconds and bytes are there if the run has them.
    """
    counts = {name: len(getattr(report, name)) for name in COUNTS}
    others = {name: value for name in ("virtual_seconds", *TRAFFIC) if (value := getattr(report, name)) is not None}
    return {"round": report.round + 1, "seconds": report.seconds, **counts, **others, **report.all_metrics()}


class RoundFile:
    """A per-round log: metrics in a .csv file, or full reports in a .jsonl file.

    RoundFile("metrics.csv", metrics=("accuracy", "loss"))

    `metrics` are the columns after round, seconds and the counts. A metric that a round does not have is left empty;
    in JSON, NaN and Inf are null. Then comes the time at which a round ended. With `extend`, each further metric gets a
    column after the time, when a round first has it. An existing file keeps its first `done` rounds, for a run that
    continues after them, and its columns if it has metrics. In JSON, the first line also holds the `settings`.
    Raises SpecError for a file that cannot be written, that holds something else, or whose name ends otherwise.
    """

    _extends_sites = False

    def __init__(
        self,
        path: str | Path,
        metrics: Sequence[str] = ("accuracy", "loss"),
        done: int = 0,
        settings: Mapping[str, Any] | None = None,
        *,
        extend: bool = False,
    ) -> None:
        self.check(path)
        check_kind(path, "the rounds of a run")
        self._settings = dict(settings or {})
        table = Path(path).suffix.lower() == ".csv"
        self.path, self._write_failed = Path(path), False
        self._file = _open_for_append(self.path, done, _parse_csv_round if table else _parse_json_round)
        may_extend = extend and self.path.is_file()
        columns = ("round", "seconds", *COUNTS, *metrics, "time")
        if table and self._file.tell():  # an earlier release, or other metrics, made the file's columns
            with Path(path).open(encoding="utf-8", newline="") as existing:
                rows = csv.DictReader(existing)
                columns = tuple(rows.fieldnames or ())
                extend = extend and not any(row.get("loss") or row.get("accuracy") for row in rows)
        self._extend = extend and self.path.is_file()
        self._extends_sites = may_extend and any(name.startswith("site/") for name in columns)
        self._columns = columns if table else None
        if table and not self._file.tell():
            try:
                self._append_line(",".join(columns))
            except OSError as error:
                raise _make_write_error(self.path, error) from None

    @staticmethod
    def check(path: str | Path) -> None:
        """Raise SpecError for a name that ends in neither .csv nor .jsonl, without touching a file."""
        if Path(path).suffix.lower() not in (".csv", ".jsonl"):
            raise SpecError(f"{path} must end in .csv or .jsonl")

    def __call__(self, report: RoundReport) -> None:
        """Write the round at once, so that it is saved if the next round fails.

        On a full disk, the file lacks the round, a warning is logged, and the run goes on.
        """
        if self._columns is None:
            more = {"settings": self._settings} if self._settings and not self._file.tell() else {}
            line = msgspec.json.encode({"format": WHOLE_LINE, **report.as_dict(), **more}).decode()
        else:
            if self._extend:
                columns = set(self._columns)
                self._add_columns([name for name in report.all_metrics() if name not in columns])
            elif self._extends_sites:  # a site may have another name than in the run that began the file
                self._add_columns(self._list_columns_of_new_sites(report))
            row = StringIO(newline="")
            writer = csv.DictWriter(row, self._columns, extrasaction="ignore", lineterminator="")
            writer.writerow(flatten_report(report) | {"time": report.time})
            line = row.getvalue()
        try:
            self._append_line(line)
        except OSError as error:
            if not self._write_failed:
                why = error.strerror or error
                log.warning("%s lacks round %d and later ones: %s; the run continues", self.path, report.round + 1, why)
            self._write_failed = True
        else:
            self._write_failed = False

    def _list_columns_of_new_sites(self, report: RoundReport) -> list[str]:
        sites = {name.split("/")[1] for name in self._columns or () if name.startswith("site/")}
        return [name for name in report.all_metrics() if name.startswith("site/") and name.split("/")[1] not in sites]

    def _add_columns(self, names: Sequence[str]) -> None:
        """Replace the table by one with these further columns, up to MAX_COLUMNS. On a full disk it stays as it is."""
        assert self._columns is not None
        if not (names := names[: max(0, MAX_COLUMNS - len(self._columns))]):
            return
        path = self.path.resolve()
        wider = path.with_name(f".{path.name}.new")
        try:
            with path.open(encoding="utf-8", newline="") as old, wider.open("w", encoding="utf-8", newline="") as new:
                rows = (row + [""] * len(names) for row in islice(csv.reader(old), 1, None))
                csv.writer(new, lineterminator="\n").writerows(chain([[*self._columns, *names]], rows))
            copy_mode(path, wider)
            self._file.close()  # Windows replaces no open file
            try:
                wider.replace(path)
            finally:
                self._file = path.open("ab", buffering=0)
        except OSError as error:
            log.warning("%s lacks the column %s and further ones: %s", self.path, names[0], error.strerror or error)
            self._extend = self._extends_sites = False
            with suppress(OSError):
                wider.unlink()
        else:
            self._columns = (*self._columns, *names)

    def _append_line(self, line: str) -> None:
        """Append a whole line, or raise OSError and append nothing."""
        end, remaining = self._file.seek(0, SEEK_END), memoryview(f"{line}\n".encode())
        try:
            while remaining:
                remaining = remaining[self._file.write(remaining) :]
        except OSError:
            with suppress(OSError):
                self._file.truncate(end)
            raise

    def close(self) -> None:
        """Close the file. May be called twice."""
        self._file.close()


def _open_for_append(path: Path, done: int, parse_round: Callable[[bytes], int]) -> FileIO:
    """Return the file, open for appending. It keeps only the complete lines of rounds before `done`."""
    try:
        if done and path.exists():
            with path.open("rb+") as file:
                lines = takewhile(lambda line: line.endswith(b"\n") and parse_round(line) < done, file)
                file.truncate(sum(map(len, lines)))
        return path.open("ab" if done else "wb", buffering=0)  # a buffer would keep what a full disk does not take
    except OSError as error:
        raise _make_write_error(path, error) from None
    except (ValueError, KeyError, TypeError, msgspec.MsgspecError):
        raise SpecError(f"{path} holds something other than the rounds of a run: use another file") from None


def _make_write_error(path: Path, error: OSError) -> SpecError:
    return SpecError(f"{path} cannot be written: {error.strerror or error}")


def _parse_csv_round(line: bytes) -> int:
    """Return the round, from 0, of a line of a table; -1 for the header."""
    first = line.partition(b",")[0]
    return -1 if first == b"round" else int(first) - 1


def _parse_json_round(line: bytes) -> int:
    formats.check_line_version("metrics.file", line, formats.ROUNDS)
    return int(msgspec.json.decode(line)["round"])


def has_failed_with_all_vectors(report: RoundReport) -> bool:
    """Return whether a round has no result, although no node was missing, rejected or faulty."""
    return bool(report.problem) and not (report.missing or report.rejected or report.away or report.errors)
