"""An operator of each kind, as a third party writes them, and updates on which a wrong order or a lost state shows."""

from dataclasses import dataclass

import torch

import byzflow
from byzflow.gram import smallest
from byzflow.operators import Exclusion
from byzflow.parameters import faults

SENDERS, ROUNDS, SIZE = 4, 5, 12


@dataclass(frozen=True)
class Nearest(byzflow.Mixing):
    """Average the n - f updates that are nearest to the mean."""

    name = "nearest"
    f: int = faults()

    def weights(self, gram):
        return gram.mean_of(smallest(gram.squared_distances_to(gram.mean_of(range(gram.n))), gram.n - self.f))


@dataclass(frozen=True)
class Radius(byzflow.Mixing):
    """Clip to a moving average of the median norm."""

    name = "radius"
    radius = byzflow.shared_state(0.5)
    f: int = faults()

    def weights(self, gram, state):
        norms = gram.squared_norms.sqrt()
        state.radius = (state.radius + float(norms.median())) / 2
        return (state.radius / norms.clamp(min=1e-12)).clamp(max=1) / gram.n


@dataclass(frozen=True)
class Strikes(byzflow.Mixing):
    """Halve a sender's weight for each round in which its norm was over twice the median."""

    name = "strikes"
    strikes = byzflow.sender_state()
    f: int = faults()

    def weights(self, gram, state):
        state.strikes += gram.squared_norms > 4 * gram.squared_norms.median()
        return 0.5**state.strikes / (0.5**state.strikes).sum()

    def explain_exclusion(self, state):
        return Exclusion("its norm was large") if state.strikes > ROUNDS else None


@dataclass(frozen=True)
class Sums(byzflow.Mixing):
    """Average the n - f senders whose updates so far have the smallest sum."""

    name = "sums"
    sums = byzflow.sender_state(vector=True)
    f: int = faults()

    def weights(self, gram, state):
        state.sums = state.sums + gram.coordinates(torch.arange(gram.d)).cpu().double()
        return gram.mean_of(smallest(state.sums.abs().sum(1), gram.n - self.f))


@dataclass(frozen=True)
class Peaks(byzflow.Mixing):
    """Average the n - f updates with the smallest peak."""

    name = "peaks"
    f: int = faults()

    def weights(self, gram):
        return gram.mean_of(smallest(gram.coordinates(torch.arange(gram.d)).abs().amax(1).cpu(), gram.n - self.f))


@dataclass(frozen=True)
class ByNorm(byzflow.PreAggregator):
    """Sort the updates by their norms."""

    name = "by_norm"
    measures = "norms"
    permutation_equivariant = False

    def weights(self, gram):
        return torch.eye(gram.n, dtype=torch.float64)[gram.squared_norms.argsort(stable=True)]


KINDS = {
    "stateless": Nearest(f=1),
    "shared state": Radius(f=1),
    "sender state": Strikes(f=1),
    "coordinates": Peaks(f=1),
    "vector state": Sums(f=1),
    "reordering": ByNorm() >> Strikes(f=1),
}


def make_updates():
    """Return (rounds, senders, size). Sender 1 has large updates, but for round 3, in which sender 2 has one."""
    updates = 1 + torch.randn(ROUNDS, SENDERS, SIZE, generator=torch.Generator().manual_seed(0)) / 4
    updates[[0, 1, 2, 3, 4], [1, 1, 2, 1, 1]] *= 6
    return updates


def run_server(operator, **options):
    server = byzflow.RobustServer(operator, **options)
    return torch.stack([server.aggregate(dict(enumerate(updates)), start=0).value for updates in make_updates()])
