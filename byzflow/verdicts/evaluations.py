"""The metrics that participants report for the model on their own data. They inform, and decide nothing."""

from __future__ import annotations

import math
import re
import statistics
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from byzflow.common.metric_names import drop_recalls, hides_rare_classes
from byzflow.common.text.name_lists import join_names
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
                # A site tests on the same samples in each round, so their chance does not average out.
                chance = MIN_STANDARD_ERRORS * abs(median) / math.sqrt(max(1, reports[name].get("samples", math.inf)))
                if is_notable(value, median) and abs(value - median) > max(MIN_FAR_DEVIATIONS * deviation, chance):
                    self.gaps[name, metric] = value, median, evaluations + 1
        texts = self._describe_participants(MIN_FAR_EVALUATIONS)
        new = [name for name in texts if name not in self.announced]
        if not new or len(self.announced) >= MAX_NAMES:  # among thousands of clients, some are always far
            return ""
        self.announced.update(new)
        return _format_remark([texts[name] for name in new])

    def describe(self, ignored: Collection[str] = ()) -> str:
        """Return the remark for the verdict, or "". In a shorter run, a gap in each evaluation suffices."""
        texts = self._describe_participants(min(MIN_FAR_EVALUATIONS, self.num_evaluations))
        return _format_remark([text for name, text in texts.items() if name not in ignored])

    def _describe_participants(self, min_evaluations: int) -> dict[str, str]:
        texts: dict[str, str] = {}
        for (name, metric), (value, median, evaluations) in self.gaps.items():
            if evaluations >= min_evaluations:
                texts.setdefault(name, f"{name} reports {metric} {value:.3g} (median {median:.3g})")
        return texts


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


def describe_metric_gaps(rounds: Sequence[Round]) -> str:
    """Return the remark on the participants whose last evaluations lie far from the others'; or ""."""
    gaps = ScoreGaps()
    for round in rounds:
        if round.evaluations:
            gaps.add(round.evaluations, round.evaluation_medians)
        elif round.sites:  # a recall may rest on one sample, and so may the loss where a rare class is missed
            gaps.add({name: drop_recalls(own) for name, own in round.sites.items() if not hides_rare_classes(own)})
    outdated = collect_last_evaluations(rounds).keys() - _collect_recent_evaluations(rounds).keys()
    return gaps.describe(outdated)


def describe_poor_evaluations(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the evidence for each client whose last evaluation is far worse than the median."""
    first_medians = next((round.evaluation_medians for round in rounds if round.evaluations), {})
    evaluations = _collect_recent_evaluations(rounds).items()
    return {name: last.describe() for name, last in evaluations if last.is_far_worse(first_medians)}
