"""Run by each rank: trainings with the README's line, `RobustDDP()`."""

from pathlib import Path

import torch

import byzflow
from byzflow_lightning import RobustDDP
from tests.lightning.model import Net
from tests.lightning.rank_training import (
    build_seeded,
    fit_on_ranks,
    flatten_parameters,
    get_rank,
    is_equal_on_all_ranks,
    make_shared_folder,
)

RANKS = 4
FAULTY_RANK = 2
NAN_STEP = 2


class RecordingNet(Net):
    """Records the audit and the parameters after each step. An epoch has five steps."""

    def __init__(self):
        super().__init__(norm=True, lr=0.02)
        self.audits = []
        self.models = []

    def on_train_batch_end(self, *_):
        self.audits.append(self.trainer.strategy.reducer.audit)
        self.models.append(flatten_parameters(self).tolist())


class NetWithSignFlippingRank(RecordingNet):
    def training_step(self, batch, index):
        return super().training_step(batch, index) * (-10 if get_rank() == FAULTY_RANK else 1)


class NetWithNanStep(RecordingNet):
    def training_step(self, batch, index):
        return super().training_step(batch, index) * (torch.nan if self.global_step == NAN_STEP else 1)


class NetWithStoppingRank(RecordingNet):
    def on_train_batch_start(self, *_):
        if get_rank() == FAULTY_RANK:
            self.trainer.should_stop = True


class NetWithCorruptReplica(RecordingNet):
    def on_train_batch_start(self, *_):
        if get_rank() == FAULTY_RANK and self.global_step == NAN_STEP:
            self.last.weight.data[0, 0] = torch.nan


def train(make_module, epochs=1, resume_from=None):
    module = build_seeded(make_module)
    robust = RobustDDP()
    folder = make_shared_folder()
    options = {"max_epochs": epochs, "default_root_dir": folder}
    trainer = fit_on_ranks(module, {}, options, robust, ckpt_path=resume_from)
    checkpoint = Path(folder, "last.ckpt")
    trainer.save_checkpoint(checkpoint)
    return {
        "checkpoint": checkpoint,
        "identical": is_equal_on_all_ranks(flatten_parameters(module), *module.buffers()),
        "accuracy": module.accuracy(),
        "models": module.models,
        "weights": [audit.weights for audit in module.audits],
        "skipped": [step for step, audit in enumerate(module.audits) if audit.skipped],
        "suspects": list(byzflow.make_verdict(robust).suspects) if get_rank() == 0 else None,
    }
