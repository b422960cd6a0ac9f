"""A LightningModule on each peer: it learns beside an attacker, by its own optimizer, in both packages."""

from typing import Any

import pytest
import torch
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from byzflow import AttackNode
from byzflow.errors import FederationError, SpecError
from byzflow_lightning import GossipTraining
from tests.lightning.small_models import PACKAGES, make_module, make_samples, silence_lightning
from tests.tiers import weekly_except


def make_peer_loaders(peers: int) -> list[Any]:
    x, y = make_samples(240)
    return [DataLoader(TensorDataset(x[k::peers], y[k::peers]), batch_size=20, shuffle=True) for k in range(peers)]


def measure_peer_accuracies(training: GossipTraining) -> list[float]:
    x, y = make_samples(240)
    modules = [training[k].learner.module for k in range(5)]
    return [float((module.net(x).argmax(1) == y).float().mean()) for module in modules]


@pytest.mark.slow
@pytest.mark.parametrize("package", weekly_except(PACKAGES, PACKAGES[:1]))
def test_peers_learn_beside_an_attacker(package: str) -> None:
    pytest.importorskip(package)
    with silence_lightning():
        training = GossipTraining(
            make_module(package),
            make_peer_loaders(5),
            aggregator="cs_plus",
            f=1,
            steps=2,
            attackers=[AttackNode("dissensus")],
        )
        history = training.train(rounds=40)
    assert not history[-1].errors
    assert min(measure_peer_accuracies(training)) > 0.8


@pytest.mark.medium
def test_a_peer_trains_as_its_optimizer_does() -> None:
    with silence_lightning():
        module = make_module(optimizer=lambda parameters: torch.optim.Adam(parameters, lr=0.01))
        before = torch.cat([p.detach().flatten() for p in module.parameters()])
        training = GossipTraining(module, make_peer_loaders(2), "line", "gossip")
        training.train(rounds=1)
    after = torch.cat([p.detach().flatten() for p in training[0].learner.module.parameters()])
    assert float((after - before).abs().max()) == pytest.approx(0.01, rel=0.01), "Adam's first step is lr"
    assert torch.equal(before, torch.cat([p.detach().flatten() for p in module.parameters()])), "peers have copies"


@pytest.mark.medium
def test_the_index_of_a_batch_may_have_any_name_and_a_fault_of_all_peers_ends_the_run() -> None:
    with silence_lightning():
        module = make_module()
        step = type(module).training_step
        indices: list[int] = []

        class ModuleWithRenamedIndex(type(module)):  # type: ignore[misc]
            def training_step(self, batch: Any, index: int) -> Any:
                indices.append(index)
                return step(self, batch, index)

        class ModuleThatRaises(type(module)):  # type: ignore[misc]
            def training_step(self, batch: Any, index: int) -> Any:
                raise KeyError("labels")

        module.__class__ = ModuleWithRenamedIndex
        GossipTraining(module, make_peer_loaders(3), f=0).train(rounds=2)
        assert indices == [0, 0, 0, 1, 1, 1]
        module.__class__ = ModuleThatRaises
        with pytest.raises(FederationError, match=r"all 3 .*first round.*KeyError: 'labels'"):
            GossipTraining(module, make_peer_loaders(3), f=0).train(rounds=2)


def test_invalid_settings_raise_at_construction() -> None:
    with pytest.raises(SpecError, match="has no training_step"):
        GossipTraining(nn.Linear(2, 2), make_peer_loaders(3), f=0)
    with pytest.raises(SpecError, match="a star has a server"):
        GossipTraining(make_module(), make_peer_loaders(3), "star", f=0)
    with pytest.raises(SpecError, match=r"a list.*got one DataLoader"):
        GossipTraining(make_module(), make_peer_loaders(3)[0], f=0)  # type: ignore[arg-type]

    class NoForward(LightningModule):
        def training_step(self, batch: Any) -> None:
            raise AssertionError

        configure_optimizers = training_step

    with pytest.raises(SpecError, match=r"NoForward.*forward\(x\).*test data"):
        GossipTraining(NoForward(), make_peer_loaders(3), f=0, test=make_peer_loaders(1)[0])
    with pytest.raises(SpecError, match=r"steps.*>= 1.*got 0"):
        GossipTraining(make_module(), make_peer_loaders(3), f=0, steps=0)
    with pytest.raises(SpecError, match=r"its class.*\w+\(\)"):
        GossipTraining(type(make_module()), make_peer_loaders(3), f=0)  # type: ignore[arg-type]
    with pytest.raises(SpecError, match=r"attackers.*list.*AttackNode"):
        GossipTraining(make_module(), make_peer_loaders(3), f=1, attackers=["dissensus"])  # type: ignore[list-item]


@pytest.mark.medium
@pytest.mark.parametrize("loss", [lambda output: None, lambda output: output * torch.nan], ids=["none", "nan"])
def test_peers_that_learn_nothing_end_the_run(loss: Any) -> None:
    class ModuleWithUnusableLoss(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = nn.Linear(len(make_samples(1)[0][0]), 2)

        def training_step(self, batch: Any) -> Any:
            return loss(self.net(batch[0]).sum())

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.1)

    with pytest.raises(FederationError, match=r"none.*5 honest nodes.*learned.*first round"):
        GossipTraining(ModuleWithUnusableLoss(), make_peer_loaders(5), f=1).train(rounds=2)
