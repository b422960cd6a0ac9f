"""The part of a server among processes that lets its owner go back: notes on suspects, and abandoned files."""

from collections.abc import Callable, Collection, Mapping
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

from byzflow.aggregation.monitor import suspects
from byzflow.checkpoints.exclusions import EXCLUDED, check_exclusions, check_readmit, describe_exclusions
from byzflow.checkpoints.run_folder import NOTES, find_free_name, make_notes, read_exclusions
from byzflow.common.files.lookup import is_regular_file
from byzflow.common.files.output_files import copy_mode, replace_file
from byzflow.common.text.name_lists import node_sort_key
from byzflow.errors import NotWritten
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.round_report import RoundReport
from byzflow.federation.runtime.model_writer import ModelWriter
from byzflow.federation.runtime.run_saver import RunSaver
from byzflow.verdicts.conversion import convert_record
from byzflow.verdicts.rounds import NODE, name_node


class GoingBack:
    """Gives a server's checkpoints and reports what `byzflow rewind` needs, and continues from its folder."""

    def __init__(self, deployment: Deployment, saver: RunSaver) -> None:
        self._deployment = deployment
        self._saver = saver
        self._folder = saver.folder
        self._names = {node: name for name, node in deployment.map_key_names_to_ids().items()}
        self._excluded = list(map(str, sorted(deployment.run.set_aside, key=node_sort_key)))
        check_readmit(deployment.readmit, deployment.run.set_aside)
        if self._folder is not None and self._folder.keeps_rounds:
            monitors = (monitor.partition(":") for monitor in deployment.monitors)
            boards = [folder for kind, _, folder in monitors if kind == "tensorboard"]
            self._folder.outputs = list(filter(None, (deployment.rounds_file, deployment.checkpoint.model, *boards)))

    def check_exclusions(self, saved: Mapping[str, Any]) -> None:
        """Raise FederationError if a worker that the checkpoint excludes would count again unasked."""
        readmit = list(map(str, self._deployment.readmit))
        workers = set(map(str, self._deployment.run.contributors))  # `exclude_nodes` takes no others
        stored = {node: digest for node, digest in read_exclusions(saved).items() if node in workers}
        check_exclusions(self._deployment.checkpoint.file, stored, self._excluded, readmit, {}, NODE)

    @property
    def _abandoned(self) -> tuple[int, ...]:
        return () if self._folder is None else self._folder.abandoned

    def keep_abandoned_files(self, writer: ModelWriter | None, say: Callable[[str], None]) -> None:
        """Keep the files that the next rounds would replace. Raises NotWritten."""
        rounds_file = self._deployment.rounds_file
        if writer is not None and self._saver.is_model_abandoned():
            say(f"the model of the abandoned rounds is now {self._keep_file(Path(writer.file), is_copy=False)}")
        if self._abandoned and rounds_file is not None and is_regular_file(rounds_file):
            say(f"the abandoned rounds stay in {self._keep_file(Path(rounds_file), is_copy=True)}")

    def _keep_file(self, file: Path, is_copy: bool) -> Path:
        first, last = self._abandoned
        kept = find_free_name(file.with_stem(f"{file.stem}-abandoned-{first}-to-{last}"))
        try:
            if is_copy:
                replace_file(kept, file.read_bytes())
                copy_mode(file, kept)
            else:
                file.rename(kept)
        except OSError as error:
            raise NotWritten(f"{file} holds abandoned rounds, and cannot be kept as {kept}: {error.strerror}") from None
        return kept

    def make_notes(self, rounds: int, memory: Mapping[str, Any], weights: Mapping[Any, float]) -> dict[str, Any]:
        """Return a checkpoint's exclusions, and its notes if it is kept. `weights` are those of its last round."""
        exclusions = {EXCLUDED: describe_exclusions(self._excluded, {})}
        if self._folder is None or not self._folder.keeps_rounds:
            return exclusions
        run = self._deployment.run
        nodes = suspects.list_suspects(
            memory.get(suspects.STATE_KEY, {}), run.contributors - run.set_aside - set(run.trusted)
        )
        named = [name_node(node, self._names.get(node)) for node in nodes or ()]
        history = deepcopy(self._folder.suspects)
        if history.last_round < rounds:  # the report of this round is not complete yet
            shares = {node: weights.get(node, 0.0) for node in run.contributors} if weights else {}
            report = RoundReport(rounds - 1, 0.0, tuple(run.contributors), weights=shares, names=self._names)
            history.add_round(convert_record(replace(report, suspects=nodes, set_aside=tuple(run.set_aside))))
        notes = make_notes(named, self._deployment.rounds_file, history)
        if (model_file := self._deployment.checkpoint.model) is not None:
            notes[NOTES]["model_file"] = str(Path(model_file).absolute())
        return notes | exclusions

    def record_members(self, number: int, linked: Collection[Any] = (), counted: Collection[Any] = ()) -> None:
        """Note the workers of a round, from 1, and those whose update or buffers enter its step."""
        if self._folder is not None and self._folder.keeps_rounds:
            members = {str(node): name_node(node, self._names.get(node)) for node in (*linked, *counted)}
            self._folder.suspects.add_members(number, members, set(map(str, counted)), {})

    def count_abandoned(self) -> int:
        """Return the number of rounds that `keep_abandoned_files` keeps."""
        return self._abandoned[1] - self._abandoned[0] + 1 if self._abandoned else 0

    def record_report(self, report: RoundReport) -> None:
        if self._folder is not None and self._folder.keeps_rounds:
            self._folder.suspects.add_round(convert_record(report))

    def complete_report(self, report: RoundReport) -> RoundReport:
        """Return a report that tells the abandoned rounds, and in which no worker is missing for being set aside."""
        set_aside = self._deployment.run.set_aside
        missing = tuple(node for node in report.missing if node not in set_aside)
        absent = {node: reason for node, reason in report.absent.items() if node not in set_aside}
        refused = {node: counts for node, counts in report.refused.items() if node not in set_aside}
        kept_folder = ""
        if self._folder is not None and self._folder.keeps_rounds:
            kept_folder = str(self._folder.file.absolute().parent)
        return replace(
            report,
            missing=missing,
            absent=absent,
            refused=refused,
            set_aside=tuple(sorted(set_aside, key=node_sort_key)),
            abandoned=self._abandoned if report.round + 1 in self._abandoned[:1] else (),
            kept_folder=kept_folder,
        )
