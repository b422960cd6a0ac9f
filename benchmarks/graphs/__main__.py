"""Measure the price in peace and the worst attack for each of RULES. One rule takes about ten minutes.

Finished runs are kept in a file. `benchmarks/backdoors/tasks.py` says which data to install.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch

from benchmarks.experiments import written
from benchmarks.graphs.attacks import ATTACKS
from benchmarks.graphs.federations import FOR_CHOICE, SEEDS, UNUSED, Graph
from benchmarks.graphs.training import train_graph

ROOT = Path(__file__).parents[2]
PAGE, RUNS = ROOT / "benchmarks" / "results" / "graphs.md", ROOT / "build" / "graphs.jsonl"
RULES = ("clamped_gossip", "ios")
PEACE, ORACLE = "peace", "oracle"
COLUMNS = ("unprotected, in peace", "oracle", "price", "fixed attacks", "worst attack", "worst node")


class Runs:
    """The accuracies of the honest nodes in each run. A run that the file lacks is trained, and added to it."""

    def __init__(self, file: Path) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
        self._file = file
        self._known: dict[str, list[float]] = dict(map(json.loads, file.read_text(encoding="utf-8").splitlines()))

    def measure(self, graph: Graph, seed: int, rule: str, condition: str) -> np.ndarray:
        key = f"{graph} {seed} {rule} {condition}"
        if key not in self._known:
            self._known[key] = train_graph(graph, seed, rule, ATTACKS.get(condition), condition == ORACLE).tolist()
            with self._file.open("a", encoding="utf-8") as file:
                print(json.dumps([key, self._known[key]]), file=file)
        return np.array(self._known[key])


def measure_seed(runs: Runs, graph: Graph, seed: int) -> np.ndarray:
    """Return the figures of COLUMNS for each rule, (columns, rules)."""
    unprotected, oracle = (runs.measure(graph, seed, "gossip", condition).mean() for condition in (PEACE, ORACLE))
    figures = []
    for rule in RULES:
        price = unprotected - runs.measure(graph, seed, rule, PEACE).mean()
        attacked = {name: runs.measure(graph, seed, rule, name) for name in ATTACKS}
        fixed = min(attacked[name].mean() for name, attack in ATTACKS.items() if attack.is_fixed)
        worst = min(nodes.mean() for nodes in attacked.values())
        figures.append([unprotected, oracle, price, fixed, worst, min(nodes.min() for nodes in attacked.values())])
    return np.array(figures).T


def format_row(title: str, figures: np.ndarray) -> str:
    cells = [f"{by_rule[0]:.1f}" for by_rule in figures[:2]]
    cells += [" / ".join(f"{figure:.1f}" for figure in by_rule) for by_rule in figures[2:]]
    return f"| {title} | {' | '.join(cells)} |"


def make_table(runs: Runs, graphs: Sequence[Graph], seeds: Sequence[int]) -> str:
    lines = [f"| federation | {' | '.join(COLUMNS)} |", "| --- " * (1 + len(COLUMNS)) + "|"]
    without_ring = []
    for graph in graphs:
        figures = np.mean([measure_seed(runs, graph, seed) for seed in seeds], 0)
        lines.append(format_row(graph.describe(), figures))
        print(lines[-1], flush=True)
        if not graph.is_ring:
            without_ring.append(figures)
    return "\n".join([*lines, format_row("**mean, without the ring**", np.mean(without_ring, 0))])


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.graphs", description=__doc__)
    parser.add_argument("--runs", type=Path, default=RUNS, metavar="FILE", help="where finished runs are kept")
    parser.add_argument("--write", action="store_true", help="write the tables into benchmarks/results")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    runs = Runs(options.runs)
    for name, graphs, seeds in ("choice", FOR_CHOICE, SEEDS[:1]), ("unused", UNUSED, SEEDS):
        table = make_table(runs, graphs, seeds)
        print(table.splitlines()[-1])
        if options.write:
            PAGE.write_text(written(PAGE.read_text(encoding="utf-8"), name, table), encoding="utf-8")


if __name__ == "__main__":
    main()
