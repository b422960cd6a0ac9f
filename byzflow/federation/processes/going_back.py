"""The part of a server among processes that lets its owner go back: kept checkpoints, and files of abandoned rounds."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from threading import Lock
from typing import Any

from byzflow.aggregation import kept_checkpoints, suspects
from byzflow.aggregation import state as memory
from byzflow.aggregation.round_runner import node_sort_key
from byzflow.common.output_files import copy_mode, replace_file
from byzflow.errors import NotWritten
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.round_report import RoundReport
from byzflow.federation.runtime.checkpoint import OUTDATED_MODEL
from byzflow.federation.runtime.model_writer import ModelWriter
from byzflow.verdicts.rounds import convert_report, name_node
from byzflow.verdicts.suspect_history import SuspectHistory


class GoingBack:
    """Keeps a server's checkpoints, and continues from a folder of `byzflow rewind`."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment
        self._done = 0  # before this process
        self._abandoned: tuple[int, ...] = ()
        self._abandoned_model: Path | None = None
        self._history = SuspectHistory()
        self._history_lock = Lock()  # a thread saves the checkpoint

    def resume(self, saved: Mapping[str, Any], writer: ModelWriter | None) -> None:
        """Go on from a checkpoint. The model's file keeps its best round, unless that round is abandoned."""
        self._done = int(saved["rounds"])
        self._abandoned = kept_checkpoints.read_abandoned(saved)
        self._history = kept_checkpoints.read_suspect_history(saved) or SuspectHistory()
        if writer is None:
            return
        if self._abandoned and writer.find_written_round() > self._done:
            self._abandoned_model = Path(writer.file)
        else:
            writer.resume(bool(saved.get(OUTDATED_MODEL)))

    def prepare_files(self, say: Callable[[str], None]) -> bool:
        """Keep the files that the next rounds would replace. Return whether to save round 0. Raises NotWritten."""
        checkpoint, rounds_file = self._deployment.checkpoint.file, self._deployment.rounds_file
        if self._abandoned_model is not None:
            say(f"the model of the abandoned rounds is now {self._keep_file(self._abandoned_model, is_copy=False)}")
        if self._abandoned and rounds_file is not None and Path(rounds_file).is_file():
            say(f"the abandoned rounds stay in {self._keep_file(Path(rounds_file), is_copy=True)}")
        if checkpoint is not None and self._done and self._deployment.keep_checkpoints:
            kept_checkpoints.keep_resumed_checkpoint(checkpoint, self._done)
        if checkpoint is None or self._done or self._abandoned:
            return False
        kept_checkpoints.move_kept_of_earlier_run(checkpoint)
        return self._deployment.keep_checkpoints

    def _keep_file(self, file: Path, is_copy: bool) -> Path:
        first, last = self._abandoned
        kept = kept_checkpoints.find_free_name(file.with_stem(f"{file.stem}-abandoned-{first}-to-{last}"))
        try:
            if is_copy:
                replace_file(kept, file.read_bytes())
                copy_mode(file, kept)
            else:
                file.rename(kept)
        except OSError as error:
            raise NotWritten(f"{file} holds abandoned rounds, and cannot be kept as {kept}: {error.strerror}") from None
        return kept

    def save_checkpoint(self, file: Path, content: Mapping[str, Any], weights: Mapping[Any, float]) -> None:
        """Write a checkpoint, and keep it if the run asks for that. `weights` are the last. Raises NotWritten."""
        if not self._deployment.keep_checkpoints:
            memory.save_state(file, content)
            return
        run = self._deployment.run
        names = {node: name for name, node in self._deployment.map_key_names_to_ids().items()}
        nodes = suspects.list_suspects(
            content["memory"].get(suspects.STATE_KEY, {}), run.contributors - run.set_aside - run.trusted
        )
        named = [name_node(node, names.get(node)) for node in nodes or ()]
        with self._history_lock:
            history = deepcopy(self._history)
        if history.last_round < content["rounds"]:  # the report of this round is not complete yet
            report = {"round": content["rounds"] - 1, "connected": run.contributors, "names": names}
            if weights:
                report["weights"] = {node: weights.get(node, 0.0) for node in run.contributors}
            history.add_round(convert_report(report | {"suspects": nodes, "set_aside": run.set_aside}))
        notes = kept_checkpoints.make_notes(named, self._deployment.rounds_file, history)
        memory.save_state(file, {**content, **notes})
        kept_checkpoints.keep_checkpoint(file, content["rounds"])

    def count_abandoned(self) -> int:
        """Return the number of rounds that `prepare_files` keeps."""
        return self._abandoned[1] - self._done if self._abandoned else 0

    def record_report(self, report: RoundReport) -> None:
        if report.kept_folder:
            with self._history_lock:
                self._history.add_round(convert_report(vars(report)))

    def complete_report(self, report: RoundReport) -> RoundReport:
        """Return a report that tells the abandoned rounds, and in which no worker is missing for being set aside."""
        file = self._deployment.checkpoint.file
        set_aside = self._deployment.run.set_aside
        missing = tuple(node for node in report.missing if node not in set_aside)
        absent = {node: reason for node, reason in report.absent.items() if node not in set_aside}
        refused = {node: counts for node, counts in report.refused.items() if node not in set_aside}
        kept_folder = ""
        if file is not None and self._deployment.keep_checkpoints:
            kept_folder = str(file.absolute().parent)
        return replace(
            report,
            missing=missing,
            absent=absent,
            refused=refused,
            set_aside=tuple(sorted(set_aside, key=node_sort_key)),
            abandoned=self._abandoned if report.round == self._done else (),
            kept_folder=kept_folder,
        )
