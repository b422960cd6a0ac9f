"""How far attackers drive the honest nodes apart in a long run: `python -m benchmarks.graphs.drift`."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

import numpy as np
import torch

from benchmarks.experiments import written
from benchmarks.graphs.__main__ import PAGE, RULES
from benchmarks.graphs.attacks import ATTACKS
from benchmarks.graphs.federations import Graph
from benchmarks.graphs.training import iter_rounds, measure_accuracies
from benchmarks.verdicts.training import Run

ROUNDS = (100, 500, 1000, 2000)
GRAPHS = (
    Graph("k_regular:4", 12, 1, 2, "digits", 0.2, rounds=ROUNDS[-1]),
    Graph("ring", 8, 1, 1, "digits", 0.3, rounds=ROUNDS[-1]),
)
MAX_DISTANCE = 1e9  # a run ends here, before its numbers overflow


def measure_drift(graph: Graph, rule: str) -> tuple[list[float], float]:
    """Return the largest distance of an honest model from their mean in each round, and the last mean accuracy."""
    run = Run(graph.make_sites(0), "mean")
    distances = []
    for models in iter_rounds(run, graph, 0, rule, ATTACKS["apart, searched"]):
        distances.append(float(np.linalg.norm(models - models.mean(0), axis=1).max()))
        if distances[-1] > MAX_DISTANCE:
            break
    return distances, float(measure_accuracies(run, models).mean())


def format_row(graph: Graph, rule: str) -> str:
    distances, accuracy = measure_drift(graph, rule)
    cells = [f"{distances[number - 1]:.3g}" if number <= len(distances) else "diverged" for number in ROUNDS]
    cells.append(f"{accuracy:.1f}" if len(distances) == graph.rounds else "")
    return f"| `{graph.topology}` | `{rule}` | {' | '.join(cells)} |"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.graphs.drift", description=__doc__)
    parser.add_argument("--write", action="store_true", help="write the table into benchmarks/results")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    lines = [f"| graph | rule | round {' | '.join(map(str, ROUNDS))} | accuracy |", "| --- " * (3 + len(ROUNDS)) + "|"]
    for graph in GRAPHS:
        for rule in RULES:
            lines.append(format_row(graph, rule))
            print(lines[-1], flush=True)
    if options.write:
        PAGE.write_text(written(PAGE.read_text(encoding="utf-8"), "drift", "\n".join(lines)), encoding="utf-8")


if __name__ == "__main__":
    main()
