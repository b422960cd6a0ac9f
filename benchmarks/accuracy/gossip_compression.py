"""Compare `GossipPeer`s that send 32, 8 and 4 bits, on the federations of `gossip_peers`.

python -m benchmarks.accuracy.gossip_compression [--seed 1] [--count 12] [--mixes 16] [--json]
"""

import argparse
import json
import logging
import sys
from statistics import fmean
from typing import Any

import torch

from benchmarks.accuracy.gossip_peers import ROUNDS, draw_federation, train_peers
from byzflow.benchmark.tables import format_table

CASES = "healthy", "a fifth faulty"
COMPRESSIONS = {"float32": None, "int8": "int8", "int4": "int4"}


def compare_widths(seed: int, index: int, case: str, mixes: int) -> dict[str, Any]:
    federation = draw_federation(seed, index, case, mixes)
    sizes = None
    if federation.settings.size_ratio > 1:
        sizes = [len(labels) for _, labels in federation.samples]
    run: dict[str, Any] = {"federation": federation.settings.describe(), "case": case}
    for name, compression in COMPRESSIONS.items():
        accuracy, suspects = train_peers(federation, sizes=sizes, compression=compression)
        named = sum(f"node {site}" in suspects for site in range(federation.faulty))
        run[name] = {"accuracy": accuracy, "named": named, "accused": len(suspects) - named}
    return run


def format_results(runs: list[dict[str, Any]]) -> str:
    rows = []
    for case in CASES:
        selected = [run for run in runs if run["case"] == case]
        for name in COMPRESSIONS:
            accuracy = fmean(run[name]["accuracy"] for run in selected)
            loss = max(run["float32"]["accuracy"] - run[name]["accuracy"] for run in selected)
            counts = [str(sum(run[name][key] for run in selected)) for key in ("named", "accused")]
            rows.append([f"{case}, {name}", f"{accuracy:.1f}", f"{loss:.1f}", *counts])
    return format_table(["", "mean accuracy in %", "largest loss", "faulty suspects", "healthy suspects"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=12)
    parser.add_argument("--mixes", type=int, default=ROUNDS)
    parser.add_argument("--json", action="store_true", help="print one line for each federation and case")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    runs = []
    for index in range(options.count):
        print(f"{index + 1} of {options.count}", file=sys.stderr)
        for case in CASES:
            runs.append(compare_widths(options.seed, index, case, options.mixes))
            if options.json:
                print(json.dumps(runs[-1]), flush=True)
    if not options.json:
        print(format_results(runs))


if __name__ == "__main__":
    main()
