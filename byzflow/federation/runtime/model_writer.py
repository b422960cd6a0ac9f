"""Which round of a run goes into the model's file: the last one, or the best one."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
from torch import Tensor

from byzflow.common.metric_names import compute_sort_key
from byzflow.errors import ModelError
from byzflow.federation.network.messages import NodeId
from byzflow.federation.round_report import RoundReport
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.federation.site_metrics import is_improvement
from byzflow.learning.model_file import format_load_hint, save_model
from byzflow.learning.trained_model import DESCRIPTION, read_model_file

BEST_KEY = "best"
VALIDATION = "validation"


class _Best(msgspec.Struct, frozen=True):
    metric: str
    value: float
    rounds: int
    sites: list[tuple[NodeId, float]]
    """The value of each site, where the server has no test data."""


class ModelWriter:
    """Writes one node's model to a file. With `Checkpoint.best` the file keeps the round with the best such metric."""

    def __init__(self, file: str | Path, checkpoint: Checkpoint, f: int) -> None:
        self.file, self._metric, self._metadata, self._f = file, checkpoint.best, dict(checkpoint.metadata), f
        self._best: _Best | None = None

    @property
    def has_best(self) -> bool:
        """Whether the file holds a best round, which only a better one may replace."""
        return self._best is not None

    def resume(self) -> None:
        """Remember the best round that an earlier process of this run has written."""
        if self._metric is not None:
            with suppress(ModelError, KeyError, msgspec.MsgspecError):
                _, metadata = read_model_file(Path(self.file))
                best = msgspec.json.decode(metadata[BEST_KEY], type=_Best)
                if best.metric in (self._metric, VALIDATION) and self._metadata.items() <= metadata.items():
                    self._best = best

    def is_best(self, report: RoundReport) -> bool:
        """Return whether the file shall get the model of this round. Of equal rounds it keeps the first."""
        if (candidate := self._score_round(report)) is None:
            return False
        best, name = self._best, candidate.metric
        if best is None:
            return True
        if candidate.sites and best.sites:
            return is_improvement(report.sites, {node: {name: value} for node, value in best.sites}, name, self._f)
        return compute_sort_key(name, candidate.value) > compute_sort_key(name, best.value)

    def write(self, arrays: Mapping[str, Tensor], rounds: int, best_report: RoundReport | None = None) -> None:
        """Write the model after so many rounds. Raises NotWritten, and then keeps the file before it."""
        best = None if best_report is None else self._score_round(best_report)
        extra = {} if best is None else {BEST_KEY: msgspec.json.encode(best).decode()}
        save_model(self.file, arrays, rounds, self._metadata | extra)
        self._best = best

    def summarize(self, node: NodeId | None) -> str:
        line = format_load_hint(self.file, node, described=DESCRIPTION in self._metadata)
        if (best := self._best) is not None:
            return f"round {best.rounds} is the best, with {best.metric} {best.value:.4f}; {line}"
        return line if self._metric is None else f"no round measured {self._metric}, so the last one is kept; {line}"

    def _score_round(self, report: RoundReport) -> _Best | None:
        if self._metric is None:
            return None
        name = VALIDATION if VALIDATION in report.metrics else self._metric
        if not math.isfinite(value := report.metrics.get(name, math.nan)):
            return None
        sites = [(node, own[name]) for node, own in report.sites.items() if report.from_sites and name in own]
        return _Best(name, value, report.round + 1, sites)
