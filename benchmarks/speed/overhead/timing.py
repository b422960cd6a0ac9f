"""A row of the benchmark, and its two measurements."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from statistics import median

from benchmarks.speed.operators.memory import peak

GROWTH = 10
WARMUP_SHARE = 0.25  # of the rounds, which load code and fill histories
MIN_BYTES = 4 << 20  # a smaller rise of the resident set is the allocator's noise


@dataclass(frozen=True)
class Size:
    clients: int
    rounds: int
    numbers: int


# Runs a whole job of that size, and returns or yields the CPU seconds of each round.
Job = Callable[[Size], Iterable[float]]


@dataclass(frozen=True)
class Row:
    """An interface beside its unprotected equivalent.

    `size` is timed. `small` is the tests' size, and each of its `axes` is multiplied to measure growth.
    `goal` is the highest ratio of the times that is aimed at.
    """

    name: str
    job: Job
    baseline_name: str
    baseline: Job
    size: Size
    small: Size
    goal: float | None = None
    axes: tuple[str, ...] = ("clients", "rounds", "numbers")


def time_round(row: Row, size: Size, repeats: int) -> tuple[float, float]:
    """Return the seconds of a round of the job and of its baseline: the median round of the best repeat."""
    warmup = int(WARMUP_SHARE * size.rounds)
    medians = []
    for _ in range(repeats):
        medians.append([median(list(job(size))[warmup:]) for job in (row.job, row.baseline)])
    seconds, baseline_seconds = map(min, zip(*medians, strict=True))
    return seconds, baseline_seconds


def measure_growth(job: Job, size: Size, axis: str) -> tuple[float, float]:
    """Return the factors by which a whole job's time and peak memory grow with that axis of its size."""
    seconds, extra_bytes = _measure_job(job, size)
    grown_seconds, grown_bytes = _measure_job(job, replace(size, **{axis: GROWTH * getattr(size, axis)}))
    return grown_seconds / seconds, grown_bytes / extra_bytes


def _measure_job(job: Job, size: Size) -> tuple[float, int]:
    seconds, _, extra_bytes = peak(lambda: sum(job(size)))
    return seconds, max(extra_bytes or 0, MIN_BYTES)
