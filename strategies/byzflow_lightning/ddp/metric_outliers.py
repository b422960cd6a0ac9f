"""The ranks that "auto" leaves out of a metric. With none, the metric is that of plain DDP."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping
from logging import getLogger
from typing import Any

from byzflow.common.name_lists import join_names
from byzflow.verdicts.rounds import MAX_NAMES
from byzflow_lightning.reducer.agreement import MAX_RELATIVE_GAP, MAX_SPREAD_RATIO
from byzflow_lightning.reducer.reducer_rule import ReducerRule

log = getLogger("byzflow_lightning")
# Random labels cost about twice as much of a score between 0 and 1.
MAX_SCORE_GAP = 0.25
MAX_SCORE_SPREADS = 4.0  # such a score has no long tail, unlike a loss
MAX_GAP_IN_MEDIANS = 3.0  # however large the metric once was


class MetricOutliers:
    """Compares the ranks' own values of each metric, during one run of a Trainer."""

    def __init__(self, trainer: Any, f: int, rule: ReducerRule) -> None:
        self.trainer = trainer
        self._f = f
        self._rule = rule
        self._medians: dict[str, float] = {}  # the last one of each metric
        self._peaks: dict[str, float] = {}  # its largest absolute median
        self._left_out: dict[str, Collection[int]] = {}
        self._warned_subjects: set[str] = set()

    def is_active(self) -> bool:
        """Return whether the policy has this rule. It may change, because FSDP loads its checkpoint after the setup."""
        return self._rule.policy.metrics == "healthy ranks"

    @property
    def is_fitting(self) -> bool:
        """Whether metrics can steer a training. Otherwise all finite values count, as a long tail needs."""
        return bool(self.trainer.state.fn == "fit")

    def is_rank_excluded(self) -> bool:
        return self._rule.is_rank_excluded()

    def may_count_excluded_ranks(self) -> bool:
        """Return False if the user has excluded a rank and monitors any metric, since that rank must not steer."""
        return not (self._rule.monitor.list_excluded_ranks() and find_monitored_names(self.trainer))

    def withhold_score(self, name: str) -> bool:
        """Return whether an undefined score becomes NaN, and warn. A few batches often lack a class, so they keep 0."""
        if not self.trainer.validating:
            return False
        self.warn_once(
            name,
            "is NaN, because it is undefined for the samples of the ranks outside exclude_ranks. Next: shuffle the "
            "validation set once, so that each rank gets samples of each class",
        )
        return True

    def report_excluded(self, name: str, ranks: Collection[int]) -> None:
        self._warn_of_ranks(
            name,
            ranks,
            "although excluded, because it is undefined for the other ranks' samples. Next: shuffle the dataset once, "
            "so that each rank gets samples of each class",
        )

    def find_outliers(
        self, name: str, values: Mapping[int, float], higher_is_better: bool | None = None
    ) -> dict[int, float]:
        """Return up to f ranks that lie far from the median, with their gaps. No value may be NaN.

        A better score is no outlier: its rank may hold the only positive samples.
        """
        votes = list(values.values())
        if name in self._medians:  # it stands in for missing ranks, which never lower f
            votes += [self._medians[name]] * (2 * self._f + 1 - len(votes))
        if len(votes) <= 2 * self._f:
            return {}
        median = sorted(votes)[len(votes) // 2]
        if median == 0 or math.isinf(median):  # with 0, most ranks lack the samples that the metric is about
            return {}
        self._medians[name] = median
        self._peaks[name] = max(abs(median), self._peaks.get(name, 0.0))
        if higher_is_better:
            tolerance = MAX_SCORE_GAP * max(1.0, abs(median))
            max_spreads = MAX_SCORE_SPREADS
        else:  # a loss near 0 depends on a few samples, and so differs between healthy ranks
            tolerance = min(MAX_RELATIVE_GAP * self._peaks[name], MAX_GAP_IN_MEDIANS * abs(median))
            max_spreads = MAX_SPREAD_RATIO
        spread = sorted(abs(vote - median) for vote in votes)[-1 - self._f]
        gaps = {}
        for rank, value in values.items():
            # A rank that came and went would make epochs incomparable, and so stop the run early.
            ratio = 1.0 if self.was_left_out(name, rank) else max_spreads
            is_better = higher_is_better == (value > median)
            if abs(value - median) > max(tolerance, ratio * spread) and not is_better:
                gaps[rank] = abs(value - median)
        return gaps

    def was_left_out(self, name: str, rank: int) -> bool:
        return rank in self._left_out.get(name, ())

    def note_left_out(self, name: str, ranks: Collection[int]) -> None:
        """Remember the outliers of a metric, and warn of the first ones."""
        self._left_out[name] = ranks
        if ranks:
            names = join_names([f"rank {rank}" for rank in sorted(ranks)], MAX_NAMES)
            self.warn_once(
                name,
                f"leaves out {names}, whose values are not finite or far from the other ranks'. Next: check the data "
                "and device there; if they are healthy, shuffle the dataset once, so that ranks get similar samples",
            )

    def report_kept(self, name: str, ranks: Collection[int]) -> None:
        self._warn_of_ranks(
            name,
            ranks,
            "whose values are far from the other ranks'. Next: unless a few extreme samples explain that, check the "
            "data and device there",
        )

    def _warn_of_ranks(self, name: str, ranks: Collection[int], reason: str) -> None:
        if ranks:
            names = join_names([f"rank {rank}" for rank in sorted(ranks)], MAX_NAMES)
            self._log_once(f"the metric {name} includes", f"{names}, {reason}")

    def warn_once(self, name: str, difference: str) -> None:
        self._log_once(f"unlike in plain DDP, the metric {name}", difference)

    def _log_once(self, subject: str, rest: str) -> None:
        if self.trainer.is_global_zero and subject not in self._warned_subjects:
            self._warned_subjects.add(subject)
            log.warning("%s %s", subject, rest)


def find_monitored_names(trainer: Any) -> set[str]:
    """Return the names that callbacks and schedulers monitor."""
    controllers = (*trainer.callbacks, *trainer.lr_scheduler_configs)
    monitors = (getattr(controller, "monitor", None) for controller in controllers)
    return {strip_step_or_epoch(monitor) for monitor in monitors if isinstance(monitor, str)}


def strip_step_or_epoch(name: str) -> str:
    return re.sub(r"_(step|epoch)(?=$|/dataloader_idx_)", "", name)
