"""The records that `RankWatch` has exchanged. Those of a GPU are judged when they reach the host, without a wait."""

import time
from collections import deque
from contextlib import suppress
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from byzflow.common.files.fault_file import DIFFERS, RARE_SAMPLE
from byzflow_lightning.reducer.faults.fault_log import FaultLog
from byzflow_lightning.reducer.faults.rank_statistics import Finding, RankStatistics, keep_first_findings
from byzflow_lightning.reducer.host.copies import HostCopy
from byzflow_lightning.watch.outliers import Comparison

MAX_PENDING = 32  # exchanges that the host may be ahead of its device; then it waits for the oldest one
EXIT_TIMEOUT_S, POLL_INTERVAL_S = 2.0, 0.01
LASTING_DIFFERENCES = ("large", "zero", "direction", "steady difference")  # a rank's own data can cause these
CHECK_OWN_DATA = "if this rank has other data on purpose, do nothing; otherwise check its device and data"


class Exchange(NamedTuple):
    """The arguments of `find_faults` for one backward pass."""

    step: int
    rows: HostCopy
    sample_sizes: list[int]
    has_scale: bool


class ExchangeQueue:
    """Judges the exchanges of some global ranks in their order, and reports the faults with their own step."""

    exchangeable: bool | None = None  # None until the loaders are known
    _jumped_ranks: frozenset[int] = frozenset()  # the suspects that had no other fault than jumps

    def __init__(self, ranks: list[int], fault_log: FaultLog) -> None:
        self._ranks, self._fault_log = ranks, fault_log
        self.comparison, self.statistics = Comparison(len(ranks)), RankStatistics(len(ranks))
        self.suspects: dict[int, str] = {}
        self.pending: deque[Exchange] = deque()

    def judge(self, max_pending: int = MAX_PENDING) -> None:
        """Judge the exchanges that have arrived. Wait for more while over `max_pending` are left."""
        while self.pending and (len(self.pending) > max_pending or self.pending[0].rows.has_arrived()):
            step, rows, sizes, has_scale = self.pending.popleft()
            findings = find_faults(self.statistics, self.comparison, rows.read(), sizes, has_scale)
            for rank, kind, evidence, advice in findings:
                if kind in LASTING_DIFFERENCES and not self.exchangeable:
                    self._fault_log.report(self._ranks[rank], DIFFERS, evidence, CHECK_OWN_DATA, step=step)
                    continue
                self._update_suspects(rank, kind, f"step {step}: {evidence}")
                self._fault_log.report(self._ranks[rank], kind, evidence, advice, step=step)

    def _update_suspects(self, rank: int, kind: str, reason: str) -> None:
        if kind == RARE_SAMPLE:
            if rank in self._jumped_ranks:
                self.suspects.pop(rank, None)
            return
        if kind != "jump":
            self._jumped_ranks -= {rank}
        elif rank not in self.suspects:
            self._jumped_ranks |= {rank}
        if kind != "steady difference" or rank not in self.suspects:  # which says least
            self.suspects[rank] = reason

    def judge_before_exit(self) -> None:
        """Judge those that arrive soon. After an error, another rank may never send its part."""
        deadline = time.monotonic() + EXIT_TIMEOUT_S
        with suppress(RuntimeError):  # a lasting error of the device
            self.judge()
            while self.pending and time.monotonic() < deadline:
                time.sleep(POLL_INTERVAL_S)
                self.judge()
        self.pending.clear()


def find_faults(
    statistics: RankStatistics, comparison: Comparison, rows: Tensor, sample_sizes: list[int], has_scale: bool
) -> list[Finding]:
    """Return the faults that one exchange shows.

    Each row has a rank's norm, whether its gradient counts, whether that may overflow (in float16, or with a loss
    scale), its sketch and its samples.
    """
    end = rows.shape[1] - sum(sample_sizes)
    table = rows[:, :end].double().numpy()
    norms, is_usable, may_overflow = table[:, 0], table[:, 1] > 0, table[:, 2] > 0
    findings = statistics.add_nonfinite(~np.isfinite(norms), has_scale or bool(may_overflow.any()))
    findings += statistics.add_sizes(np.where(is_usable, norms, np.nan))
    if sample_sizes:
        findings += comparison.add_samples(rows[:, end:], sample_sizes, torch.from_numpy(is_usable))
    return keep_first_findings(findings + statistics.add_sketches(table[:, 3:], is_usable))
