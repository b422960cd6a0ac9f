"""Which round of a run goes into the model's file: the last one, or the best one."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
from torch import Tensor

from byzflow.aggregation.arrays.model_arrays import find_statistics
from byzflow.checkpoints.run_folder import WarnOnce
from byzflow.common.metric_names import ROBUST, compute_sort_key, select_trimmed
from byzflow.errors import InvalidRun, ModelError
from byzflow.federation.round_report import RoundReport, describe_divergence
from byzflow.federation.rounds.schedule import Run
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.federation.runtime.model_slot import ModelSlot
from byzflow.federation.site_metrics import MAX_VALUE, compute_robust_gain, summarize_sites
from byzflow.learning.linear.robust_fit import RobustFit, read_fit
from byzflow.learning.linear_solver import State
from byzflow.learning.model_files.model_file import format_load_hint
from byzflow.learning.trained_model import DESCRIPTION, read_model_file
from byzflow.peers.network.messages import NodeId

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
    """The value of each site, where the server has no test data. Only a checkpoint may hold them."""
    is_trimmed: bool = False


class _Choice(msgspec.Struct):
    """What the rounds so far have shown about the one to keep."""

    best: _Best | None = None
    last: _Best | None = None
    """The last round, if it could be compared with the best one."""
    last_gain: float = 0.0
    cannot_compare: bool = False
    is_overfitted: bool = False


class ModelWriter:
    """Writes one node's model to a file. With `Checkpoint.best` the file keeps the round with the best such metric.

    The best round and its arrays are part of the run's checkpoint. If too few sites report at the end to compare the
    last round with the best one, the file gets the last round, and the best one is written beside it. A model that has
    diverged is never written.
    """

    def __init__(
        self, file: str | Path, checkpoint: Checkpoint, run: Run, fetch_arrays: FetchArrays, warn: Callable[[str], None]
    ) -> None:
        self.file, self._metadata, self._run = file, dict(checkpoint.metadata), run
        self._metric = checkpoint.best and checkpoint.best.removeprefix(ROBUST)
        self._distrusts_pooled = self._metric != checkpoint.best
        self._fetch_current_arrays, self._warn = fetch_arrays, warn
        self._fit: RobustFit | None = None
        self._choice = _Choice()
        self._best_arrays: Mapping[str, Tensor] = {}
        self._is_best_written = False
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
        best = self._choice.best
        return rounds_done if best is None else best.rounds

    def find_written_round(self) -> int:
        """Return the round of the model in the file; 0 without a readable one."""
        with suppress(ModelError, KeyError, ValueError):
            return int(read_model_file(Path(self.file))[1]["rounds"])
        return 0

    @property
    def has_best_round(self) -> bool:
        return self._choice.best is not None

    def state(self) -> dict[str, Any]:
        """Return the entry of a checkpoint."""
        choice = msgspec.json.encode(self._choice).decode()
        return {"run_id": self._slot.run_id, "choice": choice, "best_arrays": self._best_arrays}

    def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from a result of `state`. A best round of another metric does not count."""
        self._slot.run_id = state["run_id"]
        choice = msgspec.json.decode(state["choice"], type=_Choice)
        if self._metric is not None and choice.best is not None and choice.best.metric in (self._metric, VALIDATION):
            self._choice = choice
            self._best_arrays = state["best_arrays"]
            self._is_best_written = self._slot.holds(self._best_arrays)

    def follow_solver(self, solver_state: State | None) -> None:
        self._fit = read_fit(solver_state or {})

    async def add_round(
        self, report: RoundReport, is_evaluated: bool = False, solver_state: State | None = None
    ) -> None:
        """Write the model, if its round is the best so far. Of equal pooled scores the file keeps the first.

        With `is_evaluated`, the sites were asked for their metrics in this round. `solver_state` is that of the model
        "linear" after the round.
        """
        self.follow_solver(solver_state)
        if self._keeps_fit:
            self._prefer_fit(report, is_evaluated)
            return
        if self._fit is not None and self._fit.is_on_trial:
            return
        choice = self._choice
        candidate, gain = self._score_round(report), None
        if candidate is not None:
            gain = math.inf if choice.best is None else self._compare_with_best(candidate, choice.best)
        if gain is None:
            choice.last = None
            if is_evaluated and choice.best is not None and choice.best.sites:
                choice.cannot_compare = True
            return
        choice.last = candidate
        choice.last_gain = gain if math.isfinite(gain) else math.copysign(MAX_VALUE, gain)  # JSON has no Inf
        choice.cannot_compare = False
        if gain > 0 or (gain == 0 and _wins_tie(candidate, choice.best)):
            arrays = await self._fetch_arrays()
            if not self._describe_divergence(arrays):
                self._set_best(candidate, arrays)
                await self.save_or_warn(report.round + 1)

    def _set_best(self, best: _Best | None, arrays: Mapping[str, Tensor]) -> None:
        self._choice.best = best
        self._best_arrays = {name: array.clone() for name, array in arrays.items()}  # a node may return views
        self._is_best_written = False

    def _prefer_fit(self, report: RoundReport, is_evaluated: bool) -> None:
        """Let a settled fit replace the best round, unless it tests far worse, as with many columns and few rows."""
        choice = self._choice
        choice.last = None
        choice.cannot_compare = False
        best, fit = choice.best, self._score_round(report)
        if best is None:
            return
        if fit is not None and fit.metric == "loss":
            gain = self._compare_with_best(fit, best)
            choice.is_overfitted = gain is not None and -gain > MAX_FIT_EXCESS * best.value
        elif is_evaluated or report.metrics or report.sites:
            choice.is_overfitted = False
        else:  # a later round may be evaluated
            return
        if not choice.is_overfitted:
            self._set_best(None, {})

    async def _prefer_last_round(self) -> None:
        """Take the last round for the best if its loss is nearly as low. Chance alone favours early rounds."""
        last = self._choice.last
        if last is not None and last.metric == "loss" and -MAX_LOSS_EXCESS * last.value < self._choice.last_gain <= 0:
            self._set_best(last, await self._fetch_arrays())

    async def save_or_warn(self, rounds: int) -> None:
        """Save the model during the run. If the file cannot be written, warn once, and let the training go on."""
        with self._failure.catch():
            await self.save(rounds)

    async def save(self, rounds: int, is_end: bool = False) -> None:
        """Let the file hold the best round, or else the model after so many rounds.

        Raises NotWritten, and at the end InvalidRun if the run has diverged without a best round.
        """
        if is_end and self._keeps_fit and not self._choice.is_overfitted:
            self._set_best(None, {})
        if is_end and self._run.solver is not None:
            await self._prefer_last_round()
        if is_end and self._choice.best is not None and self._choice.cannot_compare:
            await self._set_best_aside(self._choice.best)
        best = self._choice.best
        if best is None:
            await self._save_current(rounds, is_end)
        elif is_end or not self._is_best_written:
            await asyncio.to_thread(self._slot.write, self._best_arrays, best.rounds, self._metadata, is_end)
            self._is_best_written = True

    async def _save_current(self, rounds: int, is_end: bool) -> None:
        arrays = await self._fetch_arrays()
        evidence = self._describe_divergence(arrays)
        if not evidence:
            await asyncio.to_thread(self._slot.write, arrays, rounds, self._metadata, is_end)
        elif is_end:
            self._slot.withdraw()
            raise InvalidRun(f"the model has diverged, and is not saved to {self.file}: {evidence}; {DIVERGENCE_STEP}")

    async def _set_best_aside(self, best: _Best) -> None:
        """Write the best round to a file of its own, so that the model's file gets the last one."""
        if self._describe_divergence(await self._fetch_arrays()):
            return
        file = Path(self.file)
        kept = file.with_stem(f"{file.stem}-round-{best.rounds}")
        await asyncio.to_thread(ModelSlot(kept).write, self._best_arrays, best.rounds, self._metadata, True)
        self._set_best(None, {})
        self._warn(
            f"the last round cannot be compared with round {best.rounds}, the best one until then, because too few "
            f"sites reported: {file} gets the last round, and {kept} has the other one"
        )

    def summarize(self, node: NodeId | None) -> str:
        line = format_load_hint(self.file, node, described=DESCRIPTION in self._metadata)
        choice = self._choice
        if (best := choice.best) is not None:
            origin = " (over the sites)" if best.sites else ""
            reason = ""
            if choice.is_overfitted:
                reason = ", and it is kept because the settled fit tests far worse: use fewer columns, or more rows"
            elif self._is_default_of_linear and best != choice.last:
                reason = ", and it is kept because no fit of the sites has settled and passed the check"
            name = ROBUST + best.metric if best.is_trimmed else best.metric
            return f"round {best.rounds} is the best, with {name} {best.value:.4f}{origin}{reason}; {line}"
        if self._metric is None or choice.cannot_compare or self._is_default_of_linear:
            return line
        scope = " at 2f + 1 sites" if self._distrusts_pooled else ""
        return f"no round measured {self._metric}{scope}, so the last one is kept; {line}"

    def _compare_with_best(self, candidate: _Best, best: _Best) -> float | None:
        """Return a number that is positive if the candidate is better; None if too few sites reported both."""
        name = candidate.metric
        if candidate.sites and best.sites:
            return _compare_sites(candidate, best, self._run.f)
        return compute_sort_key(name, candidate.value) - compute_sort_key(name, best.value)

    def _score_round(self, report: RoundReport) -> _Best | None:
        if self._metric is None:
            return None
        name = VALIDATION if VALIDATION in report.metrics else self._metric
        metrics, from_sites = select_trimmed(report.metrics, report.basis), report.from_sites
        is_trimmed = ROBUST + name in report.metrics
        best = self._choice.best
        began_pooled = best is not None and not best.sites  # a stored run, whose best round has no scores of sites
        needs_sites = self._distrusts_pooled and bool(report.names) and not is_trimmed and not began_pooled
        is_fit_loss = self._run.solver is not None and name == "loss"  # one cell can decide a pooled loss
        if needs_sites or (is_fit_loss and report.sites and not report.byzantine):
            metrics = summarize_sites(report.sites, self._run.f)
            from_sites = True
            is_trimmed = is_trimmed or not is_fit_loss
        if not math.isfinite(value := metrics.get(name, math.nan)):
            return None
        scoring = report.sites
        with_auc = {node: own for node, own in scoring.items() if "auc" in own}  # with very many classes, none has it
        if name == "balanced_accuracy" and len(with_auc) > self._run.f:  # a site with one class favours that class
            scoring = with_auc
        sites = [(node, own[name]) for node, own in scoring.items() if from_sites and name in own]
        return _Best(name, value, report.round + 1, sites, is_trimmed)


def _wins_tie(candidate: _Best | None, best: _Best | None) -> bool:
    """The middle sites' few rows often hide a change. The later round then wins, unless its mean gain is below 0."""
    if candidate is None or best is None or not candidate.is_trimmed:
        return False
    gain = _compare_sites(candidate, best, f=0)
    return gain is not None and gain >= 0


def _compare_sites(candidate: _Best, best: _Best, f: int) -> float | None:
    name = candidate.metric
    now, before = ({node: {name: value} for node, value in round.sites} for round in (candidate, best))
    return compute_robust_gain(now, before, name, f)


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
