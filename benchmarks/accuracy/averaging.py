"""Gossip under attack without learning: how far each aggregator lets the attackers move the common mean.

Two complete groups of 13 honest nodes hold vectors around +1 and -1. Each node also has 8 neighbours in the other
group, and f Byzantine ones. Nodes only average, for 60 rounds. A Byzantine node takes, for each receiver, the scale of
its attack that moves the receiver most. A cell is the mean squared distance to the first mean, in initial variances: 0
is perfect, 1 as bad as no averaging. It takes 40 seconds of one core.
"""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

import byzflow
from byzflow.gram import Gram
from byzflow.operators import CoordinateWise, Mixing, Operator
from byzflow.topology.analysis import compute_mu2, fiedler
from byzflow.topology.mixing_weights import Weights, metropolis_hastings
from byzflow.topology.topology import Topology, topology

SIZE, LINKS, D, ROUNDS = 13, 8, 10, 60
SCALES = torch.tensor([0.5, 1, 2, 4, 8, 16, 64], dtype=torch.float64)
"""Results depend on them. Without 0.5, `ios` ends ten times farther away under `spectral` with f=3."""
AGGREGATORS = ("gossip", "cs_plus", "gts", "clipped_gossip", "rtc", "ios", "bridge")
ATTACKS = ("dissensus", "spectral", "alie", "ipm")


@dataclass(frozen=True)
class Cell:
    """The end of one run, in initial variances."""

    error: float
    """Mean squared distance of the nodes to the mean of the first round."""
    disagreement: float
    """Mean squared distance of the nodes to their present mean."""


def run(aggregator: str, attack: str, f: int, rounds: int = ROUNDS, seed: int = 0) -> Cell:
    """Average for some rounds, each honest node beside f Byzantine neighbours. All neighbours weigh the same."""
    w = worlds(f)
    near = torch.tensor([[node, *w.of[node]] for node in w.topology.nodes])
    cut = torch.tensor([*fiedler(w, w.topology.nodes).values()], dtype=torch.float64)
    rule = byzflow.parse(aggregator, f=f)
    x = torch.from_numpy(np.random.default_rng(seed).normal(size=(2 * SIZE, D)))
    x[:SIZE] += 1
    x[SIZE:] -= 1
    first, variance = x.mean(0), spread(x, x.mean(0))
    for _ in range(rounds):
        seen = x[near]
        lies = x + SCALES[:, None, None] * direction(attack, seen, cut)
        rows = torch.cat([seen.expand(len(lies), *seen.shape), lies.unsqueeze(2).expand(-1, -1, f, -1)], 2)
        results = mixed(rule, rows)
        honest = (seen.sum(1) + f * x) / rows.shape[2]
        worst = (results - honest).norm(dim=2).argmax(0)
        x = results[worst, torch.arange(len(x))]
    return Cell(spread(x, first) / variance, spread(x, x.mean(0)) / variance)


def worlds(f: int) -> Weights:
    """Return the graph of the honest nodes, with weights that leave room for f Byzantine neighbours."""
    graph = topology(f"two_worlds(m={SIZE}, h={LINKS})", 2 * SIZE)
    assert isinstance(graph, Topology)
    return metropolis_hastings(graph, f)


def spread(x: Tensor, point: Tensor) -> float:
    """Return the mean squared distance of the rows to a point."""
    return float((x - point).square().sum(1).mean())


def direction(attack: str, seen: Tensor, cut: Tensor) -> Tensor:
    """Return what an attack of scale 1 adds to each receiver's own vector, which comes first in `seen` (n, k, d)."""
    own, others = seen[:, 0], seen[:, 1:]
    if attack == "dissensus":  # each attacker alone undoes the pull of the honest neighbours
        return (own.unsqueeze(1) - others).sum(1)
    if attack == "spectral":
        return cut.outer(cut @ own)
    return others.std(1, correction=0) if attack == "alie" else -others.mean(1)


def mixed(rule: Operator, rows: Tensor) -> Tensor:
    """Return the results (..., d) of many problems (..., n, d) at once, the own row first in each."""
    if isinstance(rule, CoordinateWise):
        columns = rows.movedim(-2, 0)
        return rule.columns(columns.flatten(1)).reshape(columns.shape[1:])
    assert isinstance(rule, Mixing)
    assert rule.stackable
    relative = torch.cat([rows, torch.zeros_like(rows[..., :1, :])], -2) - rows[..., :1, :]
    weights = rule.weights(Gram(relative @ relative.mT, rows.shape[-2]))
    return (weights.unsqueeze(-2) @ rows).squeeze(-2)


def table(byzantine: Sequence[int]) -> list[str]:
    """Return the table as lines of Markdown."""
    lines = [f"| f (b, mu2) | attack | {' | '.join(AGGREGATORS)} |", "|---" * (2 + len(AGGREGATORS)) + "|"]
    for f in byzantine:
        w = worlds(f)
        known = f"{f} ({f * max(w.of[0].values()):.3f}, {compute_mu2(w, w.topology.nodes):.3f})"
        for attack in ATTACKS:
            cells = [f"{run(aggregator, attack, f).error:.1e}" for aggregator in AGGREGATORS]
            lines.append(f"| {known} | {attack} | {' | '.join(cells)} |")
    return lines


def main(arguments: Sequence[str] | None = None) -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.accuracy.averaging", description=__doc__)
    parser.add_argument("--f", type=int, nargs="+", default=[1, 3, 5, 7], help="Byzantine neighbours of each node")
    print("\n".join(table(parser.parse_args(arguments).f)))


if __name__ == "__main__":
    main()
