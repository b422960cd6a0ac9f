"""The metrics that participants report for the model on their own data. They inform, and decide nothing."""

import math
import re
import statistics
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, NamedTuple

from byzflow.common.metric_names import drop_recalls, hides_rare_classes
from byzflow.common.text.name_lists import join_names
from byzflow.errors import sanitize_line
from byzflow.verdicts.rounds import MAX_NAMES, Round
from byzflow.verdicts.training import MIN_SITE_SAMPLES

EXAMPLES = "examples"
LOSS_NAME = re.compile(r"loss|(?<![a-z])(r?mse|mae)(?![a-z])", re.IGNORECASE)
SCORE_NAME = re.compile(r"accuracy|(?<![a-z])(acc|auc|auroc|f1|dice|m?iou)(?![a-z])", re.IGNORECASE)
ACCURACY_NAME = re.compile(r"accuracy|(?<![a-z])acc(?![a-z])", re.IGNORECASE)
AUC_NAME = re.compile(r"(?<![a-z])(auc|auroc)(?![a-z])", re.IGNORECASE)
BY_CLASS_NAME = re.compile(
    r"balanced|macro|(?<![a-z])(bal|class|label|pos|positive|neg|negative|pr|f1|dice|m?iou)(?![a-z])", re.IGNORECASE
)
ALL_CLASSES_TERM = re.compile(r"multi[ _-](class|label)|neg(ative)?[ _-]log", re.IGNORECASE)
MIN_NOTABLE_CHANGE = 0.25
# Smaller gaps to the median are common in early rounds.
MIN_SCORE_GAP = 0.25
# The limit is high, because a run may have a thousand clients.
MIN_STANDARD_ERRORS = 3.5
MIN_LOSS_RATIO = 3.0
OUTLIER_LOSS_RATIO = 300.0
# Of the run's rounds. With sampling, few clients have evaluated the very last model.
MAX_AGE_SHARE = 0.25
MIN_SCORE_GAIN = 0.02
COUNT_NAMES = (EXAMPLES, "samples")  # they weigh the scores, and are none
MIN_COMPARED_VALUES = 3
# In median distances from the median. For normal values, that is four standard deviations.
MIN_FAR_DEVIATIONS = 6.0
MIN_FAR_EVALUATIONS = 3
MAX_TABLE_SITES = 40
SCORE_COLUMNS = ("first", "lowest", "highest", "last")
SCORES_CAPTION = (
    f"Self-reported scores of the model at up to {MAX_TABLE_SITES} sites, with the round in brackets. "
    "The best score is the highest for a metric such as Dice, and the lowest for a loss."
)
Reports = Mapping[str, Mapping[str, float]]
"""The metrics of each participant, by its name."""


class Evaluation(NamedTuple):
    """A client's metrics, and the medians of the same round."""

    round: int
    metrics: Mapping[str, float]
    medians: Mapping[str, float]

    def describe(self) -> str:
        """Return the metrics beside their medians; "" if all are near them."""
        pairs = {name: (value, self.medians[name]) for name, value in self.metrics.items() if name != EXAMPLES}
        if not any(is_notable(*pair) for pair in pairs.values()):
            return ""
        values = ", ".join(f"{name} {value:.3g} (median {median:.3g})" for name, (value, median) in pairs.items())
        return f"self-reported in round {self.round}: {values}"

    def is_outdated(self, final: Evaluation) -> bool:
        """Return whether it is from the start of the run, or else old and of a model with clearly worse medians."""
        if final.round - self.round <= max(1, MAX_AGE_SHARE * final.round):
            return False
        if self.round <= MAX_AGE_SHARE * final.round:  # a model may learn rare classes long after the median's
            return True
        for name in self.medians.keys() & final.medians.keys():
            old, new = self.medians[name], final.medians[name]
            if LOSS_NAME.search(name):
                if new < old and is_notable(new, old):
                    return True
            elif SCORE_NAME.search(name) and new - old > MIN_SCORE_GAIN * (100 if new > 1 else 1):
                return True
        return False

    def is_far_worse(self, first_medians: Mapping[str, float]) -> bool:
        """Judge by the accuracy, or else by AUC and loss. A loss must also exceed that of the first evaluation."""
        examples = self.metrics.get(EXAMPLES, 0)
        if examples < MIN_SITE_SAMPLES:
            return False
        names = list(filter(is_comparable, self.metrics))
        losses = list(filter(LOSS_NAME.search, names))
        scores = [name for name in filter(ACCURACY_NAME.search, names) if name not in losses]
        if scores:
            return any(_is_low_score(self.metrics[name], self.medians[name], examples) for name in scores)
        for name in filter(AUC_NAME.search, names):
            is_reversed = name not in losses and 0 < self.metrics[name] < 0.5  # a site with one class reports 0 or 0.5
            if is_reversed and _is_low_score(self.metrics[name], self.medians[name], examples):
                return True
        ratio = MIN_LOSS_RATIO + OUTLIER_LOSS_RATIO / examples
        limits = {name: max(ratio * self.medians[name], first_medians.get(name, 0)) for name in losses}
        return any(self.medians[name] > 0 and self.metrics[name] > limits[name] for name in losses)


