"""The log and the verdict of `VirtualWorkers`."""

import pickle

import lightning.pytorch as pl
import pytest
import torch
from torch.utils.data import DataLoader

import byzflow
from byzflow_lightning import VirtualWorkers
from tests.lightning.attacked_ranks import Classifier, make_data
from tests.lightning.rank_training import QUIET_OPTIONS

pytestmark = [
    pytest.mark.medium,
    pytest.mark.filterwarnings("ignore"),
]


def fit(workers, steps, module=None):
    trainer = pl.Trainer(accelerator="cpu", max_steps=steps, callbacks=[workers], **QUIET_OPTIONS)
    trainer.fit(module or Classifier(), DataLoader(make_data(1024), 32, shuffle=True))
    return byzflow.make_verdict(workers)


@pytest.mark.parametrize("aggregator", [None, "auto", "median"])
@pytest.mark.parametrize("attack", [None, "sign_flip(scale=30)"])
def test_the_verdict_names_the_attacker_and_no_healthy_worker(aggregator, attack, caplog):
    workers = VirtualWorkers(4, 1, attack, aggregator)
    assert byzflow.make_verdict(workers) is None
    verdict = fit(workers, 60)
    assert verdict.suspects == (["rank 0 (simulated cpu)"] if attack else [])
    assert verdict.lines()[0] in caplog.text
    assert byzflow.make_verdict(pickle.loads(pickle.dumps(workers))) == verdict


def test_a_rare_sample_that_stays_in_a_momentum_makes_no_suspect():
    class Saturated(pl.LightningModule):
        """Only rare samples have a gradient beyond the rounding of a momentum."""

        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(50))

        def training_step(self, batch, index):
            return self.weight @ torch.randn(50) * (1.0 if torch.rand(()) < 0.03 else 1e-12)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    verdict = fit(VirtualWorkers(4, 0, momentum=0.9), 100, Saturated())
    assert not any("one direction" in line or "was large" in line for line in verdict.lines())


def test_the_mean_warns_once_that_it_drops_nan(caplog):
    module = Classifier()
    verdict = fit(VirtualWorkers(4, 1, "nan", "mean", momentum=0), 5, module)
    assert torch.isfinite(module.head.weight).all()
    assert caplog.text.count('"mean" drops') == 1
    assert verdict.suspects == ["rank 0 (simulated cpu)"]


def test_a_worker_that_returns_no_loss_is_no_suspect():
    class Skipping(Classifier):
        calls = 0

        def training_step(self, batch, index):
            self.calls += 1
            return None if self.calls % 8 == 2 else super().training_step(batch, index)

    assert fit(VirtualWorkers(4, 1, aggregator="auto"), 6, Skipping()).findings == ()
