"""Compare the rules for three real `GossipPeer`s, on healthy federations and with one faulty site.

    python -m benchmarks.accuracy.three_peers [--seed 1] [--count 30]

Each federation is trained healthy, with a fault from round 1, and with that fault from the middle of the run.
"""

import argparse
import logging
import random
import sys
from collections.abc import Sequence
from statistics import fmean
from typing import Any

import numpy as np
import torch

from benchmarks.accuracy.faulty_sites import GROSS_FAULTS, MILD_FAULTS, FaultyFederation
from benchmarks.accuracy.gossip_peers import train_peers
from benchmarks.accuracy.healthy_sites import CLASSES, Settings
from byzflow.benchmark.tables import format_table

RULES = "adaptive_gossip", "adaptive_gossip(fully_connected=true)", "auto"
HEALTHY, EARLY, LATE = CASES = "healthy", "a fault from round 1", "a fault from mid-run"
# The rules differ in their test of directions, which gross faults do not need.
FAULTS = 3 * MILD_FAULTS + GROSS_FAULTS


def draw_federation(seed: int, index: int, case: str) -> FaultyFederation:
    """Return the same sites in each case. In each third federation, only site 1 has the last class."""
    choose = random.Random(f"three peers/{seed}/{index}").choice
    has_extra_class = index % 3 == 0
    settings = Settings(
        seed=1000 * seed + index,
        sites=3,
        size_ratio=choose([1, 1, 3]),
        alpha=100.0 if has_extra_class else choose([100.0, 2.0, 0.5, 0.1]),
        has_batch_norm=choose([False, False, True]),
        is_pretrained=choose([False, False, True]),
        lr=choose([0.03, 0.1]),
        rounds=choose([16, 30]),
    )
    onset = settings.rounds // 2 if case == LATE else 1
    federation = FaultyFederation(settings, choose(FAULTS), int(case != HEALTHY), onset)
    if has_extra_class:
        for site in 0, 2:
            x, y = federation.samples[site]
            federation.samples[site] = x[y < CLASSES - 1], y[y < CLASSES - 1]
    return federation


def measure_run(federation: FaultyFederation, rule: str) -> dict[str, Any]:
    accuracy, suspects = train_peers(federation, aggregator=rule)
    named = int(federation.faulty > 0 and "node 0" in suspects)
    return {"accuracy": accuracy, "named": named, "accused": len(suspects) - named}


def format_results(runs: dict[tuple[str, str], Sequence[dict[str, Any]]]) -> str:
    rows = []
    for rule in RULES:
        row = [f"`{rule}`"]
        for case in CASES:
            accuracy = fmean(run["accuracy"] for run in runs[rule, case])
            named, accused = (sum(run[key] for run in runs[rule, case]) for key in ("named", "accused"))
            row.append(f"{accuracy:.2f} ({accused})" if case == HEALTHY else f"{accuracy:.2f} ({accused}), {named}")
        pairs = zip(runs[RULES[0], HEALTHY], runs[rule, HEALTHY], strict=True)
        rows.append([*row, f"{max(ring['accuracy'] - run['accuracy'] for ring, run in pairs):.1f}"])
    return format_table(["rule", *CASES, "largest healthy loss"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=30)
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    runs: dict[tuple[str, str], Sequence[dict[str, Any]]] = {}
    for case in CASES:
        print(case, file=sys.stderr)
        federations = [draw_federation(options.seed, index, case) for index in range(options.count)]
        for rule in RULES:
            with np.errstate(all="ignore"):  # a destroyed model overflows
                runs[rule, case] = [measure_run(federation, rule) for federation in federations]
    print(format_results(runs))


if __name__ == "__main__":
    main()