@dataclass
class ScoreGaps:
    """The participants whose values of a metric keep lying far from the others', too good or too bad.

    One mean cannot tell a false report from other data. So this is a remark, which makes nobody a suspect.
    """

    gaps: dict[tuple[str, str], tuple[float, float, int]] = field(default_factory=dict)
    """By participant and metric: the latest value, its median, and the evaluations in a row with such a gap."""
    num_evaluations: int = 0
    announced: set[str] = field(default_factory=set)

    def add(self, reports: Reports, medians: Mapping[str, float] | None = None) -> str:
        """Compare the reports of one evaluation, and return a line for the log, or "". No participant gets two.

        Pass the `medians` of all participants if `reports` has only some of them.
        """
        self.num_evaluations += 1
        for metric, values in _group_by_metric(reports).items():
            median = (medians or {}).get(metric, statistics.median_low(values.values()))
            deviation = statistics.median_low(abs(value - median) for value in values.values())
            for name, value in values.items():
                _, _, evaluations = self.gaps.pop((name, metric), (0, 0, 0))
                if _is_far(metric, median, deviation, reports[name]):
                    self.gaps[name, metric] = value, median, evaluations + 1
        texts = self._describe_participants() if self.num_evaluations >= MIN_FAR_EVALUATIONS else {}
        new = [name for name in texts if name not in self.announced]
        if not new or len(self.announced) >= MAX_NAMES:  # among thousands of clients, some are always far
            return ""
        self.announced.update(new)
        return _format_remark([texts[name] for name in new])

    def describe(self) -> str:
        """Return the remark for the verdict, or ""."""
        return _format_remark(list(self._describe_participants().values()))

    def list_lasting(self) -> list[tuple[str, str]]:
        """Return the participant and metric of each lasting gap. In a short run, a gap in each evaluation suffices."""
        min_evaluations = min(MIN_FAR_EVALUATIONS, self.num_evaluations)
        return [key for key, (_, _, evaluations) in self.gaps.items() if evaluations >= min_evaluations]

    def _describe_participants(self) -> dict[str, str]:
        texts: dict[str, str] = {}
        for name, metric in self.list_lasting():
            value, median, _ = self.gaps[name, metric]
            texts.setdefault(name, f"{name} reports {metric} {value:.3g} (median {median:.3g})")
        return texts


def _is_far(metric: str, median: float, deviation: float, report: Mapping[str, float]) -> bool:
    """A site tests on the same samples in each round, so their chance does not average out."""
    value = report[metric]
    samples = max(1, report.get("samples", report.get(EXAMPLES, math.inf)))
    may_be_score = 0 <= value < median <= 100 and not LOSS_NAME.search(metric)
    if may_be_score and samples < math.inf and _is_low_score(value, median, samples):
        return True  # also where the others differ widely, as their Dice or F1 does
    if EXAMPLES in report:  # one of Flower's examples may be a whole scan
        samples = max(samples, MIN_SITE_SAMPLES)
    chance = MIN_STANDARD_ERRORS * abs(median) / math.sqrt(samples)
    return is_notable(value, median) and abs(value - median) > max(MIN_FAR_DEVIATIONS * deviation, chance)


