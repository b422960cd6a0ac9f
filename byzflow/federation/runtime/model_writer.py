"""Which round of a run goes into the model's file: the last one, or the best one."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
from torch import Tensor

from byzflow.aggregation.model_arrays import find_statistics
from byzflow.checkpoints.run_folder import WarnOnce
from byzflow.common.metric_names import compute_sort_key
from byzflow.common.output_files import link_or_copy
from byzflow.errors import InvalidRun, ModelError, NotWritten
from byzflow.federation.round_report import RoundReport, describe_divergence
from byzflow.federation.rounds.schedule import Run
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.federation.runtime.model_slot import ModelSlot
from byzflow.federation.site_metrics import compute_robust_gain, summarize_sites
from byzflow.learning.linear_solver import State
from byzflow.learning.model_file import format_load_hint
from byzflow.learning.robust_fit import RobustFit, read_fit
from byzflow.learning.trained_model import DESCRIPTION, read_model_file
from byzflow.peers.network.messages import NodeId

BEST_KEY = "best"
DIVERGENCE_STEP = "lower the learning rate, and check that f covers all attackers"
VALIDATION = "validation"
MAX_LOSS_EXCESS = 0.01
# The noise of a small test set stays below this share of the best loss.
MAX_FIT_EXCESS = 0.5
# Beside such a weight, float32 rounds away a whole initial one.
MAX_WEIGHT = 2.0**24
# Trained weights are around 1. If all stay below this, a high test loss comes from outliers or overfitting.
MAX_USUAL_WEIGHT = 10.0
FetchArrays = Callable[[], Awaitable[Mapping[str, Tensor]]]


class _Best(msgspec.Struct, frozen=True):
    metric: str
    value: float
    rounds: int
    sites: list[tuple[NodeId, float]]
    """The value of each site, where the server has no test data."""


class ModelWriter:
    """Writes one node's model to a file. With `Checkpoint.best` the file keeps the round with the best such metric.

    A best round that cannot be written stays in memory until it can. If too few sites report at the end to compare the
    last round with the best one, the file gets the last round, and the best one stays beside it. A model that has
    diverged is never written.
    """

    def __init__(
        self, file: str | Path, checkpoint: Checkpoint, run: Run, fetch_arrays: FetchArrays, warn: Callable[[str], None]
    ) -> None:
        self.file, self._metric, self._metadata, self._run = file, checkpoint.best, dict(checkpoint.metadata), run
        self._fetch_current_arrays, self._warn = fetch_arrays, warn
        self._fit: RobustFit | None = None
        self._best: _Best | None = None
        self._unwritten: Mapping[str, Tensor] | None = None  # the arrays of the best round
        self._last: tuple[_Best | None, float] = None, 0.0  # the last round, and its gain over the best one
        self._cannot_compare = self._is_overfitted = False
        self._failure = WarnOnce(warn)
        self._slot = ModelSlot(Path(file))
        self._history: Sequence[RoundReport] = ()
        self._first_peaks: Mapping[str, float] = {}
        self.buffers: Collection[str] = ()
        """The names of the arrays that are no weights, and may be as large as the data."""

    async def begin(self, history: Sequence[RoundReport]) -> None:
        """Follow the reports of the run. Raises before the first round if the model cannot be saved."""
        self._history = history
        self._first_peaks = _measure_peaks(await self._fetch_current_arrays(), ())

    def _describe_divergence(self, arrays: Mapping[str, Tensor]) -> str:
        if self._run.solver is not None:  # it has no learning rate, and checks its own steps
            return ""
        peaks = _measure_peaks(arrays, self.buffers)
        for name, peak in peaks.items():
            if peak > max(MAX_WEIGHT, self._first_peaks.get(name, 0.0)):  # a mask may be infinite from the start
                return f"{name} has reached {peak:.3g}"
        if max(peaks.values(), default=0.0) <= MAX_USUAL_WEIGHT:
            return ""
        return describe_divergence(self._history, has_large_weights=True)

    @property
    def is_outdated(self) -> bool:
        """Whether a later round is better than the file's, or may be."""
        return self._unwritten is not None or self._cannot_compare

    @property
    def _is_default_of_linear(self) -> bool:
        return self._run.solver is not None and self._run.solver.prefers_fit

    @property
    def _keeps_fit(self) -> bool:
        """Whether the last round is a settled fit, which the noise of an earlier round's test must not replace."""
        return self._is_default_of_linear and self._fit is not None and self._fit.has_accepted_fit

    async def _fetch_arrays(self) -> Mapping[str, Tensor]:
        """Return the model's arrays. An attacker may have chosen a model on trial, so the last accepted one counts."""
        arrays = await self._fetch_current_arrays()
        return arrays if self._fit is None else self._fit.move_to_result(arrays)

    def get_kept_round(self, rounds_done: int) -> int:
        return rounds_done if self._best is None else self._best.rounds

    def find_written_round(self) -> int:
        """Return the round of the model in the file; 0 without a readable one."""
        with suppress(ModelError, KeyError, ValueError):
            return int(read_model_file(Path(self.file))[1]["rounds"])
        return 0

    def resume(self, was_outdated: bool) -> None:
        """Remember the best round that an earlier process of this run has written. Its checkpoint has the flag."""
        self._slot.is_resumed = True
        if self._metric is not None:
            with suppress(ModelError, KeyError, msgspec.MsgspecError):
                _, metadata = read_model_file(Path(self.file))
                best = msgspec.json.decode(metadata[BEST_KEY], type=_Best)
                if best.metric in (self._metric, VALIDATION) and self._metadata.items() <= metadata.items():
                    self._best, self._cannot_compare = best, was_outdated

    async def add_round(
        self, report: RoundReport, is_evaluated: bool = False, solver_state: State | None = None
    ) -> None:
        """Write the model, if its round is the best so far. Of equal rounds the file keeps the first.

        With `is_evaluated`, the sites were asked for their metrics in this round. `solver_state` is that of the model
        "linear" after the round.
        """
        self._fit = read_fit(solver_state or {})
        if self._keeps_fit:
            self._prefer_fit(report, is_evaluated)
            return
        if self._fit is not None and self._fit.is_on_trial:
            return
        candidate, gain = self._score_round(report), None
        if candidate is not None:
            gain = math.inf if self._best is None else self._compare_with_best(candidate, self._best)
        if gain is not None:
            self._cannot_compare = False
        elif is_evaluated and self._best is not None and self._best.sites:
            self._cannot_compare = True
        self._last = candidate if gain is not None else None, gain or 0.0
        if gain is not None and gain > 0:
            arrays = await self._fetch_arrays()
            if not self._describe_divergence(arrays):
                self._unwritten, self._best = arrays, candidate
                await self.save_or_warn(report.round + 1)

    def _prefer_fit(self, report: RoundReport, is_evaluated: bool) -> None:
        """Let a settled fit replace the best round, unless it tests far worse, as with many columns and few rows."""
        self._last = None, 0.0
        self._cannot_compare = False
        best, fit = self._best, self._score_round(report)
        if best is None:
            return
        if fit is not None and fit.metric == "loss":
            gain = self._compare_with_best(fit, best)
            self._is_overfitted = gain is not None and -gain > MAX_FIT_EXCESS * best.value
        elif is_evaluated or report.metrics or report.sites:
            self._is_overfitted = False
        else:  # a later round may be evaluated
            return
        if not self._is_overfitted:
            self._best = self._unwritten = None

    async def _prefer_last_round(self) -> None:
        """Take the last round for the best if its loss is nearly as low. Chance alone favours early rounds."""
        last, gain = self._last
        if last is not None and last.metric == "loss" and -MAX_LOSS_EXCESS * last.value < gain <= 0:
            self._unwritten, self._best = await self._fetch_arrays(), last

    async def save_or_warn(self, rounds: int) -> None:
        """Save the model during the run. If the file cannot be written, warn once, and let the training go on."""
        with self._failure.catch():
            await self.save(rounds)

    async def save(self, rounds: int, is_end: bool = False) -> None:
        """Let the file hold the best round, or else the model after so many rounds.

        Raises NotWritten, and at the end InvalidRun if the run has diverged without a best round.
        """
        if is_end and self._keeps_fit and not self._is_overfitted:
            self._best = self._unwritten = None
        if is_end and self._run.solver is not None:
            await self._prefer_last_round()
        if self._best is not None and self._unwritten is not None:
            extra = {BEST_KEY: msgspec.json.encode(self._best).decode()}
            await asyncio.to_thread(
                self._slot.write, self._unwritten, self._best.rounds, self._metadata | extra, is_end
            )
            self._unwritten = None
        if self._best is None:
            await self._save_current(rounds, is_end)
        elif is_end:
            await asyncio.to_thread(self._slot.finish)
            if self._cannot_compare:
                await self._replace_best_by_last(self._best, rounds)

    async def _save_current(self, rounds: int, is_end: bool) -> None:
        arrays = await self._fetch_arrays()
        evidence = self._describe_divergence(arrays)
        if not evidence:
            await asyncio.to_thread(self._slot.write, arrays, rounds, self._metadata, is_end)
        elif is_end:
            self._slot.withdraw()
            raise InvalidRun(f"the model has diverged, and is not saved to {self.file}: {evidence}; {DIVERGENCE_STEP}")

    async def _replace_best_by_last(self, best: _Best, rounds: int) -> None:
        arrays, file = await self._fetch_arrays(), Path(self.file)
        if self._describe_divergence(arrays):
            return
        kept = file.with_stem(f"{file.stem}-round-{best.rounds}")
        kept = kept.with_stem(f"{kept.stem}-{file.stat().st_mtime_ns}") if kept.exists() else kept
        try:
            link_or_copy(file, kept)
        except OSError as error:
            raise NotWritten(f"no model was written to {kept}: {error}") from None
        await asyncio.to_thread(self._slot.write, arrays, rounds, self._metadata, True)
        self._best = None
        self._warn(
            f"the last round cannot be compared with round {best.rounds}, the best one until then, because too few "
            f"sites reported or a file was not written: {file} has the last round, and {kept} the other one"
        )

    def summarize(self, node: NodeId | None) -> str:
        line = format_load_hint(self.file, node, described=DESCRIPTION in self._metadata)
        if (best := self._best) is not None:
            origin = " (over the sites)" if best.sites else ""
            reason = ""
            if self._is_overfitted:
                reason = ", and it is kept because the settled fit tests far worse: use fewer columns, or more rows"
            elif self._is_default_of_linear and best is not self._last[0]:
                reason = ", and it is kept because no fit of the sites has settled and passed the check"
            return f"round {best.rounds} is the best, with {best.metric} {best.value:.4f}{origin}{reason}; {line}"
        if self._metric is None or self._cannot_compare or self._is_default_of_linear:
            return line
        return f"no round measured {self._metric}, so the last one is kept; {line}"

    def _compare_with_best(self, candidate: _Best, best: _Best) -> float | None:
        """Return a number that is positive if the candidate is better; None if too few sites reported both."""
        name = candidate.metric
        if candidate.sites and best.sites:
            now, before = ({node: {name: value} for node, value in round.sites} for round in (candidate, best))
            return compute_robust_gain(now, before, name, self._run.f)
        return compute_sort_key(name, candidate.value) - compute_sort_key(name, best.value)

    def _score_round(self, report: RoundReport) -> _Best | None:
        if self._metric is None:
            return None
        name = VALIDATION if VALIDATION in report.metrics else self._metric
        metrics, from_sites = report.metrics, report.from_sites
        if self._run.solver is not None and name == "loss" and report.sites and not report.byzantine:
            metrics = summarize_sites(report.sites, self._run.f)  # one cell can decide a pooled loss
            from_sites = True
        if not math.isfinite(value := metrics.get(name, math.nan)):
            return None
        sites = [(node, own[name]) for node, own in report.sites.items() if from_sites and name in own]
        return _Best(name, value, report.round + 1, sites)


def _measure_peaks(arrays: Mapping[str, Tensor], buffers: Collection[str]) -> dict[str, float]:
    """Return the largest magnitude in each array of weights, and Inf for any array with NaN or Inf."""
    statistics = {*buffers, *find_statistics(arrays)}
    peaks = {}
    for name, array in arrays.items():
        if array.is_floating_point() and array.numel():
            peak = float(array.abs().max())
            if not math.isfinite(peak):
                peaks[name] = math.inf
            elif name not in statistics:
                peaks[name] = peak
    return peaks
