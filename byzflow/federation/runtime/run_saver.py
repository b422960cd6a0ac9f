"""What a `Federation`, and a server or peer among processes, share to save, resume and rewind a run."""

import asyncio
import json
from collections.abc import Mapping, Set
from contextlib import suppress
from logging import getLogger
from pathlib import Path
from typing import Any

from byzflow.actors.calls import await_shielded, wait_ignoring_errors
from byzflow.aggregation.state import as_checkpoint_error, load_state
from byzflow.aggregation.upgrade.rules import can_follow
from byzflow.checkpoints.lock import RunLock
from byzflow.checkpoints.run_folder import NOTES, RunFolder, Warn, WarnOnce, list_changed_settings, read_abandoned
from byzflow.checkpoints.upgrade import upgrade_checkpoint
from byzflow.errors import FederationError, ModelError
from byzflow.federation.round_report import History, RoundReport, restore_history
from byzflow.federation.rounds.schedule import Run
from byzflow.federation.runtime.checkpoint import DATA_DIGEST, Checkpoint, check_resumed_run
from byzflow.federation.runtime.model_writer import ModelWriter
from byzflow.federation.runtime.probe_rounds import ProbeRounds
from byzflow.federation.runtime.saved_run import Kind, SavedRun, read_solver_state
from byzflow.federation.runtime.stored_history import StoredHistory, make_empty_rows
from byzflow.federation.upgrade import read_writer_state
from byzflow.learning.trained_model import read_model_file
from byzflow.operators import Operator
from byzflow.registry.policies import describe_change

MODEL_WRITER, PROBES = "model_writer", "probe_rounds"
# These only say where and how the samples are read. The digest shows whether they are others.
READING_KEYS = {"data.name", "data.description", "data.encoding", "data.decimal", "data.header", "data.missing"}


class RunSaver:
    """Saves a host's state with the run's settings and reports, and restores them. Without a folder it does nothing.

    `schema` describes the model of a node. `keeps_rounds` is that of `RunFolder`.
    """

    def __init__(
        self,
        settings: Checkpoint,
        run: Run,
        operator: Operator,
        history: History,
        writer: ModelWriter | None,
        warn: Warn,
        schema: str | None = None,
        keeps_rounds: bool = False,
    ) -> None:
        self._settings = settings
        self._run = run
        self._operator = operator
        self._history = history
        self._writer = writer
        self._schema = schema
        self._warn = warn
        self._has_migrated_best = False
        self.probes = ProbeRounds()
        self.failure = WarnOnce(warn)
        self.rounds = 0
        """The number of rounds that were done at the newest checkpoint."""
        self.folder = None if settings.file is None else RunFolder(settings.file, warn, keeps_rounds)
        self.lock = RunLock(None, warn)
        if self.folder is not None:
            self.lock = self.folder.lock
            self._reports = StoredHistory(self.folder.history)

    def load(self, kind: Kind, total: int | None = None) -> Mapping[str, Any] | None:
        """Restore the reports and the best round, and return the checkpoint; None if the run starts anew.

        Raises FederationError for the checkpoint of another run. `total` is that of `check_resumed_run`.
        """
        if self.folder is None or self._settings.found() is None:
            return None
        file = self.folder.file
        saved = self.folder.load(upgrade_checkpoint)
        with as_checkpoint_error(file):
            facts = SavedRun.of(file, saved)
            facts.check_kind(kind)
            self._check_same_run(saved)
            if saved.get("schema", self._schema) != self._schema:
                raise FederationError(f"{file} holds another model: use another folder, or do not resume")
            if total is not None:
                check_resumed_run(self._settings, total)
            restore_history(self._history, self._reports.load_reports(saved))
            self.probes.load_state(saved.get(PROBES, {}), self._history)
            self.rounds = self.folder.resumed_rounds
            changes = list_changed_settings(facts.settings, self._settings._settings)
            if changes:
                self._warn(f"the run goes on after round {self.rounds} with changes: {'; '.join(changes.values())}")
            keys = changes.keys() - READING_KEYS
            has_other_data = DATA_DIGEST in keys or any(key.startswith("data.") for key in keys)
            self._restore_writer(saved, keeps_best=not has_other_data and "metrics.score" not in changes)
            return _begin_new_epochs(saved) if has_other_data else saved

    def _restore_writer(self, saved: Mapping[str, Any], keeps_best: bool) -> None:
        """Without `keeps_best`, the earlier scores cannot be compared with the next ones."""
        writer = self._writer
        if writer is None:
            return
        writer.follow_solver(read_solver_state(saved))
        if not keeps_best:
            if self._settings.best is not None:
                self._warn(f"the best round is now chosen among those after round {self.rounds}")
            return
        state = saved.get(MODEL_WRITER)
        if MODEL_WRITER not in saved and self.rounds:
            state = read_writer_state(saved, Path(writer.file), self._history, self._warn)
            self._has_migrated_best = bool(state["best_arrays"])
        if state is not None:
            writer.load_state(state)

    def is_model_abandoned(self) -> bool:
        """Return whether the model's file has a round that `byzflow rewind` has left behind."""
        if self.folder is None or self._writer is None or not self.folder.abandoned:
            return False
        return self._writer.find_written_round() > self.folder.resumed_rounds

    def restore_memory(self, memory: Mapping[str, Any]) -> dict[str, Any]:
        """Return the stored state of one aggregator, without what only an earlier rule of "auto" remembered."""
        if not self._run.policy.rule:
            return dict(memory)
        return {name: value for name, value in memory.items() if " " in name or name in self._operator.accepts}

    def begin(self) -> bool:
        """See `RunFolder.begin`."""
        if self.folder is None:
            return False
        lacks_first_save = self.folder.begin()
        if self._has_migrated_best and self._writer is not None:  # the model's file is about to lose that round's score
            with self.failure.catch():
                self.folder.save(load_state(self.folder.file) | {MODEL_WRITER: self._writer.state()})
        return lacks_first_save

    async def save(self, rounds: int, state: Mapping[str, Any], running: RoundReport | None = None) -> None:
        """Save the state after so many rounds. `running` is a last report that is not complete. Raises NotWritten."""
        if self.folder is None:
            return
        content = {"rounds": rounds, **self._describe_run(), **self._run.policy.make_state(), **state}
        if self._schema is not None:
            content["schema"] = self._schema
        content["metadata"] = self._settings.metadata
        content["settings"] = self._settings._settings
        content[MODEL_WRITER] = None if self._writer is None else self._writer.state()
        content[PROBES] = self.probes.state()
        reports = [*self._history]
        writing = asyncio.create_task(
            asyncio.to_thread(self.folder.save, content, lambda: self._reports.store_reports(reports, running))
        )
        try:
            await await_shielded(writing)
        except asyncio.CancelledError:  # the thread goes on, and the caller must hold the lock until it has written
            await wait_ignoring_errors(writing)
            raise
        self.rounds = rounds

    def _describe_run(self) -> dict[str, Any]:
        """Return the settings without which a run would go on as another one."""
        return {"seed": self._run.seed, "aggregator": str(self._operator), "exchange": self._run.exchange}

    def _check_same_run(self, saved: Mapping[str, Any]) -> None:
        """A run that leaves its aggregator or f to byzflow continues with today's choice, and logs that."""
        settings = self._describe_run()
        spec = settings["aggregator"]
        is_auto = bool(self._run.policy.rule)
        has_changed = saved.get("aggregator", spec) != spec and can_follow(saved, spec, is_auto=is_auto)
        if has_changed:
            del settings["aggregator"]
        for key, current in settings.items():
            if saved.get(key, current) != current:
                raise FederationError(
                    f"the checkpoint was made with {key} {saved[key]!r}, this federation has {current!r}: set {key} to "
                    f"{saved[key]!r} to go on from it"
                )
        if has_changed:
            getLogger("byzflow").warning("%s", describe_change(saved["aggregator"], self._operator))


