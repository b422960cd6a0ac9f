"""Run by three ranks: metrics with the default aggregator, without attack and with a malicious or failing rank."""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import lightning.pytorch as pl
import torch
import torchmetrics
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.utils.data import DataLoader, Subset

from byzflow_lightning import RobustDDP
from tests.lightning.model import CLASSES, make_blobs
from tests.lightning.rank_training import (
    QUIET_OPTIONS,
    build_seeded,
    fit_on_ranks,
    flatten_parameters,
    get_rank,
    get_world_size,
    is_equal_on_all_ranks,
    make_shared_folder,
)
from tests.lightning.ranks import silence_logs
from tests.lightning.twins import modules as m
from tests.lightning.twins.harness import gather_from_ranks, list_differences, run_program, select_user_metrics
from tests.lightning.twins.programs import PROGRAMS

METRIC_SOURCES = ("object", "computed", "sum")


def compare_metrics_without_attack():
    """Program -> how its metrics with f = 1 differ from those without byzflow, where the weights do not move."""
    folder, lines = Path(make_shared_folder()), {}
    for name in ("logged sums and extremes", "logged torchmetrics", "computed torchmetrics", "unequal test shards"):
        program = replace(PROGRAMS[name], make_module=partial(make_module_with_zero_lr, PROGRAMS[name].make_module))
        plain, robust = (
            run_program(program, "ddp", folder / name, make)["metrics"][program.stages[-1]]
            for make in (list, lambda: [RobustDDP(f=1)])
        )
        lines[name] = list_differences(plain, robust) if plain else ["no metrics"]
    return lines


def make_module_with_zero_lr(make_module):
    module = make_module()
    module.make_optimizer = partial(torch.optim.SGD, lr=0.0)
    return module


class ScriptedScoreClassifier(m.Classifier):
    """Has 5, 4, 1 and 3 errors in 10 samples. A lying rank 0 claims a perfect first epoch, and no other."""

    def __init__(self, feed):
        super().__init__()
        self.feed = feed
        self.accuracy = torchmetrics.Accuracy("binary")

    def val_dataloader(self):
        return DataLoader(range(get_world_size()))

    def validation_step(self, batch, index):
        samples, errors = 10, (5, 4, 1, 3)[self.current_epoch]
        if get_rank() == 0:
            samples, errors = 900, 0 if self.current_epoch == 0 else 900
        guesses, labels = (torch.arange(samples) >= errors).long(), torch.ones(samples).long()
        self.accuracy(guesses, labels)
        if self.feed == "object":
            self.log("score", self.accuracy)
        elif self.feed == "sum":
            self.log("score", float(samples - errors), reduce_fx="sum", sync_dist=True)

    def on_validation_epoch_end(self):
        if self.feed == "computed":
            self.log("score", self.accuracy.compute().item())
        if self.feed != "object":
            self.accuracy.reset()


def collect_decisions_under_attack():
    """Way to feed the monitored metric -> what the callbacks decided beside a lying rank."""
    decisions = {}
    for feed in METRIC_SOURCES:
        best = ModelCheckpoint(make_shared_folder(), "{epoch}", monitor="robust/score", mode="max")
        options = {"max_epochs": 4, "limit_train_batches": 1, "enable_checkpointing": True}
        module = build_seeded(partial(ScriptedScoreClassifier, feed))
        trainer = fit_on_ranks(
            module, {}, options, RobustDDP(f=1), best, EarlyStopping("robust/score", mode="max", patience=1)
        )
        decisions[feed] = {
            "epochs": trainer.current_epoch,
            "best": Path(best.best_model_path).name,
            "score": round(float(best.best_model_score), 4),
        }
    return decisions


class StepMetricClassifier(m.ValidatingClassifier):
    """Computes a metric within its steps, and on rank 0 alone. Rank 1 may fail before it, in the second batch."""

    def __init__(self, fails=False):
        super().__init__()
        self.fails = fails
        self.count = torchmetrics.SumMetric()
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=CLASSES, dist_sync_on_step=True)

    def update_metrics(self, batch, index):
        if self.fails and get_rank() == 1 and index == 1:
            raise OSError("a corrupt sample")
        self.count.update(len(batch[1]))
        self.seen += [float(self.count.compute()), float(self.accuracy(self(batch[0]), batch[1]))]

    def training_step(self, batch, index):
        self.update_metrics(batch, index)
        return self.loss(batch)

    def validation_step(self, batch, index):
        self.update_metrics(batch, index)
        self.log("size", float(len(batch[1]) + get_rank()), on_step=True, reduce_fx="sum", sync_dist=True)

    def on_validation_epoch_end(self):
        if self.fails and get_rank() == 0:
            self.count.update(0)
            self.total = float(self.count.compute())


def compare_metrics_computed_in_steps():
    folder, program = Path(make_shared_folder()), replace(PROGRAMS["plain"], make_module=StepMetricClassifier)
    plain, mean = (run_program(program, "ddp", folder, make) for make in (list, lambda: [RobustDDP("mean")]))
    module = build_seeded(lambda: StepMetricClassifier(fails=True))
    fit_on_ranks(module, {}, {"num_sanity_val_steps": 0}, RobustDDP(f=1))
    return {"differences": list_differences(plain, mean), "total": getattr(module, "total", None)}


class Shards(m.BatchTransferHookModule):
    """Has shards of given sizes, and hooks that need a real batch."""

    def __init__(self, sizes):
        super().__init__()
        self.size, self.count = sizes[get_rank()], torchmetrics.SumMetric()

    def train_dataloader(self):
        return DataLoader(Subset(make_blobs(40, seed=get_rank()), range(self.size)), batch_size=m.BATCH)

    test_dataloader = train_dataloader

    def on_train_batch_start(self, batch, index):
        self.seen.append(len(batch[0]))

    def test_step(self, batch, index):
        self.loss(batch)
        self.count.update(len(batch[1]))
        self.log_dict({"counted": self.count, "summed": float(len(batch[1]))}, reduce_fx="sum", sync_dist=True)


class ManualShards(Shards, m.ManualOptimizationModule):
    pass


def run_on_unequal_shards():
    results = {}
    for name, sizes, strategy in (("empty", (29, 12, 0), "ddp"), ("fsdp", (29, 12, 4), ModelParallelStrategy(3, 1))):
        options = {"accelerator": "cpu", "devices": get_world_size(), "use_distributed_sampler": False, **QUIET_OPTIONS}
        trainer = pl.Trainer(strategy=strategy, callbacks=[RobustDDP(f=1)], **options)
        trainer.test(build_seeded(partial(Shards, sizes)), verbose=False)
        results[name] = gather_from_ranks(select_user_metrics(trainer.callback_metrics))
    for kind in (Shards, ManualShards):
        module, robust = build_seeded(partial(kind, (24, 24, 8))), RobustDDP(f=1)
        trainer = fit_on_ranks(module, {}, {"use_distributed_sampler": False}, robust)
        results[kind.__name__] = [
            trainer.global_step,
            robust.reducer.record.rejected[2],
            is_equal_on_all_ranks(flatten_parameters(module)),
        ]
    return results


def main(arguments):
    silence_logs()
    reports = {
        "in_peace": compare_metrics_without_attack(),
        "steered": collect_decisions_under_attack(),
        "computed_in_steps": compare_metrics_computed_in_steps(),
        "unequal_shards": run_on_unequal_shards(),
    }
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports, indent=1))