def _group_by_metric(reports: Reports) -> dict[str, dict[str, float]]:
    """Return the finite values of each score that most participants report. A few could invent any number of names."""
    columns = defaultdict[str, dict[str, float]](dict)
    for name, metrics in reports.items():
        for metric, value in metrics.items():
            if metric not in COUNT_NAMES and math.isfinite(value):
                columns[metric][name] = value
    min_values = max(MIN_COMPARED_VALUES, len(reports) // 2 + 1)
    return {metric: values for metric, values in columns.items() if len(values) >= min_values}


def _format_remark(texts: Sequence[str]) -> str:
    if not texts:
        return ""
    caveat = "Other data can cause that as well as a false report, so it makes nobody a suspect."
    return f"Far from the others: {join_names(texts, MAX_NAMES)}. {caveat}"


def is_comparable(metric: str) -> bool:
    """Return whether a good model has a good value at each site. F1 and its relatives depend on the class shares."""
    is_known = LOSS_NAME.search(metric) or SCORE_NAME.search(metric)
    is_by_class = BY_CLASS_NAME.search(ALL_CLASSES_TERM.sub("", metric))
    return bool(is_known) and not is_by_class


def is_notable(value: float, median: float) -> bool:
    return abs(value - median) > MIN_NOTABLE_CHANGE * max(abs(value), abs(median))


def _is_low_score(score: float, median: float, examples: float) -> bool:
    top = 100 if median > 1 else 1
    middle = (max(score, 0) + median) / 2
    standard_error = math.sqrt(max(middle * (top - middle), 0) / examples)
    return median - score > max(MIN_SCORE_GAP * top, MIN_STANDARD_ERRORS * standard_error)


def collect_last_evaluations(rounds: Sequence[Round]) -> dict[str, Evaluation]:
    last = {}
    for round in rounds:
        for name, metrics in round.evaluations.items():
            last[name] = Evaluation(round.number, metrics, round.evaluation_medians)
    return last


def _collect_recent_evaluations(rounds: Sequence[Round]) -> dict[str, Evaluation]:
    """Return the last evaluations without those of an early model, as from a site that has left or has a new id."""
    evaluations = collect_last_evaluations(rounds)
    if not evaluations:
        return {}
    final = max(evaluations.values(), key=lambda last: last.round)
    return {name: last for name, last in evaluations.items() if not last.is_outdated(final)}


def find_score_gaps(rounds: Sequence[Round]) -> ScoreGaps:
    """Return the gaps of the participants' last evaluations."""
    gaps = ScoreGaps()
    for round in rounds:
        if round.evaluations:
            gaps.add(round.evaluations, round.evaluation_medians)
        elif round.sites:  # a recall may rest on one sample, and so may the loss where a rare class is missed
            gaps.add({name: drop_recalls(own) for name, own in round.sites.items() if not hides_rare_classes(own)})
    outdated = collect_last_evaluations(rounds).keys() - _collect_recent_evaluations(rounds).keys()
    gaps.gaps = {(name, metric): gap for (name, metric), gap in gaps.gaps.items() if name not in outdated}
    return gaps


def list_site_scores(rounds: Sequence[Round], gaps: ScoreGaps) -> list[dict[str, Any]]:
    """Return a row for each metric and site, as JSON. Within a metric, the sites far from the others come first.

    A name does not tell whether higher is better. So a row has both extremes, of which one is the best round.
    """
    series = defaultdict[tuple[str, str], list[dict[str, float]]](list)
    for round in rounds:
        for site, metrics in (round.evaluations or round.sites).items():
            for metric, value in drop_recalls(metrics).items():
                if metric not in COUNT_NAMES and math.isfinite(value):
                    series[metric, site].append({"round": round.number, "value": value})
    far = set(gaps.list_lasting())
    rows: list[dict[str, Any]] = []
    for (metric, site), scores in series.items():
        lowest = min(scores, key=itemgetter("value"))
        highest = max(scores, key=itemgetter("value"))
        columns = dict(zip(SCORE_COLUMNS, (scores[0], lowest, highest, scores[-1]), strict=True))
        rows.append({"metric": metric, "site": site, **columns, "is_far": (site, metric) in far})
    return sorted(rows, key=lambda row: (row["metric"], not row["is_far"]))


def format_site_scores(rows: Sequence[Mapping[str, Any]]) -> list[list[str]]:
    """Return the titles and the cells of these rows. Of each metric, only the first sites are shown."""
    table = [["metric", "site", *SCORE_COLUMNS, "remark"]]
    for _, group in groupby(rows, itemgetter("metric")):
        for row in islice(group, MAX_TABLE_SITES):
            scores = [f"{row[column]['value']:.3g} ({row[column]['round']})" for column in SCORE_COLUMNS]
            remark = "far from the others" if row["is_far"] else ""
            table.append([sanitize_line(row["metric"]), sanitize_line(row["site"]), *scores, remark])
    return table


def describe_poor_evaluations(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the evidence for each client whose last evaluation is far worse than the median."""
    first_medians = next((round.evaluation_medians for round in rounds if round.evaluations), {})
    evaluations = _collect_recent_evaluations(rounds).items()
    return {name: last.describe() for name, last in evaluations if last.is_far_worse(first_medians)}
