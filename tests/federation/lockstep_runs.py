"""Gossip among twelve small nodes, with and without lock-step."""

from typing import Any

import pytest
import torch
from torch import Tensor

from byzflow import AttackNode, Federation
from byzflow.federation.nodes import HonestNode
from byzflow.federation.rounds.schedule import Rounds


class TargetSeekingNode(HonestNode):
    """Steps towards a target of its own."""

    def __init__(self, k: int, d: int = 20) -> None:
        generator = torch.Generator().manual_seed(k)
        self.x, self.target = torch.zeros(d), torch.randn(d, generator=generator)

    def next_batch(self) -> tuple[Tensor, Tensor]:
        return self.x, self.x

    def honest_gradient(self, x: Tensor, y: Tensor) -> Tensor:
        return self.x - self.target

    def apply_server_gradient(self, gradient: Tensor) -> None:
        self.x = self.x - gradient

    def get_parameters(self) -> Tensor:
        return self.x.clone()

    def set_parameters(self, vector: Tensor) -> None:
        self.x = vector.clone()


def train_gossip(lockstep: bool, graph: Any, rule: str, attacks: tuple[str, ...] = (), **options: Any) -> Federation:
    nodes = [*(TargetSeekingNode(k) for k in range(12)), *map(AttackNode, attacks)]
    rounds = Rounds(lockstep=lockstep, **options.pop("rounds", {}))
    count = options.pop("count", 4)
    federation = Federation(nodes, graph, rule, f=options.pop("f", 1), rounds=rounds, **options)
    federation.train(count)
    return federation


def assert_lockstep_changes_nothing(*arguments: Any, **options: Any) -> None:
    alone, together = (train_gossip(lockstep, *arguments, **options) for lockstep in (False, True))
    for k in range(12):
        torch.testing.assert_close(together[k].x, alone[k].x)
    for report, lockstep_report in zip(alone.history, together.history, strict=True):
        assert (report.rejected, report.votes, report.problem) == (
            lockstep_report.rejected,
            lockstep_report.votes,
            lockstep_report.problem,
        )
        assert set(report.missing) == set(lockstep_report.missing)
        if lockstep_report.weights:  # there are none of coordinate-wise aggregators
            assert lockstep_report.weights == pytest.approx(report.weights, abs=1e-6)