def _begin_new_epochs(saved: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a checkpoint whose nodes have left their epochs. Other data may have fewer batches."""

    def leave_epoch(state: Any) -> Any:
        if not isinstance(state, Mapping):
            return state
        if "learner" in state:  # of an attacker
            return {**state, "learner": leave_epoch(state["learner"])}
        return {**state, "epoch": state["epoch"] + 1, "position": 0} if "position" in state else state

    states = {key: leave_epoch(saved[key]) for key in ("server", "state") if key in saved}
    if "nodes" in saved:
        states["nodes"] = {node: leave_epoch(state) for node, state in saved["nodes"].items()}
    return {**saved, **states}


def has_inferred_scales(saved: Mapping[str, Any]) -> bool:
    """Return whether the inputs of a federation's model are scaled by the sites' data. Each setting is a `repr`."""
    settings = saved.get("settings", {})
    name = settings.get("data.name", "")
    has_files = bool(name) and ":" not in name and name != repr(settings.get(DATA_DIGEST))
    return settings.get("data.standardize") == "True" or (has_files and settings.get("data.description") == "None")


def has_unsaved_model(checkpoint: Path, saved: Mapping[str, Any]) -> bool:
    """Return whether the model file has later rounds, as `global_model.has_unsaved_model` does for Flower."""
    with suppress(ModelError, KeyError):
        rounds = int(read_model_file(Path(saved[NOTES]["model_file"]))[1]["rounds"])
        return rounds > max([int(saved["rounds"]), *read_abandoned(saved)])
    return False


def erase_metrics(saved: dict[str, Any], nodes: Set[str]) -> None:
    """Remove the metrics of all rounds, and the choice of the best round if one of these nodes has judged it."""
    saved["history"] = json.dumps(make_empty_rows(range(saved["rounds"])))
    if writer := saved.get(MODEL_WRITER):
        choice = json.loads(writer["choice"])
        judges = [str(node) for key in ("best", "last") if choice.get(key) for node, _ in choice[key]["sites"]]
        if not nodes.isdisjoint(judges):
            writer.update(choice="{}", best_arrays={})
