"""The ranks that are left out of a metric by default. With none, the metric is that of plain DDP."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Mapping
from logging import getLogger
from statistics import median_high
from typing import Any, Literal

from byzflow.common.name_lists import join_names
from byzflow.verdicts.rounds import MAX_NAMES
from byzflow_lightning.reducer.agreement import MAX_RELATIVE_GAP, MAX_SPREAD_RATIO, Numbers
from byzflow_lightning.reducer.faults.fault_log import list_suspects
from byzflow_lightning.reducer.reducer_rule import ReducerRule

log = getLogger("byzflow_lightning")
# Random labels cost about twice as much of a score between 0 and 1.
MAX_SCORE_GAP = 0.25
MAX_SCORE_SPREADS = 4.0  # such a score has no long tail, unlike a loss
MAX_GAP_IN_MEDIANS = 3.0  # however large the metric once was
SIZE = "size of"  # precedes the name of a metric, for its weight or the magnitude of its state
Origin = Literal["step", "log", "torchmetrics"]  # "log" is a logged value of a whole epoch


class MetricOutliers:
    """Compares the ranks' own values of each metric, during one run of a Trainer."""

    ask_witnesses: Callable[[str, Collection[int], bool], Mapping[int, list[float]]]  # see `Recheck`

    def __init__(self, trainer: Any, f: int, rule: ReducerRule) -> None:
        self.trainer = trainer
        self._f = f
        self._rule = rule
        self._medians: dict[str, float] = {}  # the last one of each metric
        self._peaks: dict[str, float] = {}  # its largest absolute median
        self._left_out: dict[str, Collection[int]] = {}
        self._warned_subjects: set[str] = set()
        self._last_doubted: dict[str, Collection[int]] = {}
        self._suspects: set[int] = set()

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
        """Return up to f ranks that lie far from the median, with their gaps. No value may be NaN."""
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
            if abs(value - median) > max(tolerance, ratio * spread):
                gaps[rank] = abs(value - median)
        return gaps

    def select_faulty_ranks(
        self, name: str, values: Mapping[int, float], far: Collection[int], absurd: Collection[int], origin: Origin
    ) -> set[int]:
        """Return the ranks that must not count, among the outliers and those with an absurd value.

        In a validation, other ranks evaluate their samples. f witnesses confirm a value, because with its own rank one
        of them is honest, and f + 1 refute it. Without that, it counts unless it is absurd or its rank is suspect.
        """
        doubted = sorted({*far, *absurd})
        last_doubted, self._last_doubted[name] = self._last_doubted.get(name, ()), doubted
        witnesses: Mapping[int, list[float]] = {}
        if doubted and origin != "step" and self.is_fitting and self.trainer.validating:
            witnesses = self.ask_witnesses(name, doubted, origin == "log")
        faulty = set()
        for rank in doubted:
            median = median_high(values.values())
            seen = witnesses.get(rank, [])
            confirmations = sum(abs(value - values[rank]) < abs(value - median) for value in seen)
            if confirmations >= self._f:
                continue
            is_refuted = len(seen) - confirmations > self._f
            if self.trainer.training and self._rule.has_exchangeable_ranks():
                # There, a hard sample raises a value, and the next shuffle deals it to any rank.
                repeats = rank in last_doubted or self.was_left_out(f"{strip_step_or_epoch(name)}_step", rank)
                is_refuted = values[rank] < median or repeats
            if is_refuted or rank in absurd or rank in self._suspects:
                faulty.add(rank)
            elif self.trainer.validating and not name.startswith(SIZE):  # own datasets often differ in size
                self.report_kept(name, [rank])
        return faulty

    def select_inflated_ranks(
        self, name: str, sizes: Mapping[int, float], absurd: Collection[int], origin: Origin
    ) -> set[int]:
        """Return the ranks that claim far more samples or larger sums than they have, which would buy them weight."""
        name = f"{SIZE} {name}"
        sizes = {rank: size for rank, size in sizes.items() if math.isfinite(size)}
        far = self.find_outliers(name, sizes) if self.trainer.validating else {}
        large = [rank for rank in far if sizes[rank] > median_high(sizes.values())]
        faulty = self.select_faulty_ranks(name, sizes, large, sizes.keys() & absurd, origin)
        return faulty | (set(absurd) - sizes.keys())

    def name_suspects(self) -> Numbers:
        """Return the part of a message by which rank 0, which alone knows the suspects, tells the others."""
        return {f"suspect {rank}": 1.0 for rank in list_suspects(self._rule.monitor.fault_log)}

    def read_suspects(self, numbers: Numbers) -> None:
        self._suspects = {rank for rank in range(self.trainer.world_size) if f"suspect {rank}" in numbers}

    def was_left_out(self, name: str, rank: int) -> bool:
        return rank in self._left_out.get(name, ())

    def note_left_out(self, name: str, ranks: Collection[int]) -> None:
        """Remember the outliers of a metric, and warn of the first ones."""
        self._left_out[name] = ranks
        if ranks:
            names = join_names([f"rank {rank}" for rank in sorted(ranks)], MAX_NAMES)
            self.warn_once(
                name,
                f"leaves out {names}, whose values are not finite, or far from the other ranks' and not confirmed by "
                "them. Next: check the data and device there",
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
