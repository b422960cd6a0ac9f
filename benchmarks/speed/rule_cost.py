"""`python -m benchmarks.speed.rule_cost`: the time and memory of a rule, beside `arc | caf`."""

import argparse
import json
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

import torch

import byzflow
from benchmarks.speed.operators import flower_step, memory
from benchmarks.speed.operators.workloads import DEFAULT, Workload
from byzflow.benchmark.tables import format_table

SHAPES = ((5, 1_000_000), (10, 1_000_000), (30, 1_000_000), (100, 1_000_000), (1_000, 100_000))
FLOAT32_BYTES = 4


class Cost(NamedTuple):
    """The costs of a rule on n updates with d coordinates."""

    n: int
    d: int
    seconds: float
    ratio_to_default: float
    extra_models: float


def measure_least_seconds(calls: Sequence[Callable[[], object]], repeats: int) -> list[float]:
    """Return the least processor time of each call. The calls take turns."""
    least = [math.inf] * len(calls)
    for _ in range(repeats):
        for index, call in enumerate(calls):
            start = time.process_time()
            call()
            least[index] = min(least[index], time.process_time() - start)
    return least


def measure_cost(spec: str, n: int, d: int, repeats: int) -> Cost:
    f, rows = n // 5, list(torch.randn(n, d))
    run_rule = partial(byzflow.parse(spec, f=f), rows)
    run_default = partial(byzflow.parse(DEFAULT, f=f), rows)
    run_round = partial(*flower_step.build(Workload("flower", spec, spec, n, d, f), "byzflow", rows))
    rule, default = measure_least_seconds([run_rule, run_default], repeats)
    _, _, extra_bytes = memory.peak(run_round)
    extra_models = math.nan if extra_bytes is None else extra_bytes / (FLOAT32_BYTES * d) - 1  # without the result
    return Cost(n, d, rule, rule / default, max(extra_models, 0.0))


def format_costs(costs: Sequence[Cost]) -> str:
    header = "clients", "weights", "time, ms", f"times `{DEFAULT}`", "extra memory, models"
    rows = []
    for n, d, seconds, *ratios in costs:
        rows.append([f"{n:,}", f"{d:,}", f"{1000 * seconds:,.0f}", *(f"{ratio:.1f}" for ratio in ratios)])
    return format_table(header, rows)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.rule_cost", description=__doc__)
    parser.add_argument("rule", nargs="?", default="adaptive_mean")
    parser.add_argument("--repeats", type=int, choices=range(1, 101), default=5, metavar="N", help="calls of each kind")
    parser.add_argument("--json", action="store_true", help="print the figures as JSON")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    costs = [measure_cost(options.rule, n, d, options.repeats) for n, d in SHAPES]
    print(json.dumps([cost._asdict() for cost in costs]) if options.json else format_costs(costs))


if __name__ == "__main__":
    main()
