"""What the log and the verdict say of the ranks' metrics. Nothing here changes a value."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from logging import getLogger
from typing import Any

from byzflow.verdicts.evaluations import ScoreGaps
from byzflow_lightning.reducer.faults.fault_log import FaultLog

log = getLogger("byzflow_lightning")


class MetricLog:
    """Names the ranks that a metric leaves out, and those whose values lie far off, during one run of a Trainer."""

    def __init__(self, trainer: Any, fault_log: FaultLog) -> None:
        self._trainer = trainer
        self._fault_log = fault_log
        self._lines: set[str] = set()
        self._gaps = ScoreGaps()
        self._reports = defaultdict[str, dict[str, float]](dict)  # of this evaluation or epoch, by rank and metric

    def report_left_out(self, name: str, excluded: Iterable[int], invalid: Iterable[int]) -> None:
        for rank in sorted(excluded):
            self.warn_once(f"unlike in plain DDP, the metrics leave out rank {rank}, which is excluded")
        for rank in sorted(invalid):
            reason = "whose value is not finite, or cannot be read"
            self.warn_once(f"unlike in plain DDP, the metric {name} leaves out rank {rank}, {reason}")

    def add_own_values(self, name: str, values: Mapping[int, float]) -> None:
        for rank, value in values.items():
            self._reports[f"rank {rank}"][name] = value

    def compare_ranks(self) -> None:
        """Compare the values of an evaluation or a training epoch that has ended, if there are any."""
        if not self._reports:
            return
        line = self._gaps.add(self._reports)
        self._reports.clear()
        if self._trainer.state.fn == "fit":
            self._fault_log.training.metric_gaps = self._gaps.describe()
        else:  # a test has one evaluation, and no verdict
            line = self._gaps.describe()
        if line:
            self.warn_once(line)

    def warn_once(self, line: str) -> None:
        if self._trainer.is_global_zero and line not in self._lines:
            self._lines.add(line)
            log.warning("%s", line)
