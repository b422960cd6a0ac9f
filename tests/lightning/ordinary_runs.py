"""Run by three ranks: the verdict and the warnings of ordinary trainings, and SLURM's signal to requeue."""

import json
import logging
import os
import signal
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import lightning.pytorch as pl
import torch
from lightning.pytorch.plugins.environments import SLURMEnvironment
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric
from torchmetrics.classification import MulticlassAccuracy, MulticlassF1Score

from byzflow import make_verdict
from byzflow_lightning import RankWatch, RobustDDP
from byzflow_lightning.ddp import requeue
from tests.lightning.launcher_faults import signal_all_processes
from tests.lightning.model import CLASSES, Net, make_blobs
from tests.lightning.rank_training import (
    build_seeded,
    fit_on_ranks,
    flatten_parameters,
    get_rank,
    get_world_size,
    is_equal_on_all_ranks,
    make_shared_folder,
)
from tests.lightning.ranks import silence_logs


class ScaledLossNet(Net):
    """`factors` has a factor of the loss, by rank and step."""

    def __init__(self, factors, batches=5):
        super().__init__(lr=1e-3, optimizer="adam")
        self.factors, self.batches = factors, batches

    def training_step(self, batch, index):
        return self.factors.get((get_rank(), self.global_step), 1) * super().training_step(batch, index)

    def train_dataloader(self):
        return DataLoader(make_blobs(8 * self.batches * get_world_size()), batch_size=8)


class NetWithNaNSample(Net):
    def train_dataloader(self):
        rows = make_blobs(16 * get_world_size())
        rows.tensors[0][7, 3] = torch.nan
        return DataLoader(rows, batch_size=2, shuffle=True)


def fit_and_get_verdict(module, callback, **options):
    fit_on_ranks(module, {}, options, callback)
    verdict = make_verdict(callback)
    return verdict and verdict.as_dict()


def collect_verdicts():
    reports = {"bad row": fit_and_get_verdict(build_seeded(NetWithNaNSample), RobustDDP(f=1), max_epochs=8)}
    makers = {"RobustDDP": lambda: RobustDDP("mean"), "RankWatch": RankWatch}
    for name, make_callback in makers.items():
        callback = make_callback()
        reports[f"{name}, folds"] = [fit_and_get_verdict(ScaledLossNet(f), callback) for f in ({(1, 4): torch.nan}, {})]
        reports[f"{name}, jump"] = fit_and_get_verdict(
            build_seeded(lambda: ScaledLossNet({(2, 15): 500}, 20)), make_callback()
        )
        rare_samples = build_seeded(lambda: ScaledLossNet({(2, 15): 3000, (0, 18): 600}, 20))
        callback = make_callback()
        reports[f"{name}, rare samples"] = fit_and_get_verdict(rare_samples, callback)
    reports["suspects after rare samples"] = callback.suspects()
    return reports


class NetWithMetrics(Net):
    def __init__(self):
        super().__init__(lr=0.01)
        self.loss, self.score, self.f1 = MeanMetric(), MulticlassAccuracy(CLASSES), MulticlassF1Score(CLASSES)

    def training_step(self, batch, index):
        loss = super().training_step(batch, index)
        self.loss(loss)
        self.log("loss", self.loss, on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, index):
        for name in ("score", "f1"):
            getattr(self, name)(self(batch[0]), batch[1])
            self.log(name, getattr(self, name))

    def val_dataloader(self):
        return DataLoader(make_blobs(150, seed=1), batch_size=16)


@contextmanager
def capture_log_records():
    records, handler, logger = [], logging.Handler(), logging.getLogger("byzflow_lightning")
    handler.emit = records.append
    level = logger.level
    logger.setLevel(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield records
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


def capture_healthy_log():
    with capture_log_records() as records:
        verdict = fit_and_get_verdict(build_seeded(NetWithMetrics), RobustDDP("auto", f=1), max_epochs=3)
    return {"records": [[record.levelname, record.getMessage()] for record in records], "verdict": verdict}


class NetWithRequeueSignal(NetWithMetrics):
    """All processes of a rank get the signal: rank 0 within step 1, the others at other places of their programs."""

    def __init__(self, place):
        super().__init__()
        self.place = place

    def send_requeue_signal(self, is_due):
        if is_due:
            signal_all_processes(signal.SIGUSR1)

    def training_step(self, batch, index):
        self.send_requeue_signal(self.place == "step" and (get_rank(), self.global_step) == (0, 1))
        return super().training_step(batch, index)

    def on_train_batch_end(self, *_):
        self.send_requeue_signal(self.place == "step" and get_rank() > 0 and self.global_step == get_rank() + 1)

    def validation_step(self, batch, index):
        self.send_requeue_signal(self.place == "evaluation" and self.trainer.validating and index == 0)
        super().validation_step(batch, index)

    def on_validation_epoch_end(self):
        self.had_checkpoint = bool(list(Path(self.trainer.default_root_dir).glob("hpc_ckpt_*")))

    def train_dataloader(self):
        return DataLoader(
            make_blobs(40 * get_world_size()), batch_size=8, num_workers=2, multiprocessing_context="fork"
        )

    def configure_optimizers(self):
        assert self.trainer.estimated_stepping_batches  # as for OneCycleLR: the workers start within the setup
        return super().configure_optimizers()


def fit_with_slurm_requeue(place):
    folder = Path(make_shared_folder())
    script = folder / f"bin{get_rank()}" / "scontrol"
    script.parent.mkdir()
    script.write_text(f'#!/bin/sh\necho "$@" >> {folder}/calls\n')
    script.chmod(0o700)
    job = {
        "NTASKS": get_world_size(),
        "NTASKS_PER_NODE": get_world_size(),
        "PROCID": get_rank(),
        "LOCALID": get_rank(),
        "NODEID": 0,
        "JOB_ID": 7,
    }
    variables = {f"SLURM_{name}": str(value) for name, value in job.items()}
    variables["PATH"] = f"{script.parent}{os.pathsep}{os.environ['PATH']}"

    def fit_under_slurm(module, **options):
        robust = RobustDDP("momentum | median", f=1)
        trainer = fit_on_ranks(
            module, {}, {"plugins": SLURMEnvironment(), "default_root_dir": folder, **options}, robust
        )
        return {
            "steps": trainer.global_step,
            "new steps": robust.reducer.record.steps,
            "equal": is_equal_on_all_ranks(flatten_parameters(module)),
        }

    with mock.patch.dict(os.environ, variables), mock.patch.object(requeue, "MAX_EVALUATION_WAIT_S", 0.0):
        report = {"first": fit_under_slurm(module := NetWithRequeueSignal(place), num_sanity_val_steps=0)}
        report["second"] = fit_under_slurm(NetWithRequeueSignal(""), max_epochs=2, num_sanity_val_steps=0)
    checkpoint = torch.load(folder / "hpc_ckpt_1.ckpt", weights_only=False)
    report |= {"saved step": checkpoint["global_step"], "has state": "byzflow" in checkpoint}
    return report | {"calls": (folder / "calls").read_text().splitlines(), "in time": module.had_checkpoint}


def collect_requeue_reports():
    return {place: fit_with_slurm_requeue(place) for place in ("step", "evaluation")}


def main(arguments):
    silence_logs()
    pl.seed_everything(0, verbose=False)
    reports = {
        "verdicts": collect_verdicts(),
        "healthy_log": capture_healthy_log(),
        "requeued_jobs": collect_requeue_reports(),
    }
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports, indent=1))
