"""`RobustGossip` in one Trainer, beside two peers with plain loops."""

import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint

from byzflow import GossipPeer, make_verdict
from byzflow.errors import SpecError
from byzflow_lightning import RobustGossip
from tests.federation.loop_peers import WAIT_S, make_addresses, shift_model

pytestmark = pytest.mark.filterwarnings("ignore")  # Lightning's advice and deprecations
QUIET = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "accelerator": "cpu"}
BATCHES = torch.zeros(4, 1)


class Climber(LightningModule):
    """Each step adds 1 to its parameter."""

    def __init__(self):
        super().__init__()
        self.height = torch.nn.Parameter(torch.zeros(()))
        self.validated = []

    def training_step(self, batch, batch_idx):
        pickle.dumps(self.trainer.callbacks[0])
        return -self.height

    def validation_step(self, batch, batch_idx):
        self.validated.append(self.height.item())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1)


@contextmanager
def start_partners(rounds):
    """Yield the addresses, of which the last is free, and the final heights. Each round adds 5."""
    peers = make_addresses(3)

    def run_site(index):
        model = Climber()
        with GossipPeer(model, peers, index, timeout=WAIT_S) as peer:
            for _ in range(rounds):
                shift_model(model, 5)
                peer.mix()
        return model.height.item()

    with ThreadPoolExecutor(2) as pool:
        yield peers, pool.map(run_site, range(2))


@pytest.mark.parametrize(
    ("limits", "every_n_steps", "rounds"),
    [({"max_epochs": 2}, None, 2), ({"max_steps": 8}, 3, 3), ({"max_epochs": -1}, None, 2)],
)
def test_validation_and_checkpoints_see_the_mixed_model(limits, every_n_steps, rounds, tmp_path):
    module = Climber()
    checkpoint = ModelCheckpoint(tmp_path)
    with start_partners(rounds) as (peers, heights):
        gossip = RobustGossip(peers, 2, every_n_steps=every_n_steps, timeout=WAIT_S)
        trainer = Trainer(callbacks=[gossip, checkpoint], num_sanity_val_steps=0, **limits, **QUIET)
        trainer.fit(module, BATCHES, BATCHES[:1])
    saved = torch.load(checkpoint.best_model_path, weights_only=True)["state_dict"]["height"].item()
    assert {*heights, saved, module.validated[-1]} == {module.height.item()}
    assert 4 < module.validated[0] < 5  # between its own height at the first mix, and the partners'
    assert make_verdict(gossip).last_round == rounds


def test_an_exception_closes_the_peer():
    module = Climber()
    module.training_step = lambda batch, batch_idx: 1 / 0
    with start_partners(2) as (peers, _):
        gossip = RobustGossip(peers, 2, timeout=WAIT_S)
        with pytest.raises(ZeroDivisionError):
            Trainer(callbacks=[gossip], max_epochs=2, enable_checkpointing=False, **QUIET).fit(module, BATCHES, BATCHES)
        assert gossip._peer.finished


@pytest.mark.parametrize("name", ["index", "every_n_steps", "between_mixes", "first_buffers"])
def test_wrong_arguments_are_refused_at_once(name):
    with pytest.raises(SpecError, match=f"{name}.*got -1"):
        RobustGossip(make_addresses(3), **{"index": 0, name: -1})
