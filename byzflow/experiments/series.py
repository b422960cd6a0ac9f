"""The stored values of runs: which metrics a report shows, of which round, and their mean over seeds."""

import math
import re
from collections.abc import Sequence
from statistics import fmean, stdev

from byzflow.common.metric_names import compute_sort_key, hides_rare_classes
from byzflow.errors import SpecError, suggest_names
from byzflow.experiments.plan import Plan, PlannedRun
from byzflow.pages.tables import METRIC, SUCCESS, Mean, Style

MORE_METRICS = "runs that have only accuracy and loss get all metrics by `byzflow sweep --again`"
MAX_WILDCARDS = 3
T_QUANTILES = (4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262)
"""Student's t for 95 % with 2 to 9 degrees of freedom."""
Series = dict[str, dict[int, float]]
"""The values of one run, by metric and round."""


def get_score_name(run: PlannedRun, series: Series) -> str:
    for name in run.config.metrics.score, METRIC, "r2":
        if name is not None and name in series:
            return name
    return "loss"


def choose_default_metrics(plan: Plan, series: Sequence[Series], imbalance: bool) -> list[str]:
    """Return the metrics whose tables are shown if none is named; see `build_tables`."""
    finished = [(run, values) for run, values in zip(plan.runs, series, strict=True) if values]
    names = [get_score_name(run, values) for run, values in finished]
    if not names:
        names.append(METRIC)
    last_values = (_get_last_values(values) for _, values in finished)
    if imbalance and METRIC in names and any(map(hides_rare_classes, last_values)):
        names.append("balanced_accuracy")
    names = list(dict.fromkeys(names))
    if any(SUCCESS in values for values in series):
        names.append(SUCCESS)
    return names


def _get_last_values(series: Series) -> dict[str, float]:
    return {name: by_round[max(by_round)] for name, by_round in series.items()}


def match_metrics(patterns: Sequence[str], series: Sequence[Series]) -> list[str]:
    """Return the stored metrics that fit these names or patterns. Raises SpecError for one that none fits."""
    stored = sorted({name for values in series for name in values})
    names = []
    for pattern in patterns:
        if pattern in stored:
            names.append(pattern)
            continue
        expression = ".*".join(map(re.escape, pattern.split("*", MAX_WILDCARDS)))
        matches = [name for name in stored if re.fullmatch(expression, name)]
        if not matches:
            message = f"--metric: no run has {pattern!r}; {suggest_names(pattern, stored)}"
            if {"balanced_accuracy", "rmse"}.isdisjoint(stored):
                message += f"; {MORE_METRICS}"
            raise SpecError(message)
        names += matches
    return list(dict.fromkeys(names))


def select_round(runs: Sequence[Series], name: str, best_by: str) -> int:
    """Return the last round of these runs; with `best_by`, the one in which the mean of the metric `name` is best."""
    rounds = sorted(runs[0][name])
    if not best_by:
        return rounds[-1]
    merits = {}
    for round in rounds:
        mean = compute_mean([series[name][round] for series in runs])
        merits[round] = mean if name == SUCCESS else compute_sort_key(name, mean)  # the attacker chooses its round
    return max(merits, key=merits.__getitem__)


def compute_merit(runs: Sequence[Series], name: str, best_by: str) -> float:
    """Return the mean of a metric in the selected round, as a number that is higher for better runs."""
    selects_own_round = name in ("validation", SUCCESS) or not best_by
    round = select_round(runs, name if selects_own_round else best_by, best_by)
    if any(len(series[name]) < len(series.get(best_by, ())) for series in runs):
        step = 'remove --best, or train with metrics.score = "auc"' if name == "auc" else "remove --best"
        raise SpecError(f"--best: sweeps store {name} of the last round alone: {step}")
    return compute_sort_key(name, compute_mean([series[name][round] for series in runs]))


def compute_mean(values: Sequence[float]) -> float:
    """Return the mean, also of runs that diverged."""
    return fmean(values) if math.isfinite(sum(values)) else sum(values)


def average_seeds(values: Sequence[float], has_unit: bool = False, style: Style = Style()) -> Mean:
    return Mean(compute_mean(values), compute_margin(values, style.spread), has_unit, tuple(values), style)


def shows_spread(seeds: int, spread: str) -> bool:
    min_seeds = 3 if spread == "interval" else 2
    return seeds >= min_seeds


def compute_margin(values: Sequence[float], spread: str) -> float | None:
    """Return half the width of the spread; None for a range, for too few seeds, and for runs that diverged."""
    if spread == "range" or not shows_spread(len(values), spread) or not math.isfinite(sum(values)):
        return None
    if spread == "std":
        return stdev(values)
    factor = _compute_t_quantile(len(values) - 1) if spread == "interval" else 1
    return factor * stdev(values) / math.sqrt(len(values))


def _compute_t_quantile(degrees: int) -> float:
    """Return Student's t for 95 %: from the table, or beyond it from a series."""
    if degrees - 2 < len(T_QUANTILES):
        return T_QUANTILES[degrees - 2]
    return 1.96 + 2.37 / degrees + 2.8 / degrees**2
