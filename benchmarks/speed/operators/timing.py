"""Interleaved runs: every contestant of a workload in turn, in a new order each round, on rows that lie in no cache.

Rows come from clients, so before each call memory larger than the last-level cache is read: nobody profits from who
ran before. Then a short contestant is called on few coordinates, for the code to be there that the other memory has
pushed out. A slow contestant runs in fewer rounds, spread over all of them. A slow peer stops once another peer is
clearly faster, because no ratio depends on it then.
"""

import gc
import random
import statistics
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks.speed.operators import byzflow_calls
from benchmarks.speed.operators.contestants import Case, build, fastest_read, rows_of, small, yardsticks
from benchmarks.speed.operators.workloads import Workload

SHORT, LONG = 0.2, 10.0  # seconds
BEHIND = 1.25  # times the time of the fastest peer
CACHE = Path("/sys/devices/system/cpu/cpu0/cache/index3/size")
Cases = dict[str, Case]
Clock = Callable[[], float]


def interleaved(workload: Workload, names: dict[str, float], rounds: int, budget: float) -> dict[str, Any]:
    """Samples in seconds of the contestants and of the yardsticks: at most `rounds`, `budget` seconds for each.

    `names` are the contestants, with the seconds that a first call took in another process. A Flower server's step
    is counted in CPU seconds: what a server pays, whatever else runs on it.
    """

    def cases(of: Workload) -> Cases:
        rows = rows_of(of)
        found = {name: build(of, name, rows) for name in names}
        return found if of.group == "flower" else found | yardsticks(of, rows)

    full = cases(workload)
    slow = {name: seconds for name, seconds in names.items() if seconds > SHORT}
    clock = time.process_time if workload.group == "flower" else time.perf_counter
    samples = measure(full, cases(small(workload)), rounds, budget, slow, clock, names.keys() - {"byzflow"})
    return {"samples": samples, "read_by": full["read"].name if "read" in full else ""}


def by_threads(n: int, d: int, rounds: int, budget: float, threads: tuple[int, ...]) -> dict[str, Any]:
    """Samples of every kernel with each number of threads, interleaved, and of the read with one."""

    def cases(of: Workload) -> Cases:
        rows = rows_of(of)
        found = {"read 1": Case(fastest_read(rows)[1], rows, 1)}
        for name, run in byzflow_calls.kernels(rows, of.f).items():
            found |= {f"{name} {count}": Case(run, rows, count) for count in threads}
        return found

    workload = Workload("threads", "kernels", "mean", n, d, n // 5)
    return measure(cases(workload), cases(small(workload)), rounds, budget)


def measure(
    cases: Cases,
    warm: Cases,
    rounds: int,
    budget: float,
    known: Mapping[str, float] | None = None,
    clock: Clock = time.perf_counter,
    peers: Collection[str] = (),
) -> dict[str, list[float]]:
    """Seconds of each call. The first call of each is a warm-up, and tells in how many rounds it runs, unless known.

    `warm` are the same contestants on few coordinates: run before each short call, they load code, but no rows.
    A slow one of `peers` skips its further rounds while it is clearly behind another of them.
    """
    clear = make_cache_clearer()
    first = dict(known or {})
    for name in first:
        warm[name].run(warm[name].inputs)
    first |= {name: _once(case, warm[name], clear, clock) for name, case in cases.items() if name not in first}
    counts = {name: _rounds(seconds, rounds, budget) for name, seconds in first.items()}
    before = {name: warm[name] if seconds < SHORT else None for name, seconds in first.items()}
    samples: dict[str, list[float]] = {name: [] for name in cases}
    order = list(cases)
    shuffle = random.Random(0).shuffle
    gc.collect()
    gc.disable()
    try:
        for turn in range(rounds):
            shuffle(order)
            for name in order:
                if name in peers and first[name] > SHORT and _is_behind(samples[name], map(samples.__getitem__, peers)):
                    continue
                if turn * counts[name] // rounds != (turn + 1) * counts[name] // rounds:
                    samples[name].append(_once(cases[name], before[name], clear, clock))
    finally:
        gc.enable()
    return samples


def _is_behind(samples: list[float], others: Iterable[list[float]]) -> bool:
    return bool(samples) and any(min(samples) > BEHIND * statistics.median(each) for each in others if each)


def _rounds(seconds: float, rounds: int, budget: float) -> int:
    least = 3 if seconds < LONG else 1
    return max(min(least, rounds), min(rounds, int(budget / max(seconds, 1e-9))))


def _once(case: Case, warm: Case | None, clear: Callable[[], Any], clock: Clock) -> float:
    if case.threads is not None:
        torch.set_num_threads(case.threads)
    clear()
    if warm is not None:
        warm.run(warm.inputs)
    start = clock()
    result = case.run(case.inputs)
    seconds = clock() - start
    del result
    return seconds


@cache
def make_cache_clearer() -> Callable[[], Any]:
    """Return a function that reads twice as much memory as the last-level cache holds."""
    try:
        size = int(CACHE.read_text().strip().removesuffix("K")) << 10
    except OSError, ValueError:
        size = 32 << 20
    other = np.ones(min(2 * size, 256 << 20) // 8)
    return other.sum
