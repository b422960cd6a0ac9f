"""Reports when `monitored_mean` excludes a rank, and when that rank returns."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from byzflow import Aggregation
from byzflow.aggregation.sender_history import HISTORY, History, stack_entries
from byzflow.common.fault_file import EXCLUDED, RETURNED
from byzflow_lightning.reducer.faults.fault_log import FaultLog, keep_suspect

CHECK_EXCLUDED = (
    "check this rank's device and data; if it has its own task or language on purpose, mix the data over all ranks"
)
CHECK_RETURNED = "if it is excluded again, check its device and data"


class HistoryEvidence:
    """Collects the results of one reduction, which FSDP aggregates module by module."""

    def __init__(self) -> None:
        self._parts: list[tuple[Tensor | None, Sequence[Tensor | None]]] = []

    def add_aggregation(self, result: Aggregation) -> None:
        self._parts.append((result.distances, result.state[HISTORY]))

    def pop_table(self, n: int) -> Tensor:
        """Return a row for each rank: its distance to the aggregate, then its history where it is excluded longest."""
        squares = np.zeros((n, 1))
        histories = stack_entries([None] * n)
        for distances, entries in self._parts:
            if distances is not None:
                squares[:, 0] += distances.square().numpy()
            table = stack_entries(entries)
            is_longer = History(table).excluded_steps > History(histories).excluded_steps
            histories[is_longer] = table[is_longer]
        self._parts = []
        return torch.from_numpy(np.hstack([np.sqrt(squares), histories]))


class ExclusionLog:
    """The global ranks that are excluded from any gradient. Each model or optimizer has its own history."""

    def __init__(self, fault_log: FaultLog, excluded_by_user: set[int]) -> None:
        self._excluded_by_user = excluded_by_user
        self._fault_log = fault_log
        self._by_source: dict[int, set[int]] = {}
        self.ranks: set[int] = set()

    def report_changes(self, source: object, ranks: Sequence[int], table: Tensor) -> None:
        """Compare a result of `HistoryEvidence.pop_table` with the source's last one."""
        history = History(table.numpy()[:, 1:])
        self._by_source[id(source)] = {ranks[row] for row in np.flatnonzero(history.excluded_steps).tolist()}
        excluded = set().union(*self._by_source.values()) - self._excluded_by_user
        for rank in sorted(excluded - self.ranks):
            evidence = f"excluded, because {history.describe_evidence(ranks.index(rank))}"
            self._fault_log.report(rank, EXCLUDED, evidence, CHECK_EXCLUDED)
        for rank in sorted(self.ranks - excluded):
            self._fault_log.report(
                rank, RETURNED, "its exclusion has ended, and its gradient counts again", CHECK_RETURNED
            )
        for rank in excluded:
            keep_suspect(self._fault_log, rank)
        self.ranks = excluded
