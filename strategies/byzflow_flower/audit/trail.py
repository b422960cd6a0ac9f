"""Output of each round's audit: memory, Flower's log, and optionally a file and TensorBoard."""

import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from itertools import islice
from logging import INFO, WARNING, getLogger
from pathlib import Path
from typing import Any, ClassVar

import msgspec

import byzflow
from byzflow.checkpoints.outputs import EVENTS_SUFFIX
from byzflow.common.attributes import StoredPart
from byzflow.common.files.output_files import prepare_audit_file
from byzflow.errors import ByzflowError, sanitize_line
from byzflow.records.reader import RecordFile, Runs
from byzflow.records.round_audit import list_participants
from byzflow.records.tables import SharedTable, share_tables
from byzflow.records.writer import append_lines
from byzflow.verdicts.conversion import convert_record, convert_run
from byzflow.verdicts.evaluations import Evaluation, ScoreGaps
from byzflow.verdicts.rounds import name_node
from byzflow.verdicts.suspect_history import SuspectHistory
from byzflow.verdicts.verdict import MAX_LINE_CHARS, Verdict, judge_rounds, needs_attention
from byzflow_flower.audit import file as audit_file
from byzflow_flower.audit.change_log import ChangeLog
from byzflow_flower.audit.reputation import Reputation, update_scores
from byzflow_flower.audit.round_audit import RoundAudit
from byzflow_flower.audit.self_reports import compute_medians, select_reports

log = getLogger("flwr").log  # Flower's own logger
MAX_METRICS, MAX_METRIC_CHARS = 12, 60
MAX_READ_METRICS = 200
MODEL_KEYS = "model_sha256", "byzflow_version"
UNCHANGED = (
    "The clients' updates never changed the model. "
    "Next: check that the clients send their trained weights, and that your strategy uses the replies."
)
PUBLIC_STATE = (
    *("training", "evaluation", "restored", "members", "set_aside", "abandoned", "kept_folder", "names", "client_ids"),
    *("claimed_names", "last_round", "unchanged_rounds"),
)
PRIVATE_STATE = (
    *("exclude_after", "file", "earlier_evaluations", "server_metrics"),
    *("last_line", "last_evaluation", "unwritten"),
)


