"""The checkpoint of one peer: its node's state, and its aggregator's memory with the excluded neighbours."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from byzflow.aggregation.state import as_checkpoint_error, save_state
from byzflow.errors import CheckpointError, FederationError
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.round_report import History, RoundReport, restore_history
from byzflow.federation.rounds.aggregation import NodeAggregator
from byzflow.federation.rounds.node_context import call_node, has_method
from byzflow.federation.runtime import checkpoint
from byzflow.federation.runtime.model_writer import ModelWriter
from byzflow.federation.runtime.saved_run import load_checkpoint
from byzflow.federation.runtime.stored_history import StoredHistory
from byzflow.peers.network.messages import NodeId


def resolve_peer_folder(folder: str | Path, id: NodeId) -> Path:
    """Return a peer's own folder within `folder`. That folder itself, and a checkpoint's file, stay as they are."""
    path = Path(folder)
    name = f"node-{id}"
    if path.name == name or path.is_file():
        return path
    return path / name


class PeerCheckpoint:
    """Saves a peer after its rounds, and restores it. Without a folder in the deployment it does nothing.

    Raises FederationError for a folder that cannot be written, and for the checkpoint of another run or node.
    """

    def __init__(
        self,
        deployment: Deployment,
        id: NodeId,
        aggregator: NodeAggregator,
        writer: ModelWriter | None,
        warn: Callable[[str], None],
        history: History,
    ) -> None:
        self._deployment = deployment
        self._id = id
        self._aggregator = aggregator
        self._writer = writer
        self._warn = warn
        self.settings = deployment.checkpoint
        if self.settings.folder is not None:
            self.settings = replace(self.settings, folder=resolve_peer_folder(self.settings.folder, id))
        self.settings.check()
        self._history = history
        self._stored_history = StoredHistory(self.settings.file or Path(checkpoint.FILE_NAME))
        self.rounds = 0
        """The number of rounds that were done at the newest checkpoint."""
        self._node_state: Mapping[str, Any] | None = None
        self._has_failed = False
        self._file_lock = threading.Lock()  # a cancelled session may still write
        if (file := self.settings.found()) is not None:
            self._load(file)
        self._saved_exclusions = self._list_excluded()

    async def restore_node(self, node: Any) -> None:
        state = self._node_state
        self._node_state = None
        if state is not None:
            await call_node(node, "load_state", state)

    async def save_if_due(self, node: Any, rounds_done: int) -> None:
        """Save at each interval, also if its round was skipped, after the last round, and when the exclusions change.

        If the file cannot be written, warn once, and let the training go on.
        """
        file = self.settings.file
        if file is None:
            return
        excluded = self._list_excluded()
        is_last = rounds_done == self._deployment.total
        has_new_interval = rounds_done // self.settings.every > self.rounds // self.settings.every
        if not (has_new_interval or is_last or excluded != self._saved_exclusions):
            return
        if self._writer is not None and has_method(node, "trained") and not is_last:
            await self._writer.save_or_warn(rounds_done)
        try:
            await asyncio.to_thread(self._write, file, await self._collect_content(node, rounds_done), [*self._history])
        except CheckpointError as error:
            if not self._has_failed:
                self._warn(f"{error}; the training goes on")
            self._has_failed = True
            return
        self._has_failed = False
        self.rounds = rounds_done
        self._saved_exclusions = excluded

    def _list_excluded(self) -> set[NodeId]:
        return set(self._aggregator.list_exclusions(self._deployment.run.contributors))

    async def _collect_content(self, node: Any, rounds_done: int) -> dict[str, Any]:
        deployment = self._deployment
        return checkpoint.describe_run(deployment.run, deployment.operator, rounds_done) | {
            "peer": self._id,
            "schema": deployment.contract.schema,
            "state": await call_node(node, "state") if has_method(node, "state") else None,
            "memory": self._aggregator.state,
            **checkpoint.describe_storage(self.settings),
            checkpoint.OUTDATED_MODEL: self._writer is not None and self._writer.is_outdated,
        }

    def _write(self, file: Path, content: dict[str, Any], reports: Sequence[RoundReport]) -> None:
        with self._file_lock:
            save_state(file, content | self._stored_history.store_reports(reports))

    def _load(self, file: Path) -> None:
        deployment = self._deployment
        saved = load_checkpoint(file, "peer")
        with as_checkpoint_error(file):
            if saved["peer"] != self._id:
                raise FederationError(f"{file} belongs to node {saved['peer']}, not {self._id}: use another folder")
            checkpoint.check_same_run(deployment.run, deployment.operator, saved)
            if saved["schema"] != deployment.contract.schema:
                raise FederationError(f"{file} holds another model: use another folder, or do not resume")
            checkpoint.check_finished_run(self.settings, deployment.total)
            self.rounds = int(saved["rounds"])
            self._node_state = saved["state"]
            self._aggregator.state = checkpoint.restore_memory(deployment.run, deployment.operator, saved["memory"])
            restore_history(self._history, self._stored_history.load_reports(saved))
            if self._writer is not None:
                self._writer.resume(bool(saved[checkpoint.OUTDATED_MODEL]))
