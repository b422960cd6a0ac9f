"""Run by three ranks: which batches the rank with the longest data trains on."""

import lightning.pytorch as pl
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from byzflow_lightning import RobustDDP
from tests.lightning.ddp_scenarios import capture_log_lines
from tests.lightning.devices_and_streams import BatchStream
from tests.lightning.rank_training import fit_on_ranks, get_rank, make_shared_folder
from tests.lightning.twins.harness import gather_from_ranks

LENGTHS = (3, 4, 6)
LOADERS = {
    "stream": lambda batches: DataLoader(BatchStream(batches), None),
    "workers": lambda batches: DataLoader(
        BatchStream(batches), None, num_workers=1, persistent_workers=True, multiprocessing_context="fork"
    ),
    "sized": lambda batches: DataLoader(batches, None),
    "two loaders": lambda batches: [DataLoader(batches, None), range(2)],
}


class Reader(pl.LightningModule):
    def __init__(self, kind):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.kind = kind
        self.batches = []

    def train_dataloader(self):
        return LOADERS[self.kind](range(LENGTHS[get_rank()]))

    def training_step(self, batch, index):
        self.batches.append(batch[0] if isinstance(batch, list) else batch)
        return self.layer(torch.ones(1)).square().sum()

    def validation_step(self, batch):
        pass

    def val_dataloader(self):
        return range(1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def read_batches(kind, options, saves_on_epoch_end=None):
    """Return each rank's batches in four epochs, and the log. With a place to save, it resumes after the first."""
    module = Reader(kind)
    options = options | {"use_distributed_sampler": False, "num_sanity_val_steps": 0}
    file = None
    if saves_on_epoch_end is not None:
        saver = ModelCheckpoint(make_shared_folder(), save_on_train_epoch_end=saves_on_epoch_end)
        fit_on_ranks(module, {}, options | {"enable_checkpointing": True}, saver, RobustDDP())
        file = saver.best_model_path
    with capture_log_lines() as lines:
        fit_on_ranks(module, {}, options | {"max_epochs": 4}, RobustDDP(), ckpt_path=file)
    return gather_from_ranks(module.batches), [line for line in lines if "unread" in line]