class AuditTrail(StoredPart):
    """The audits of a run, and the reputation of each node that follows from them.

    A node is excluded after `exclude_after` strikes. Each round appends a JSON line to `file`, and events to the folder
    `tensorboard`. None turns each off. Raises ByzflowError if the file is not writable or TensorBoard is missing.
    """

    STORED: ClassVar = {key: key for key in PUBLIC_STATE} | {key: f"_{key}" for key in PRIVATE_STATE}
    members: Collection[int] | None = None
    """The connected nodes."""
    set_aside: tuple[int, ...] = ()
    abandoned: tuple[int, ...] = ()
    kept_folder = ""
    names: Mapping[int, str] = {}
    client_ids: Mapping[int, str] = {}
    """These five go into the next `RoundAudit`."""
    suspect_history: SuspectHistory | None = None
    """For the checkpoint, if earlier ones are kept."""
    _earlier_evaluations = 0  # of other runs
    _server_metrics: Mapping[str, float] = {}
    _written_reputation: Reputation | None = None  # whose scores the file has
    last_round: int | None = None
    """The round after which the final model is measured or saved, if it is."""
    _last_line = b""  # of the latest round's training, in the file
    _last_evaluation = b""  # the line after it
    _unwritten: tuple[bytes, ...] = ()  # the lines that a full disk has refused
    unchanged_rounds = 0
    """The last rounds in a row with an update of zero, or in which the strategy returned no model."""
    restored: Sequence[RoundAudit] = ()
    """The audits before a resume, for the verdict."""
    unsaved: list[tuple[str, int, bytes]] | None = None
    """With a checkpoint, the step, round and line of each audit that it lacks. `write_saved_round` follows it."""

    def __init__(self, exclude_after: int | None, file: str | Path | None, tensorboard: str | Path | None) -> None:
        self.training: list[RoundAudit] = []
        self.evaluation: list[RoundAudit] = []
        self.reputation = Reputation()
        self.claimed_names: dict[int, str] = {}
        self._kept_reports: dict[int, Evaluation] = {}
        self._score_gaps = ScoreGaps()
        self._changes = ChangeLog()
        self._exclude_after = exclude_after
        self._file = None if file is None else prepare_audit_file(file)
        if self._file is not None:  # with a local SuperLink, relative paths begin where it was first started
            log(INFO, "The audit of each round goes to %s", self._file)
        self._board = None if tensorboard is None else _open_tensorboard(tensorboard)

    def state_dict(self) -> dict[str, Any]:
        """Return built-in types and public classes. The lists of audits are no copies: an app may hold them too."""
        return super().state_dict() | {
            "changes": self._changes.state_dict(),
            "reputation": vars(self.reputation),
            "kept_reports": {node: report._asdict() for node, report in self._kept_reports.items()},
            "score_gaps": vars(self._score_gaps),
            "suspect_history": msgspec.to_builtins(self.suspect_history),
            "board_folder": None if self._board is None else self._board.get_logdir(),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._changes.load_state_dict(state["changes"])
        self.reputation = Reputation(**state["reputation"])
        self._kept_reports = {node: Evaluation(**report) for node, report in state["kept_reports"].items()}
        self._score_gaps = ScoreGaps(**state.get("score_gaps", {}))
        self.suspect_history = msgspec.convert(state["suspect_history"], SuspectHistory | None)
        self._board = None if state["board_folder"] is None else _open_tensorboard(state["board_folder"])

    @property
    def excluded(self) -> tuple[int, ...]:
        return self.reputation.excluded(self._exclude_after)

    @property
    def unasked(self) -> set[int]:
        """The nodes that get no messages."""
        return {*self.excluded, *self.set_aside}

    @property
    def file(self) -> Path | None:
        return self._file

    @property
    def latest(self) -> RoundAudit:
        """The last round of training. A checkpoint ends with one."""
        return (self.training or self.restored)[-1]

    def list_outputs(self) -> list[str | Path]:
        return list(filter(None, (self._file, self._board and self._board.get_logdir())))

    def restore(self, lines: Sequence[bytes], checkpoint: Path) -> None:
        """Continue after the audits of a checkpoint, and let the file have each of them once."""
        saved = RecordFile(checkpoint)
        saved.add_lines(line.decode() for line in lines)
        self.restored = [audit for run in saved.runs[-1:] for audit in run if isinstance(audit, RoundAudit)]
        if self._file is None or not lines:
            return
        try:
            missing, self._last_line = audit_file.prepare_resume(self._file, lines, is_rewound=bool(self.abandoned))
            self._unwritten = tuple(missing)
            self._flush_lines(self._file)
        except OSError as error:
            log(WARNING, "the audit may lack or repeat a round: %s", error)

    def write_saved_round(self) -> None:
        """Write the round of training that waits for its checkpoint. A kill between the two then repeats no line."""
        for step, number, line in self.unsaved or ():
            if step == "train":
                self._append_line(number, line)
        self.unsaved = []

    def judge_run(self) -> Verdict | None:
        """Return the verdict of the last run."""
        runs = Runs([*self.restored, *self.training])
        if not runs:
            return None
        rounds = convert_run([*runs[-1], *self.evaluation[self._earlier_evaluations :]])
        verdict = judge_rounds(rounds)
        has_failed_round = any(round.problem for round in rounds)
        if self.unchanged_rounds >= len(rounds) and not has_failed_round:
            return replace(verdict, training={**verdict.training, "unchanged": UNCHANGED})
        return verdict

    def log_verdict(self) -> None:
        """Log the verdict, as a warning unless honest participants often cause its findings."""
        verdict = self.judge_run()
        if verdict is None:
            return
        dropouts = set(self._changes.list_dropouts(len(self.training))).intersection(self.members or ())
        names = {name_node(node, self.names.get(node)) for node in dropouts}
        level = WARNING if needs_attention(verdict, names) or self.latest.unmatched_exclusions else INFO
        for line in verdict.lines():
            log(level, "%s", line)

    def add_claims(self, audit: RoundAudit, names: Mapping[int, str], examples: Mapping[int, str]) -> None:
        """Give a round of training what its nodes report of themselves. It has the examples of accepted ones."""
        self.claimed_names.update(names)
        rejected = [rejection.node_id for rejection in audit.rejected]
        claims = {str(node): examples[node] for node in rejected if node in examples}
        for node in (*audit.examples, *rejected):
            if node in self.claimed_names:
                claims[str(node)] = self.claimed_names[node]
        if claims:
            audit.basis["claims"] = claims

    def record_training(self, audit: RoundAudit, f: int, asked: Collection[int] = ()) -> None:
        """Record a round of training with at most f malicious nodes, add suspicions and exclusions, and log it."""
        is_file_current = self._written_reputation is self.reputation and audit.server_round > 1
        self.reputation = self.reputation.add_round(audit.weights, audit.distances, audit.rejected, f)
        certain = dict.fromkeys(self.excluded, 1.0)
        audit = replace(audit, suspicion=update_scores(self.reputation.suspicion, certain), excluded=self.excluded)
        audit = replace(audit, set_aside=self.set_aside, abandoned=self.abandoned, kept_folder=self.kept_folder)
        audit = self._add_names_and_time(replace(audit, model_metrics=self._server_metrics))
        self.abandoned = ()
        self._last_line = self._last_evaluation = b""
        self._server_metrics = {}
        before = self.training[-1] if self.training else None
        if before is not None and audit.server_round <= before.server_round:
            self._earlier_evaluations = len(self.evaluation)
        has_many_nodes = isinstance(audit.suspicion, SharedTable)
        self.training.append(share_tables(before, audit) if has_many_nodes else audit)
        if self.suspect_history is not None:
            self.suspect_history.add_round(convert_record(audit))
        self._changes.log_replies(audit, asked, self.names)
        self._changes.log_training(before, audit, f, self.names)
        self._changes.log_costs(self.training)
        if is_file_current:
            self._write_outputs(audit_file.drop_unchanged_suspicion(audit), before)
        else:
            self._write_outputs(audit)

    def record_evaluation(
        self, audit: RoundAudit, asked: Collection[int] = (), reports: Mapping[int, object] | None = None
    ) -> None:
        """Record an evaluation. `reports` has the metrics of each client."""
        if reports and (self.training or self.restored):
            numbers = {node: _select_numbers(metrics, MAX_READ_METRICS) for node, metrics in reports.items()}
            nodes = {name_node(node, self.names.get(node)): node for node in numbers}
            if remark := self._score_gaps.add({name: numbers[node] for name, node in nodes.items()}):
                log(WARNING, "aggregate_evaluate: %s", sanitize_line(remark, MAX_LINE_CHARS))
            gaps = self._score_gaps.gaps
            medians = compute_medians(numbers, {metric for _, metric in gaps})
            far = {nodes[name] for name, _ in gaps if name in nodes}
            kept = select_reports(numbers, medians, self.latest, self._kept_reports, far)
            audit = replace(audit, self_reported=kept, self_reported_medians=medians)
        audit = self._add_names_and_time(audit)
        self.evaluation.append(audit)
        self._changes.log_replies(audit, asked, self.names)

    def finish_evaluation(self, metrics: object) -> None:
        """Give the latest evaluation its result, and write it."""
        self.evaluation[-1] = replace(self.evaluation[-1], model_metrics=_select_numbers(metrics))
        self._write_outputs(self.evaluation[-1])

    def record_results(self, evaluate: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap the server's own evaluation, so that the next round of training has its result."""

        def evaluate_and_record(*args: Any, **kwargs: Any) -> Any:
            metrics = evaluate(*args, **kwargs)
            self._server_metrics = _select_numbers(metrics)
            return metrics

        return evaluate_and_record

    def record_model(self, sha256: str) -> None:
        """Tie the run to the file of its final model."""
        if self.training or self.restored:  # the earliest checkpoints have no audits
            self.latest.basis.update({"model_sha256": sha256, "byzflow_version": byzflow.__version__})

    def finish_run(self) -> None:
        """Add what is known of the final model to the last round, whose lines are in the file already."""
        basis = self.latest.basis
        if self._server_metrics:
            basis["final_metrics"] = dict(self._server_metrics)
        model = {key: value for key, value in basis.items() if key in MODEL_KEYS}
        is_finished = bool(model) or self.latest.server_round == self.last_round
        self.last_round = None
        if self._file is None:
            return
        try:
            self._flush_lines(self._file)
            if is_finished and self._last_line:
                audit_file.replace_basis(self._file, self._last_line, basis)
            if model and self._last_evaluation:
                audit_file.replace_basis(self._file, self._last_evaluation, model)
        except OSError as error:
            log(WARNING, "the audit lacks the end of the run: %s", error)

    def _add_names_and_time(self, audit: RoundAudit) -> RoundAudit:
        nodes = list_participants(audit)
        nodes += [*(audit.suspects or ()), *audit.unusual, *audit.excluded, *audit.set_aside, *audit.departed]
        nodes += [*audit.joined, *audit.exclusions, *(audit.trusted or ()), *audit.self_reported]
        names = {node: self.names[node] for node in nodes if node in self.names}
        cids = {node: self.client_ids[node] for node in nodes if not self.client_ids.get(node, "0").isdecimal()}
        return replace(audit, names=names, client_ids=cids, time=datetime.now(UTC).isoformat(timespec="seconds"))

    def _write_outputs(self, audit: RoundAudit, before: RoundAudit | None = None) -> None:
        is_training = audit.step == "train"
        if self._file is not None or self.unsaved is not None:
            may_grow = is_training or self.unsaved is not None  # an evaluation only gets the saved model's digest
            line = audit_file.encode_audit(audit, before, may_grow and audit.server_round == self.last_round)
            if is_training:
                self._written_reputation = self.reputation
                self._last_line = line
            else:
                self._last_evaluation = line
            if self.unsaved is not None:
                self.unsaved.append((audit.step, audit.server_round, line))
            if self.unsaved is None or not is_training:
                self._append_line(audit.server_round, line)
        if self._board is not None:
            with _warn_of_full_disk(audit.server_round):
                for name, value in audit.by_node().items():
                    self._board.add_scalar(f"{audit.step}/{name}", value, audit.server_round)
                self._board.flush()

    def _append_line(self, number: int, line: bytes) -> None:
        if self._file is not None:
            self._unwritten += (line,)
            with _warn_of_full_disk(number):
                self._flush_lines(self._file)

    def _flush_lines(self, file: Path) -> None:
        """Append the lines that the file lacks. Raises OSError, and keeps them for the next time."""
        if self._unwritten:
            append_lines(file, self._unwritten)
            self._unwritten = ()


@contextmanager
def _warn_of_full_disk(number: int) -> Iterator[None]:
    try:
        yield
    except OSError as error:  # it must not end the training
        log(WARNING, "the audit of round %d is not written: %s", number, error)


def _select_numbers(metrics: object, count: int = MAX_METRICS) -> dict[str, float]:
    """Return the first finite numbers of an app's result, which may be of any type."""
    items = metrics.items() if isinstance(metrics, Mapping) else ()
    numbers = ((name, value) for name, value in items if isinstance(value, int | float))
    finite = ((name, value) for name, value in numbers if abs(value) <= sys.float_info.max / 2)  # also if rounded
    return {str(name)[:MAX_METRIC_CHARS]: float(value) for name, value in islice(finite, count)}


def _open_tensorboard(folder: str | Path) -> Any:
    try:
        from torch.utils.tensorboard import SummaryWriter
    except ImportError:
        raise ByzflowError("tensorboard_dir needs TensorBoard: pip install tensorboard") from None
    return SummaryWriter(str(folder), filename_suffix=EVENTS_SUFFIX)
