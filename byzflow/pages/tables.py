"""The numbers of a comparison: a table, its cells, and the mean over seeds in each."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

METRIC, SUCCESS = "accuracy", "attack_success"
MAX_NUMBER_WITH_DECIMALS = 1000  # a run that diverged would make its column too wide
Point = tuple[Any, ...]
"""A value of each of some axes."""


def shorten_key(key: str) -> str:
    """Return the last part of a dotted key, or its table if that part is "name"."""
    table, _, word = key.rpartition(".")
    return table if word == "name" else word


@dataclass(frozen=True)
class Style:
    """How a report shows numbers: the kind of the seeds' spread, and shares in per cent."""

    spread: str = "interval"
    percent: bool = False


@dataclass(frozen=True)
class Mean:
    """The mean over seeds, and the margin of its spread. The 95 % interval needs three seeds, and the others two."""

    value: float
    margin: float | None
    has_unit: bool = False
    """Whether it is shown with four digits instead of two decimals."""
    values: tuple[float, ...] = ()
    style: Style = Style()

    @property
    def band(self) -> tuple[float, float]:
        """The lower and the upper end of the spread."""
        if self.style.spread == "range":
            return min(self.values), max(self.values)
        margin = self.margin or 0.0
        return self.value - margin, self.value + margin

    def format_number(self, value: float) -> str:
        if self.has_unit:
            return f"{value:.4g}"
        is_short = abs(value) < MAX_NUMBER_WITH_DECIMALS
        if self.style.percent:
            return f"{100 * value:.1f}" if is_short else f"{100 * value:.3g}"
        return f"{value:.2f}" if is_short else f"{value:.3g}"

    def __str__(self) -> str:
        value = self.format_number(self.value)
        if self.style.spread == "range" and len(self.values) > 1:
            return f"{value} [{', '.join(map(self.format_number, self.band))}]"
        if self.margin is None:
            return value
        if self.has_unit:
            rounded = float(f"{self.margin:.2g}")
            return f"{value} ± {rounded:g}"
        return f"{value} ± {self.format_number(self.margin)}"


@dataclass(frozen=True)
class Cell:
    """One setting: its metric in the worst case, with the values chosen on validation data."""

    mean: Mean | None
    """None while a case that could be the worst, or the best, has no run."""
    worst: Mapping[str, Any]
    chosen: Mapping[str, Any]
    done: int
    wanted: int
    curve: Mapping[int, Mean]
    repeats: Mapping[Point, float] = field(default_factory=dict)
    """The values in the mean, by their points of [sweep.mean]."""

    def __str__(self) -> str:
        missing = ""
        if self.done != self.wanted:
            missing = f"{self.done} of {self.wanted} runs"
        if self.mean is None:
            return missing
        if missing:
            return f"{self.mean} ({missing})"
        return str(self.mean)

    def format_details(self) -> str:
        """Return the worst case and the chosen values, in words."""
        parts = []
        if self.worst:
            parts.append(", ".join(map(str, self.worst.values())))
        for key, value in self.chosen.items():
            parts.append(f"{shorten_key(key)} {value}")
        return "; ".join(parts)


@dataclass(frozen=True)
class Table:
    """Cells by the values of two axes; `title` has those of all others, and `metric` names the numbers."""

    title: str
    rows: Sequence[Any]
    columns: Sequence[Any]
    heads: tuple[str, str]
    cells: Mapping[tuple[Any, Any], Cell]
    metric: str = METRIC
    style: Style = Style()
    compares_columns: bool = False
    """Whether its columns are the aggregators."""
    names: tuple[str, ...] = ()  # of rows and columns that a title shows without their head
