"""The metrics that Flower's clients report for the model on their own data. They inform, and decide nothing."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from byzflow.verdicts.rounds import Round
from byzflow.verdicts.training import MIN_SITE_SAMPLES

EXAMPLES = "examples"
LOSS_NAME = re.compile(r"loss|(?<![a-z])(r?mse|mae)(?![a-z])", re.IGNORECASE)
SCORE_NAME = re.compile(r"accuracy|(?<![a-z])(acc|auc|auroc|f1|dice|m?iou)(?![a-z])", re.IGNORECASE)
MIN_SCORE_GAP = 0.25  # to the median, at a site that is served badly; smaller ones are common in early rounds
MIN_STANDARD_ERRORS = 3.5  # below the median; a run may have a thousand clients
MIN_LOSS_RATIO = 3.0  # to the median
OUTLIER_LOSS_RATIO = 300.0  # of one sample, by chance
NEXT_STEP = "It may be honest, with other inputs or labels: check them first, and do not use the model there yet"


class Evaluation(NamedTuple):
    """A client's metrics, and the medians of the same round."""

    round: int
    metrics: Mapping[str, float]
    medians: Mapping[str, float]

    def describe(self) -> str:
        names = [name for name in self.metrics if name != EXAMPLES]
        values = ", ".join(f"{name} {self.metrics[name]:.3g} (median {self.medians[name]:.3g})" for name in names)
        return f"self-reported in round {self.round}: {values or 'no metric'}"

    def is_far_worse(self, first_medians: Mapping[str, float]) -> bool:
        """Judge by the scores, or else by the losses, which must also exceed those of the first evaluation."""
        examples = self.metrics.get(EXAMPLES, 0)
        if examples < MIN_SITE_SAMPLES:
            return False
        losses = list(filter(LOSS_NAME.search, self.metrics))
        scores = [name for name in filter(SCORE_NAME.search, self.metrics) if name not in losses]
        if scores:
            return any(_is_low_score(self.metrics[name], self.medians[name], examples) for name in scores)
        ratio = MIN_LOSS_RATIO + OUTLIER_LOSS_RATIO / examples
        limits = {name: max(ratio * self.medians[name], first_medians.get(name, 0)) for name in losses}
        return any(self.medians[name] > 0 and self.metrics[name] > limits[name] for name in losses)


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


def describe_poor_evaluations(rounds: Sequence[Round]) -> dict[str, str]:
    """Return the evidence for each client whose last evaluation is far worse than the median."""
    first_medians = next((round.evaluation_medians for round in rounds if round.evaluations), {})
    evaluations = collect_last_evaluations(rounds).items()
    return {name: f"{last.describe()}. {NEXT_STEP}" for name, last in evaluations if last.is_far_worse(first_medians)}
