"""The trigger of a backdoor keeps its value when the ranks of a `fit` end."""

import pickle

import lightning.pytorch as pl
import pytest
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from byzflow_lightning import AttackedDDP, VirtualWorkers

LARGEST_INPUT = 50.0


class Table(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(12, 3)

    def forward(self, x):
        self.log("largest_input", x.max(), reduce_fx="max", batch_size=1, sync_dist=True)
        return self.net(x)

    def training_step(self, batch, index):
        return cross_entropy(self.net(batch[0]), batch[1])

    def validation_step(self, batch, index):
        """Only the measurement of the trigger calls `forward`."""

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def make_loader(largest):
    x = torch.rand(16, 12)
    x[:, 5] = largest
    return DataLoader(TensorDataset(x, torch.arange(16) % 2), 8)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "make_callback",
    [
        lambda: AttackedDDP("backdoor(target=2)", ranks=[0]),
        lambda: VirtualWorkers(4, 1, attack="backdoor(target=2)", aggregator="median"),
    ],
    ids=["ranks", "virtual"],
)
def test_validate_after_a_forked_fit_uses_the_trigger_of_the_training(make_callback, tmp_path):
    options = {"accelerator": "cpu", "logger": False, "default_root_dir": tmp_path, "enable_progress_bar": False}
    callback, module = make_callback(), Table()
    trainer = pl.Trainer(strategy="ddp_fork", devices=2, max_epochs=1, callbacks=[callback], **options)
    trainer.fit(module, make_loader(LARGEST_INPUT))
    (metrics,) = trainer.validate(module, make_loader(1.0), verbose=False)
    assert metrics["largest_input"] == LARGEST_INPUT
    as_spawned = pickle.loads(pickle.dumps(callback))
    (metrics,) = pl.Trainer(callbacks=[as_spawned], **options).validate(module, make_loader(1.0), verbose=False)
    assert metrics["largest_input"] == LARGEST_INPUT
