"""The metrics that Flower's clients report for the model on their own data. They inform, and decide nothing."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from byzflow.common.name_lists import join_names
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

    def describe_gap(self) -> str:
        """Return a share, such as Dice or recall, that is not comparable but far worse than its median; or ""."""
        examples = self.metrics.get(EXAMPLES, 0)
        for name, value in self.metrics.items():
            median = self.medians[name]
            is_share = SCORE_NAME.search(name) or 0 < median < 1
            if name == EXAMPLES or is_comparable(name) or not is_share or examples <= 0:
                continue
            scores = (1 - value, 1 - median) if LOSS_NAME.search(name) else (value, median)
            if _is_low_score(*scores, examples):
                return f"{name} {value:.3g} (median {median:.3g})"
        return ""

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
    """Return the clients whose last evaluation has a gap that may be a fault or harmless; or ""."""
    gaps = {name: last.describe_gap() for name, last in _collect_recent_evaluations(rounds).items()}
    sites = [f"{name} reports {gap}" for name, gap in gaps.items() if gap]
    if not sites:
        return ""
    caveat = "Such a metric can depend on a site's class shares, so it is not judged."
    return f"Far from the other sites: {join_names(sites, MAX_NAMES)}. {caveat}"


def describe_poor_evaluations(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the evidence for each client whose last evaluation is far worse than the median."""
    first_medians = next((round.evaluation_medians for round in rounds if round.evaluations), {})
    evaluations = _collect_recent_evaluations(rounds).items()
    return {name: last.describe() for name, last in evaluations if last.is_far_worse(first_medians)}
