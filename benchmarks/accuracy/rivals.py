"""Compare the README's two Flower lines with Flower's own strategies, on the same federations.

    python -m benchmarks.accuracy.rivals [--seed 1] [--count 18] [--json]

Each federation is trained healthy, with a fifth of its sites faulty, and with 30 to 45 % grossly or mildly faulty.
"""

import argparse
import gc
import json
import random
import sys
from collections.abc import Callable, Sequence
from statistics import fmean
from typing import Any

import numpy as np
from flwr.serverapp.strategy import FedAvg, FedMedian, FedTrimmedAvg, MultiKrum, Strategy

from benchmarks.accuracy.faulty_sites import GROSS_FAULTS, MILD_FAULTS, FaultyFederation
from benchmarks.accuracy.healthy_sites import Federation, Settings
from byzflow.benchmark.tables import format_table
from byzflow_flower import Robust
from byzflow_flower.cli.runs import silence_flower_log

HEALTHY = "nobody faulty"
FIFTH = "a fifth faulty"
GROSS = "30 to 45% grossly faulty"
MILD = "30 to 45% mildly faulty"
FAULTS = {HEALTHY: ("",), FIFTH: GROSS_FAULTS + MILD_FAULTS, GROSS: GROSS_FAULTS, MILD: MILD_FAULTS}
SITES_AND_FAULTY = [(5, 2), (10, 3), (10, 4), (15, 5), (20, 6), (20, 9)]
ROUNDS = 16


def make_multi_krum(federation: Federation) -> Strategy:
    """Return it for a fifth of the sites, as the other strategies are. By default, it would tolerate nobody."""
    sites = federation.settings.sites
    return MultiKrum(fraction_evaluate=0.0, num_malicious_nodes=sites // 5, num_nodes_to_select=sites - sites // 5)


STRATEGIES: dict[str, Callable[[Federation], Strategy]] = {
    "FedAvg": lambda _: FedAvg(fraction_evaluate=0.0),
    "FedMedian": lambda _: FedMedian(fraction_evaluate=0.0),
    "FedTrimmedAvg": lambda _: FedTrimmedAvg(fraction_evaluate=0.0),
    "MultiKrum": make_multi_krum,
    "Robust(FedAvg())": lambda _: Robust(FedAvg(fraction_evaluate=0.0)),
    "Robust(FedAvg(), server_loss=...)": lambda federation: Robust(
        FedAvg(fraction_evaluate=0.0), server_loss=federation.compute_validation_loss
    ),
}


def draw_federation(seed: int, index: int, case: str, data: str = "mnist") -> FaultyFederation:
    """Return the same sites in each case. The faults take turns."""
    choose = random.Random(f"rivals/{seed}/{index}").choice
    sites, many = choose(SITES_AND_FAULTY)
    settings = Settings(
        seed=1000 * seed + index,
        sites=sites,
        size_ratio=choose([3, 10, 30]),
        alpha=choose([100.0, 2.0, 0.5]),
        has_batch_norm=choose([False, False, True]),
        is_pretrained=choose([False, False, True]),
        lr=choose([0.03, 0.1]),
        rounds=ROUNDS,
        data=data,
    )
    faulty = {HEALTHY: 0, FIFTH: sites // 5}.get(case, many)
    fault = FAULTS[case][index % len(FAULTS[case])]
    return FaultyFederation(settings, fault, faulty, onset=choose([1, 1, ROUNDS // 2]))


def measure_accuracy(federation: Federation, strategy: str) -> float:
    with silence_flower_log(), np.errstate(all="ignore"):  # a destroyed model overflows
        return federation.train_model(STRATEGIES[strategy](federation))[1]


def format_results(runs: Sequence[dict[str, Any]]) -> str:
    """Return the mean and the lowest accuracy by case, and the mean by fault."""
    rows = []
    for strategy in STRATEGIES:
        columns = [[run[strategy] for run in runs if run["case"] == case] for case in FAULTS]
        rows.append([f"`{strategy}`", *(f"{fmean(scores):.1f} ({min(scores):.0f})" for scores in columns)])
    details = []
    for case in FIFTH, GROSS, MILD:
        for fault in FAULTS[case]:
            selected = [run for run in runs if (run["case"], run["fault"]) == (case, fault)]
            if selected:
                details.append([case, fault, *(f"{fmean(run[name] for run in selected):.0f}" for name in STRATEGIES)])
    summary = format_table(["accuracy in %: mean (worst)", *FAULTS], rows)
    return f"{summary}\n\n{format_table(['case', 'fault', *STRATEGIES], details)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=18)
    parser.add_argument("--json", action="store_true", help="print one line for each federation and case")
    options = parser.parse_args()
    gc.freeze()  # Flower collects garbage for each record
    runs = []
    for index in range(options.count):
        print(f"{index + 1} of {options.count}", file=sys.stderr)
        for case in FAULTS:
            federation = draw_federation(options.seed, index, case)
            run = {"federation": federation.settings.describe(), "case": case, "fault": federation.fault}
            runs.append(run | {name: measure_accuracy(federation, name) for name in STRATEGIES})
            if options.json:
                print(json.dumps(runs[-1]), flush=True)
    if not options.json:
        print(format_results(runs))


if __name__ == "__main__":
    main()
