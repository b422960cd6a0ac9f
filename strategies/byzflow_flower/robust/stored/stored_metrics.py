"""The metrics and audits of a run's rounds. A checkpoint holds the latest ones, and a file beside it the others."""

import json
from collections.abc import Mapping
from contextlib import suppress
from logging import getLogger
from typing import Any

from flwr.app import MetricRecord

from byzflow.checkpoints.history_file import EARLIER, HistoryFile

logger = getLogger("flwr")  # Flower's own
TRAIN, EVALUATE, SERVER = "train", "evaluate", "server"
AUDITS = {TRAIN: "train audit", EVALUATE: "evaluate audit"}
KINDS = TRAIN, EVALUATE, SERVER, *AUDITS.values()
ByKind = dict[str, dict[int, dict[str, Any]]]


class StoredMetrics:
    """The metrics by kind and round, for the checkpoint with this history."""

    def __init__(self, file: HistoryFile) -> None:
        self._file = file
        self._all: ByKind = {kind: {} for kind in KINDS}
        self._latest: ByKind = {kind: {} for kind in KINDS}  # those that the file lacks

    def add(self, kind: str, server_round: int, metrics: MetricRecord | None) -> MetricRecord | None:
        """Keep the metrics of a round, and return them."""
        if metrics is not None:
            self._all[kind][server_round] = self._latest[kind][server_round] = dict(metrics)
        return metrics

    def get(self, kind: str, server_round: int) -> MetricRecord | None:
        metrics = self._all[kind].get(server_round)
        return None if metrics is None else MetricRecord(dict(metrics))

    def add_audit(self, step: str, server_round: int, line: bytes) -> None:
        self._latest[AUDITS[step]][server_round] = {"line": line.decode()}

    def pop_audits(self) -> list[bytes]:
        """Return the lines of the audit that `load` has read, in their order."""
        train, evaluate = (self._all[kind] for kind in AUDITS.values())
        entries = [
            step.pop(number) for number in sorted({*train, *evaluate}) for step in (train, evaluate) if number in step
        ]
        return [entry["line"].encode() for entry in entries]

    def store(self) -> dict[str, Any]:
        """Return the entries of a checkpoint. Raises NotWritten."""
        text = json.dumps(self._latest)
        if self._file.is_due(max(map(len, self._latest.values())), len(text)):
            self._file.append_lines([text])
            self._latest = {kind: {} for kind in KINDS}
            text = "{}"
        return {"metrics": text} | self._file.describe()

    def load(self, saved: Mapping[str, Any]) -> None:
        """Take the metrics of a checkpoint. Without its history, the run goes on with a warning."""
        if EARLIER in saved:
            self._load_history(saved[EARLIER])
        _merge_metrics(saved["metrics"], self._all, self._latest)

    def _load_history(self, earlier: Mapping[str, Any]) -> None:
        lines, is_whole = self._file.read_lines(earlier)
        if is_whole:
            for line in lines:
                _merge_metrics(line, self._all)
            return
        logger.warning(
            "%s is missing or damaged: the run continues, but lacks metrics of early rounds", self._file.path
        )
        with suppress(ValueError, TypeError, LookupError, AttributeError, RecursionError):
            for line in lines:
                _merge_metrics(line, self._all, self._latest)


def _merge_metrics(text: str | bytes, *targets: ByKind) -> None:
    for kind, by_round in json.loads(text).items():
        metrics = {int(number): dict(values) for number, values in by_round.items()}
        for target in targets:
            target[kind].update(metrics)
