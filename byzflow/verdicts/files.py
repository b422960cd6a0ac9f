"""The files that a run writes, read while they grow: rounds, the audit of Flower, or faults of ranks."""

from __future__ import annotations

import re
import warnings
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from importlib.metadata import entry_points
from os import PathLike
from pathlib import Path
from typing import Any, NotRequired, TypedDict

import msgspec

from byzflow.common import formats, text_files
from byzflow.common.fault_file import LINE_START, Fault
from byzflow.common.output_files import is_torn_line
from byzflow.errors import ArgumentError, SpecError
from byzflow.verdicts.protection import Basis
from byzflow.verdicts.ranks import convert_fault, judge_faults
from byzflow.verdicts.rounds import Round, apply_latest_names, convert_report, share_round
from byzflow.verdicts.tables import Record, restore_line, share_tables
from byzflow.verdicts.verdict import Verdict, judge_rounds

MAX_FILE_BYTES = 1 << 31
# If the last bytes that were read have changed, a restart has written the file again.
COMPARED_BYTES = 256
RUN_FILE_START = rb'\A\{("record": ?"fault"|("format": ?\d+, ?)?("round": ?\d+, ?"seconds"|"step": ?"))'
ROUNDS_FILE_START = rb'\A\{("format": ?\d+, ?)?"round": ?\d+, ?"seconds"'
KINDS = "the rounds of metrics.file (.jsonl), a Flower audit, or faults.jsonl"
ByNode = dict[str, float]


class _Report(TypedDict):
    """The keys of a `RoundReport` that a verdict and a page need."""

    round: int
    seconds: NotRequired[float]
    connected: NotRequired[list[int | str]]
    metrics: NotRequired[dict[str, float | None]]
    weights: NotRequired[ByNode]
    sizes: NotRequired[ByNode]
    moved: NotRequired[dict[str, ByNode]]
    apart: NotRequired[float | None]
    suspects: NotRequired[dict[str, str] | None]
    unusual: NotRequired[dict[str, str]]
    rejected: NotRequired[dict[str, str]]
    missing: NotRequired[list[int | str]]
    absent: NotRequired[dict[str, str]]
    errors: NotRequired[dict[str, str]]
    problem: NotRequired[str]
    solver: NotRequired[str]
    byzantine: NotRequired[list[int | str]]
    sites: NotRequired[dict[str, dict[str, float | None]]]
    from_sites: NotRequired[bool]
    names: NotRequired[dict[str, str]]
    set_aside: NotRequired[list[int | str] | None]
    trusted: NotRequired[list[int | str] | None]
    validation: NotRequired[str | None]
    excluded: NotRequired[dict[str, str]]
    basis: NotRequired[Basis]
    abandoned: NotRequired[list[int]]
    kept_folder: NotRequired[str]
    time: NotRequired[str]
    settings: NotRequired[dict[str, Any]]


