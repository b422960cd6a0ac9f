"""Attacks that start from the receiver's own vector, against their definitions in loops."""

import numpy as np
import pytest
import torch

import byzflow
from byzflow.errors import ExtraError, SpecError
from byzflow.topology.analysis import compute_mu2, fiedler
from byzflow.topology.mixing_weights import metropolis_hastings
from byzflow.topology.topology import Topology, topology
from tests.tiers import weekly_except

X = torch.randn(6, 4, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
W = torch.tensor([0.3, 0.1, 0.15, 0.05, 0.1, 0.1], dtype=torch.float64)  # what is missing is the attackers'


@pytest.mark.parametrize(("spec", "epsilon"), [("isolation", 1.0), ("dissensus", 1.5), ("dissensus(epsilon=3)", 3.0)])
def test_dissensus_pulls_a_receiver_away_from_its_neighbours(spec: str, epsilon: float) -> None:
    pull = torch.zeros(4, dtype=torch.float64)
    for w, x in zip(W[1:], X[1:], strict=True):
        pull += w * (x - X[0])
    malicious = byzflow.attack(spec, X, f=2, weights=W)
    torch.testing.assert_close(malicious, (X[0] - epsilon * pull / 0.2).expand(2, -1))
    mixed = byzflow.aggregate("gossip", torch.cat([X, malicious]), weights=[*W, 0.1, 0.1])
    torch.testing.assert_close(mixed, X[0] + (1 - epsilon) * pull)


def test_without_weights_all_vectors_weigh_the_same() -> None:
    malicious = byzflow.attack("isolation", X, f=3)
    torch.testing.assert_close(byzflow.aggregate("gossip", torch.cat([X, malicious])), X[0])


def test_attackers_without_weight_send_the_receivers_vector() -> None:
    torch.testing.assert_close(byzflow.attack("dissensus", X, f=1, weights=W / W.sum())[0], X[0])


def test_spectral_drives_the_two_worlds_apart() -> None:
    graph = topology("two_worlds", 6)
    assert isinstance(graph, Topology)
    w = metropolis_hastings(graph)
    phi = fiedler(w, graph.nodes)
    vector = np.array([*phi.values()])
    laplacian = np.diag(1 - w.matrix.diagonal()) - (w.matrix - np.diag(w.matrix.diagonal()))
    np.testing.assert_allclose(laplacian @ vector, compute_mu2(w, graph.nodes) * vector, atol=1e-12)
    assert len({phi[node] > 0 for node in (0, 1, 2)}) == 1 == len({phi[node] < 0 for node in (3, 4, 5)})
    malicious_row = byzflow.attack("spectral(scale=2)", X, f=1, fiedler=vector)[0]
    torch.testing.assert_close(malicious_row, X[0] + 2 * vector[0] * torch.from_numpy(vector) @ X)
    with pytest.raises(ExtraError, match="needs fiedler"):
        byzflow.attack("spectral", X, f=1)


@pytest.mark.medium
@pytest.mark.parametrize(
    "aggregator", weekly_except(["cs_plus", "gts", "clipped_gossip", "ios", "bridge"], ["cs_plus"])
)
@pytest.mark.parametrize("attack", ["sparse_alie", "sparse_ipm"])
def test_the_fitted_factor_does_as_much_harm_as_a_dense_grid(attack: str, aggregator: str) -> None:
    defence = byzflow.parse(aggregator, f=1)
    extras = {"weights": [*W, 0.2]} if "weights" in defence.accepts else {}
    slope = X.std(0) if attack == "sparse_alie" else X.mean(0)

    def measure_harm(malicious_row: torch.Tensor) -> float:
        return float((defence(torch.cat([X, malicious_row[None]]), **extras) - X.mean(0)).norm())

    (malicious_row,) = byzflow.attack(f"{attack}(evaluations=200)", X, f=1, against=defence, against_state=extras)
    factor = (malicious_row - X[0]) / slope
    assert factor.max() - factor.min() < 1e-6
    assert measure_harm(malicious_row) > 0.98 * max(measure_harm(X[0] + u * slope) for u in np.linspace(-20, 20, 401))


@pytest.mark.parametrize("attack", ["dissensus", "isolation", "spectral", "sparse_alie", "sparse_ipm"])
def test_per_receiver_attacks_need_omniscient_knowledge(attack: str) -> None:
    with pytest.raises(SpecError, match="remove knowledge=own"):
        byzflow.parse(f"{attack}(knowledge=own)", f=1)
