"""What a `Federation`, and a server or peer among processes, have in common when they save and resume."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from logging import getLogger
from typing import Any

from byzflow.aggregation.state import as_checkpoint_error
from byzflow.checkpoints.lock import RunLock
from byzflow.checkpoints.run_folder import RunFolder, Warn, WarnOnce
from byzflow.errors import FederationError
from byzflow.federation.round_report import History, RoundReport, restore_history
from byzflow.federation.rounds.schedule import Run
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.federation.runtime.model_writer import ModelWriter
from byzflow.federation.runtime.saved_run import Kind, SavedRun
from byzflow.federation.runtime.stored_history import StoredHistory
from byzflow.operators import Operator
from byzflow.upgrade.checkpoints import upgrade_checkpoint
from byzflow.upgrade.rules import can_follow, describe_change

OUTDATED_MODEL = "outdated_model"
"""The key of `ModelWriter.is_outdated` in a checkpoint."""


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
        self.failure = WarnOnce(warn)
        self.rounds = 0
        """The number of rounds that were done at the newest checkpoint."""
        self.folder = None if settings.file is None else RunFolder(settings.file, warn, keeps_rounds)
        self.lock = RunLock(None, warn)
        if self.folder is not None:
            self.lock = self.folder.lock
            self._reports = StoredHistory(self.folder.history)

    def load(self, kind: Kind) -> Mapping[str, Any] | None:
        """Restore the reports and the best model's round, and return the checkpoint; None if the run starts anew.

        Raises FederationError for the checkpoint of another run.
        """
        if self.folder is None or self._settings.found() is None:
            return None
        file = self.folder.file
        saved = self.folder.load(upgrade_checkpoint)
        with as_checkpoint_error(file):
            SavedRun.of(file, saved).check_kind(kind)
            self._check_same_run(saved)
            if saved.get("schema", self._schema) != self._schema:
                raise FederationError(f"{file} holds another model: use another folder, or do not resume")
            restore_history(self._history, self._reports.load_reports(saved))
        self.rounds = self.folder.resumed_rounds
        # Before the first round, the model's file belongs to an earlier run.
        if self._writer is not None and self.rounds and not self.is_model_abandoned():
            self._writer.resume(bool(saved.get(OUTDATED_MODEL)))
        return saved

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
        return self.folder is not None and self.folder.begin()

    async def save(self, rounds: int, state: Mapping[str, Any], running: RoundReport | None = None) -> None:
        """Save the state after so many rounds. `running` is a last report that is not complete. Raises NotWritten."""
        if self.folder is None:
            return
        content = {"rounds": rounds, **self._describe_run(), **self._run.policy.make_state(), **state}
        if self._schema is not None:
            content["schema"] = self._schema
        content["metadata"] = self._settings.metadata
        content["settings"] = self._settings._settings
        content[OUTDATED_MODEL] = self._writer is not None and self._writer.is_outdated
        reports = [*self._history]
        await asyncio.to_thread(self.folder.save, content, lambda: self._reports.store_reports(reports, running))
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