class RunFile:
    """The last run of a file. `reports` has the lines of a federation, and `faults` those of ranks."""

    def __init__(self, path: str | PathLike[str]) -> None:
        self.path = Path(path)
        if self.path.suffix.lower() == ".csv":
            raise SpecError(f"{path} has no weights of single nodes: let metrics.file end in .jsonl")
        self._clear()

    def _clear(self) -> None:
        self.rounds: list[Round] = []
        self.reports: list[dict[str, Any]] = []
        self.faults: list[Fault] = []
        self.evaluations: dict[str, dict[int, dict[str, float]]] = {"clients": {}, "server": {}}
        """The metrics of a Flower run's model, by those who measured them and by round."""
        self._offset = self._lines = self._earlier_runs = 0
        self._tail = b""
        self._last_text = ""
        self._last_line: Record = {}  # of training

    def read_all(self) -> bool:
        """Read a file that no longer grows, and return whether a crash has cut its last line. Raises SpecError."""
        *lines, last = text_files.read_file_text(self.path, MAX_FILE_BYTES).rstrip("\r\n").split("\n")
        for line in lines:
            self._add_line(line)
        is_cut = last.startswith("{") and not _is_json(last) and not is_torn_line(last, self._last_text)
        if not is_cut:
            self._add_line(last)
        if not self.rounds:
            raise SpecError(f"{self.path} is empty: no round has ended")
        self.rounds = apply_latest_names(self.rounds)
        return is_cut

    def read_new(self, max_bytes: int = MAX_FILE_BYTES) -> bool:
        """Read the whole lines that are new, and return whether anything changed. A missing file counts as empty."""
        offset = self._offset
        try:
            with self.path.open("rb") as file:
                file.seek(offset - len(self._tail))
                if is_replaced := file.read(len(self._tail)) != self._tail:
                    self._clear()
                    file.seek(0)
                while (line := file.readline(max_bytes - self._offset)).endswith(b"\n"):
                    self._add_line(line.decode("utf-8-sig", "replace"))
                    self._offset += len(line)
                    last_start = self._tail.rfind(b"\n", 0, -1) + 1
                    self._tail = self._tail[last_start:] + line  # an audit completes one of its last two lines
        except FileNotFoundError:
            return False
        except OSError as error:
            raise SpecError(f"{self.path} cannot be read: {error.strerror}") from None
        if self._offset != offset:
            self.rounds = apply_latest_names(self.rounds)
        return is_replaced or self._offset != offset

    def judge(self) -> Verdict | None:
        """Return the verdict; None before the first round."""
        verdict = judge_faults(self.faults) if self.faults else judge_rounds(self.rounds) if self.rounds else None
        if verdict is None or not self._earlier_runs:
            return verdict
        note = f"The file holds {self._earlier_runs + 1} runs, and this is the last one."
        return replace(verdict, training={**verdict.training, "earlier runs": note})

    def _add_line(self, line: str) -> None:
        self._lines += 1
        source, start = f"{self.path}, line {self._lines}", line.strip()[: len(LINE_START)]
        if not start or (LINE_START.startswith(start) and not _is_json(line)):  # faults go on behind a cut line
            return
        previous, self._last_text = self._last_text, line
        if is_torn_line(line, previous):
            warnings.warn(f"{source} is skipped, because its rewrite stopped midway", stacklevel=4)
            return
        try:
            self._add_record(msgspec.json.decode(line, type=dict[str, Any]), source)
        except (msgspec.MsgspecError, KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
            if isinstance(error, SpecError):
                raise
            raise SpecError(f"{source} is malformed ({error}): expected {KINDS}") from None

    def _add_record(self, record: dict[str, Any], source: str) -> None:
        version = record.get("format", 0)
        if "record" in record:
            formats.check_version(source, version, formats.FAULTS)
            self.faults.append(msgspec.convert(record, Fault))
            self.rounds.append(convert_fault(self.faults[-1]))
        elif "step" in record:
            formats.check_version(source, version, formats.AUDIT)
            line = self._restore_line(record) if record["step"] == "train" else record
            round = _load_audit_reader()(line, *self.rounds[-1:])
            if round is not None and record["step"] == "train":
                self._add_round(round)
            elif round is not None:
                self.rounds[-1] = round
            self._add_evaluation(record)
        elif "inputs" in record:
            raise SpecError(f"{self.path} is a ledger, which byzflow ledger reads: expected {KINDS}")
        else:
            formats.check_version(source, version, formats.ROUNDS)
            report = dict(msgspec.convert(self._restore_line(record), _Report))
            self._add_round(convert_report(report))
            if self.reports:
                report |= share_tables(self.reports[-1], report)
            self.reports[len(self.rounds) - 1 :] = [report]

    def _restore_line(self, record: Record) -> Record:
        self._last_line = restore_line(self._last_line, record)
        return self._last_line

    def _add_evaluation(self, record: dict[str, Any]) -> None:
        """Keep the metrics in a line of an audit. A line of training has those of the round before."""
        number, metrics = int(record["round"]), msgspec.convert(record.get("model_metrics", {}), dict[str, float])
        if record["step"] != "train":
            self.evaluations["clients"][number] = metrics
            return
        for by_round in self.evaluations.values():
            while by_round and next(reversed(by_round)) >= number:  # a restarted run repeats them
                by_round.popitem()
        self.evaluations["server"][number - 1] = metrics
        self.evaluations["server"][number] = self.rounds[-1].basis.get("final_metrics", {})

    def _add_round(self, round: Round) -> None:
        """Add a round in place of those that a restarted run repeats."""
        self._earlier_runs += bool(self.rounds) and not round.abandoned and round.number <= self.rounds[0].number
        while self.rounds and self.rounds[-1].number >= round.number:
            self.rounds.pop()
        self.rounds.append(share_round(self.rounds, round))


def is_run_file(path: Path) -> bool:
    """Return whether the name or the first line of a file is that of a run."""
    if path.suffix.lower() in (".jsonl", ".csv"):
        return True
    return _starts_with(path, RUN_FILE_START)


def is_rounds_file(path: Path) -> bool:
    """Return whether the first line of a file is a round of a federation or of a `RobustServer`."""
    return _starts_with(path, ROUNDS_FILE_START)


def _starts_with(path: Path, pattern: bytes) -> bool:
    try:
        with path.open("rb") as file:
            return bool(re.match(pattern, file.read(COMPARED_BYTES)))
    except OSError:
        return False


def make_verdict(run: Any) -> Verdict | None:
    """Return the verdict of a run; None if no round has ended.

    Parameters
    ----------
    run : a `Robust` of either Flower API, a `RobustDDP`, its strategy, a `RobustReducer`, a `RankWatch`,
        `VirtualWorkers`, a `RobustServer`, a `GossipPeer`, a `RobustGossip`, a `GossipStrategy`, the `History` of a
        federation, or the path of a file that `byzflow watch` reads.

    Returns
    -------
    verdict : a `Verdict`, or None. Of several ranks, only the first one has a verdict.

    Raises
    ------
    ArgumentError : `run` is another object.
    SpecError : the file is invalid.

    >>> import byzflow
    >>> import torch
    >>> x, y = torch.randn(64, 2), torch.randint(2, (64,))
    >>> nodes = [byzflow.LearnerNode(torch.nn.Linear(2, 2), (x, y), seed=k) for k in range(4)]
    >>> nodes.append(byzflow.AttackNode("sign_flip(scale=20)"))
    >>> history = byzflow.Federation(nodes, "star", "auto", f=1, begin="copy").train(rounds=4)
    >>> "node 4" in byzflow.make_verdict(history).suspects
    True
    """
    if isinstance(run, str | PathLike):
        file = RunFile(run)
        file.read_all()
        return file.judge()
    if not hasattr(type(run), "__verdict__"):
        kinds = "a Robust, a RobustServer, a RobustDDP, a RobustReducer, a RankWatch, a GossipPeer, a History or a path"
        raise ArgumentError(f"make_verdict needs {kinds}, got {type(run).__name__}")
    verdict: Verdict | None = run.__verdict__()
    return verdict


def _is_json(line: str) -> bool:
    try:
        msgspec.json.decode(line)
    except (msgspec.MsgspecError, RecursionError):
        return False
    return True


@cache
def _load_audit_reader() -> Callable[..., Round | None]:
    reader: Callable[..., Round | None] = entry_points(group="byzflow.audit_formats")["flower"].load()
    return reader
