"""Federations without a server. Their data and models are those of the verdict's exam."""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.verdicts.federations import Federation

SEEDS = range(3)


@dataclass(frozen=True)
class Graph:
    """The settings of a federation. No honest node has more than f attackers among its neighbours."""

    topology: str
    nodes: int
    f: int
    attackers: int
    data: str
    alpha: float
    """The Dirichlet parameter of each node's classes. A smaller one makes the nodes more unlike."""
    rounds: int = 50
    churn: float = 0.0
    """The chance that an honest node is away in a round."""

    @property
    def is_ring(self) -> bool:
        return self.topology == "ring"

    def describe(self) -> str:
        text = f"`{self.topology}`, {self.nodes} nodes, f = {self.f}, {self.data}, alpha {self.alpha:g}"
        if self.churn:
            text += f", churn {self.churn:g}"
        return f"{text}, {self.rounds} rounds"

    def make_sites(self, seed: int) -> Federation:
        """Return the settings of the nodes' training. The first nodes are the attackers."""
        return Federation(
            seed=seed,
            data=self.data,
            sites=self.nodes,
            f=self.attackers,
            rule="mean",
            hidden=16,
            lr=0.1,
            alpha=self.alpha,
            size_spread=0.0,
            steps=4,
            reports="nothing",
        )


FOR_CHOICE = (
    Graph("complete", 8, 1, 1, "digits", 0.1),
    Graph("complete", 10, 2, 2, "mnist", 1.0),
    Graph("k_regular:4", 12, 1, 2, "digits", 0.1),
    Graph("random_regular:6", 16, 2, 3, "clusters", 0.3),
    Graph("random_regular_each:4", 10, 1, 1, "mnist", 0.2),
    Graph("small_world(k=6, beta=0.3)", 20, 1, 2, "mnist", 0.2),
    Graph("clusters(sizes=6+6, links=3)", 12, 1, 1, "clusters", 0.3),
    Graph("k_regular:6", 12, 1, 1, "mnist", 0.3, churn=0.2),
    Graph("k_regular:4", 8, 1, 1, "mnist", 1.0, rounds=200),
    Graph("ring", 8, 1, 1, "digits", 0.3),
)
UNUSED = (
    Graph("complete", 9, 2, 2, "fashion", 0.2),
    Graph("k_regular:4", 10, 1, 2, "fashion", 0.15, rounds=200),
    Graph("random_regular:6", 100, 1, 5, "fashion", 0.3),
    Graph("small_world(k=6, beta=0.3)", 16, 1, 2, "rings", 0.3, churn=0.2),
    Graph("random_regular_each:6", 12, 2, 2, "fashion", 0.5),
    Graph("ring", 10, 1, 1, "fashion", 0.5),
)
