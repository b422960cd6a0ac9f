"""`RobustGossip` in three Trainers, whose checkpoints fall between two mixes."""

import lightning.pytorch as pl
import torch

from byzflow_lightning import RobustGossip

from .lightning_tools import Slope, make_loader, make_trainer
from .tools import program, reserve_port, run_in_forks


class SaveFirstEpoch(pl.Callback):
    def __init__(self, file):
        self.file = file

    def on_train_epoch_end(self, trainer, module):
        if trainer.current_epoch == 0:
            trainer.save_checkpoint(self.file)


def fit_sites(name, resumes=False, **options):
    """Return the weights in each site's checkpoint, and its final ones."""
    peers = [f"127.0.0.1:{reserve_port()}" for _ in range(3)]

    def run_site(index):
        module = Slope()
        file = f"{name}_{index}.ckpt"
        gossip = RobustGossip(peers, index, every_n_steps=2, aggregator="median", **options)
        trainer = make_trainer(max_epochs=2, callbacks=[gossip, SaveFirstEpoch(file)])
        trainer.fit(module, make_loader([1 + index] * 3), ckpt_path=file if resumes else None)
        return {"saved": torch.load(file, weights_only=True)["state_dict"]["w"], "final": module.w}

    return run_in_forks(run_site, 3)


def store():
    fit_sites("stored")


@program
def checkpoints_hold_the_mixed_or_the_own_model():
    return [fit_sites("mixed"), fit_sites("own", between_mixes="own")]


@program
def resumed_run_keeps_the_steps_since_its_last_mix():
    return fit_sites("stored", resumes=True)
