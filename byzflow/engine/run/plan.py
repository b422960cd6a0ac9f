"""The expected cost of an operator: its passes over the rows, with bytes, operations and time."""

import timeit
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import torch

from byzflow.engine.passes.interface import compute_inner_products, materialize_rows, reduce_columns
from byzflow.engine.plan import Pass, Plan
from byzflow.engine.screening import ScreenedMixing
from byzflow.layout import create_on_cpu
from byzflow.operators import ClampedMixing, CoordinateWise, Mixing, Operator, PreAggregator
from byzflow.ranks import RankMean, build_sorting_network
from byzflow.rows import Mixed, Rows

TIMED_COORDINATES = 1 << 14


@dataclass(frozen=True)
class _Speeds:
    """The speeds of this machine for each second, measured once in each process on a few megabytes."""

    read: float  # bytes
    products: float  # multiplications and additions of the Gram
    mixed: float  # multiplications and additions of combining and mixing
    compared: float  # comparisons of a network


@create_on_cpu
def estimate_plan(operator: Operator, n: int, d: int, dtype: torch.dtype = torch.float32) -> Plan:
    """Return the passes over n rows of d coordinates on the CPU. Raises NotEnoughSenders if n is too small."""
    operator.check(n)
    speeds = measure_speeds(torch.get_num_threads())
    stages = operator.parts
    size = dtype.itemsize
    passes: list[Pass] = []

    def add_pass(
        label: str, rows_read: int, written: int, products: float = 0, mixed: float = 0, compared: float = 0
    ) -> None:
        moved = (rows_read + written) * d * size
        seconds = moved / speeds.read
        seconds += products / speeds.products + mixed / speeds.mixed + compared / speeds.compared
        passes.append(Pass(label, moved, int(products + mixed + compared), seconds * 1e3))

    rows, mixing = n, False
    for k, stage in enumerate(stages):
        if not isinstance(stage, Mixing):
            continue
        for name, pivot in stage.pivots.items():
            compared = _count_comparators(pivot, rows) * d
            add_pass(f"{name} of the {rows} rows", n, 1, 0, 2.0 * n * rows * d if mixing else 0, compared)
        if k == 0 or stage.pivots:
            points = n + len(stage.pivots) + 1
            add_pass(f"Gram of {points - 1} rows", n, 0, points * (points + 1) / 2 * 2.0 * d)
        if isinstance(stage, PreAggregator):
            rows = stage.out_rows(rows)
        mixing = True
    last = stages[-1]
    if isinstance(last, CoordinateWise):
        label = f"mix into {rows} and rank" if mixing else "rank"
        has_kernel = last.rule(rows) is not None
        compared = _count_comparators(last, rows) * d if has_kernel else speeds.compared * _time_columns(last, rows, d)
        add_pass(label, n, 1, 0, 2.0 * n * rows * d if mixing else 0, compared)
    elif isinstance(last, ScreenedMixing):
        add_pass(f"norms of each array of {rows} rows", n, 0, 0, 4.0 * rows * d)
        add_pass("clip and combine into 1", n, 1, 0, 4.0 * rows * d)
    elif isinstance(last, ClampedMixing):
        add_pass(f"Gram and powers of {rows} rows", n, 0, (rows + 1) * (rows + 2) * float(d))
        comparators = len(build_sorting_network(rows, last.declared, rows - last.declared))
        add_pass("rank, cut and combine into 1", n, 1, 0, 2.0 * rows * d, (comparators + rows) * d)
    else:
        out_rows = last.out_rows(rows) if isinstance(last, PreAggregator) else 1
        add_pass(f"combine into {out_rows}", n, out_rows, 0, 2.0 * n * out_rows * d)
    return Plan(str(operator), n, d, tuple(passes))


def _time_columns(operator: CoordinateWise, n: int, d: int) -> float:
    """Return the seconds that `columns` takes for d coordinates, from a trial on a few of them."""
    sample = torch.randn(n, TIMED_COORDINATES, generator=torch.Generator().manual_seed(0))
    return timeit.timeit(lambda: operator.columns(sample), number=1) * d / TIMED_COORDINATES


def _count_comparators(operator: CoordinateWise, n: int) -> float:
    rule = operator.rule(n)
    return len(build_sorting_network(n, *((0, n) if rule is None else rule.ranks(n))))


@cache
def measure_speeds(threads: int) -> _Speeds:
    """Measure the speeds of this machine, once for each number of threads. It takes a tenth of a second."""
    n, d = 16, 1 << 17
    rows = Rows.of(list(torch.ones(n, d)))
    mixed = Mixed([rows], torch.full((n, n), 1 / n, dtype=torch.float64))
    moved = n * d * 4
    read = moved / min(timeit.repeat(lambda: [source[0].sum() for source in rows.sources], repeat=3, number=1))
    middle = RankMean(n // 2, n // 2 + 1)

    def time_arithmetic(work: Callable[[], object], passes: int) -> float:
        return max(min(timeit.repeat(work, repeat=3, number=1)) - passes * moved / read, 1e-6)

    rank = time_arithmetic(lambda: reduce_columns(rows, middle, rule=middle), passes=1)
    gram = time_arithmetic(lambda: compute_inner_products(rows, []), passes=1)
    mix = time_arithmetic(lambda: materialize_rows(mixed), passes=2)
    comparators = len(build_sorting_network(n, n // 2, n // 2 + 1))
    return _Speeds(read, (n + 1) * (n + 2) * d / gram, 2 * n * n * d / mix, comparators * d / rank)
