"""`python -m benchmarks.speed.overhead`: the CPU time of each interface, beside its unprotected equivalent.

The first table has the milliseconds of a round on one thread. The second has the factors by which a whole job's time
and peak memory grow at ten times the clients, the rounds and the numbers. The exit status is 1 if one grows faster
than linearly, and faster than the baseline does.
"""

import argparse
import gc
import sys
from collections.abc import Sequence

from benchmarks.speed.overhead import flower, servers, steps
from benchmarks.speed.overhead.timing import GROWTH, Row, measure_growth, time_round
from byzflow.benchmark.tables import format_table
from byzflow_flower.cli.runs import silence_flower_log, use_one_thread

ROWS = (*flower.ROWS, *servers.ROWS, *steps.ROWS)
REPEATS = 3
GROWTH_MARGIN = 1.5  # for noise and caches. Quadratic growth would exceed the linear one by GROWTH.


def format_times(rows: Sequence[Row]) -> str:
    lines = []
    for row in rows:
        seconds, baseline_seconds = time_round(row, row.size, REPEATS)
        size = f"{row.size.clients:,}", f"{row.size.numbers:,}"
        times = f"{1000 * seconds:.3g}", row.baseline_name, f"{1000 * baseline_seconds:.3g}"
        goal = "-" if row.goal is None else f"{row.goal:g}"
        lines.append([row.name, *size, *times, f"{seconds / baseline_seconds:.2f}", goal])
    return format_table(["interface", "clients", "numbers", "ms", "baseline", "its ms", "ratio", "goal"], lines)


def check_growth(rows: Sequence[Row]) -> tuple[str, list[str]]:
    """Return the table of growth, and a line for each growth that is too fast."""
    axes = "clients", "rounds", "numbers"
    lines = []
    faults = []
    for row in rows:
        cells = dict.fromkeys(axes, "-")
        for axis in row.axes:
            factors = measure_growth(row.job, row.small, axis)
            cells[axis] = "{:.1f}, {:.1f}".format(*factors)
            if max(factors) <= GROWTH_MARGIN * GROWTH:
                continue
            baseline_factors = measure_growth(row.baseline, row.small, axis)  # a mesh has n squared messages
            cells[axis] += " (baseline: {:.1f}, {:.1f})".format(*baseline_factors)
            for quantity, factor, baseline_factor in zip(("time", "memory"), factors, baseline_factors, strict=True):
                if factor > GROWTH_MARGIN * max(GROWTH, baseline_factor):
                    faults.append(f"{row.name}: {factor:.1f} times the {quantity} at {GROWTH} times the {axis}")
        if row.axes:
            lines.append([row.name, *cells.values()])
    return format_table(["interface", *(f"{GROWTH} x {axis}: time, memory" for axis in axes)], lines), faults


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.overhead", description=__doc__)
    parser.add_argument("--only", default="", metavar="TEXT", help="measure the rows whose name contains this text")
    parser.add_argument("--no-growth", action="store_true", help="print only the first table")
    options = parser.parse_args(arguments)
    rows = [row for row in ROWS if options.only in row.name]
    if not rows:
        parser.error(f"no row's name contains {options.only!r}: {'; '.join(row.name for row in ROWS)}")
    gc.freeze()  # or the job whose turn it is pays for a collection that scans all imported modules
    with silence_flower_log(), use_one_thread():
        print(format_times(rows), flush=True)
        if options.no_growth:
            return 0
        table, faults = check_growth(rows)
    print("", table, *faults, sep="\n")
    return int(bool(faults))


if __name__ == "__main__":
    sys.exit(main())
