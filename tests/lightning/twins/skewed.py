"""Run by three ranks: metrics and running statistics of skewed data, with plain DDP and with "auto"."""

import copy
import json
import logging
import pickle
from contextlib import contextmanager
from logging.handlers import BufferingHandler
from pathlib import Path

import lightning.pytorch as pl
import torch
import torchmetrics as tm
from lightning.pytorch.callbacks import EarlyStopping, LearningRateFinder, ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.nn.functional import cross_entropy, one_hot
from torch.utils.data import DataLoader, TensorDataset

from byzflow.common.torch_internals import allow_sync_batch_norm_on_cpu
from byzflow_lightning import RobustDDP, RobustReducer
from tests.lightning.rank_training import fit_on_ranks, get_rank, is_equal_on_all_ranks, make_shared_folder
from tests.lightning.ranks import silence_logs

CLASSES = 30
EPOCHS = 4
FAULTY_RANK = 2
INPUT_FAULTS = {
    "NaN": lambda x, step: x * torch.nan,
    "huge": lambda x, step: x * 1e15,
    "seldom huge": lambda x, step: x * 1e3 if step % 5 == 4 else x,
    "misscaled": lambda x, step: 3 * x,
    "one column": lambda x, step: x.index_fill(1, torch.tensor(5), 100.0),
}


def make_samples(count, seed):
    """Return long-tailed classes. Without shuffling, only rank 0 gets the class 0."""
    generator = torch.Generator().manual_seed(seed)
    labels = 1 + torch.multinomial(1 / torch.arange(1.0, CLASSES), count, True, generator=generator)
    labels[::12] = 0
    return TensorDataset(4 * one_hot(labels, CLASSES) + torch.randn(count, CLASSES, generator=generator), labels)


class Classifier(pl.LightningModule):
    def __init__(self, fault=None, skips_step=False):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Linear(CLASSES, CLASSES)
        self.lr = 0.05
        self.fault = fault
        self.skips_step = skips_step
        self.output_keys = []

    def training_step(self, batch, index):
        if self.skips_step and (index, get_rank()) == (1, 0):
            raise torch.OutOfMemoryError("simulated")
        return {"loss": cross_entropy(self.net(batch[0]), batch[1]), "labels": batch[1]}

    def validation_step(self, batch, index):
        self.log("loss", cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

    def on_train_batch_end(self, outputs, batch, index):
        self.output_keys.append(sorted(outputs))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), self.lr)

    def train_dataloader(self):
        return DataLoader(make_samples(480, 1), 40, shuffle=True)

    def val_dataloader(self):
        return DataLoader(make_samples(600, 2), 100)


class ClassifierWithMetrics(Classifier):
    def __init__(self, fault=None):
        super().__init__(fault)
        self.auroc = tm.AUROC("binary")
        self.auroc_of_two = tm.AUROC("binary")
        self.mrr = tm.retrieval.RetrievalMRR()
        self.macro = tm.F1Score("multiclass", num_classes=CLASSES, average="macro")
        self.accuracy = tm.Accuracy("multiclass", num_classes=CLASSES)
        self.mean_loss = tm.MeanMetric()
        self.hits = tm.SumMetric()

    def validation_step(self, batch, index):
        if self.fault is not None and get_rank() == FAULTY_RANK:
            if self.fault == "absent":
                raise ValueError("unreadable")
            batch = batch[0] * torch.nan, batch[1]
        super().validation_step(batch, index)
        logits, labels = self.net(batch[0]), batch[1]
        scores = logits.softmax(1)
        self.auroc.update(scores[:, 0], labels == 0)
        self.auroc_of_two.update(scores[:, 9], (labels == 9) & (get_rank() > 0))  # one rank has no positives
        self.mrr.update(scores[:, 0], labels == 0, 25 * index + torch.arange(100) // 4)
        self.macro.update(logits, labels)
        self.accuracy.update(logits, labels)
        self.mean_loss.update(cross_entropy(logits, labels))
        self.hits.update((labels == 0).sum())
        self.log_dict({name: child for name, child in self.named_children() if child is not self.net})
        for reduction in ("mean", "sum", "max"):
            self.log(f"rare {reduction}", (scores[:, 0] * (labels == 0)).sum(), reduce_fx=reduction, sync_dist=True)

    def on_validation_epoch_end(self):
        self.log("derived", 100 * self.macro.compute())


@contextmanager
def capture_difference_warnings():
    """Yield a list, which finally holds the warnings of a difference from plain DDP."""
    handler, warnings = BufferingHandler(1000), []
    logging.getLogger("byzflow_lightning").addHandler(handler)
    yield warnings
    logging.getLogger("byzflow_lightning").removeHandler(handler)
    warnings += [record.getMessage() for record in handler.buffer if "plain DDP" in record.getMessage()]


def fit_and_collect_metrics(*callbacks, fault=None):
    """Return the last metrics and the decisions of a training that monitors nearly all of them."""
    best = ModelCheckpoint(make_shared_folder(), "{epoch}", monitor="auroc", mode="max")
    stoppers = [EarlyStopping("loss", patience=1), EarlyStopping("accuracy", patience=1, mode="max")]
    for name in ("mrr", "macro", "derived", "hits", "rare mean", "rare sum"):
        stoppers.append(EarlyStopping(name, patience=99))
    settings = {"max_epochs": EPOCHS, "enable_checkpointing": True}
    with capture_difference_warnings() as warnings:
        trainer = fit_on_ranks(ClassifierWithMetrics(fault), {}, settings, best, *stoppers, *callbacks)
    metrics = {name: float(value) for name, value in sorted(trainer.callback_metrics.items()) if "/" not in name}
    return {
        "metrics": metrics,
        "best": Path(best.best_model_path).name,
        "epochs": trainer.current_epoch,
        "ranks agree": is_equal_on_all_ranks(torch.tensor(list(metrics.values()))),
        "warnings": warnings,
    }


def make_skewed_features(step, reader):
    """Return a column of large scale, and 60 one-hot ones."""
    generator = torch.Generator().manual_seed(3 * step + reader)
    categories = torch.randint(60, (16,), generator=generator)
    return torch.cat([1e4 * torch.randn(16, 1, generator=generator), one_hot(categories, 60)], 1)


def compute_batch_norm_stats(reducer, fault=None, steps=range(50), norm=None):
    norm = norm or nn.BatchNorm1d(61)
    model = nn.parallel.DistributedDataParallel(norm)
    reducer.attach(model)
    for step in steps:
        rows = make_skewed_features(step, get_rank())
        if fault is not None and get_rank() == FAULTY_RANK:
            rows = INPUT_FAULTS[fault](rows, step)
        model.zero_grad()
        model(rows).sum().backward()
    assert is_equal_on_all_ranks(norm.running_mean, norm.running_var)
    return {"variances": norm.running_var.tolist(), "means": norm.running_mean.tolist()}


def resume_batch_norm_stats():
    norm = nn.BatchNorm1d(61)
    first, second = RobustReducer("auto", f=1), RobustReducer("auto", f=1)
    compute_batch_norm_stats(first, steps=range(45), norm=norm)
    second.load_state_dict(first.state_dict())
    return compute_batch_norm_stats(copy.deepcopy(second), steps=range(45, 50), norm=copy.deepcopy(norm))


class RareFlagModule(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.SyncBatchNorm(1)

    def forward(self, flags):
        return self.norm(flags)


def measure_rare_flag_variance(reducer):
    """In each step, one sample of one rank has the flag."""
    module = RareFlagModule()
    with allow_sync_batch_norm_on_cpu():
        model = nn.parallel.DistributedDataParallel(module)
    reducer.attach(model)
    for step in range(63):
        flags = torch.zeros(16, 1)
        flags[0] = step % 3 == get_rank()
        model.zero_grad()
        (0 * model(flags)).sum().backward()
    return float(module.norm.running_var)


def collect_batch_norm_reports():
    return {
        "auto": compute_batch_norm_stats(RobustReducer("auto", f=1)),
        "excluded": compute_batch_norm_stats(RobustReducer("auto", f=1, exclude_ranks=[FAULTY_RANK])),
        "select": compute_batch_norm_stats(RobustReducer("auto", f=1, buffers="select")),
        "named": compute_batch_norm_stats(RobustReducer("monitored_mean", f=1)),
        "flag": measure_rare_flag_variance(RobustReducer("auto", f=1)),
        "resumed": resume_batch_norm_stats(),
        **{fault: compute_batch_norm_stats(RobustReducer("auto", f=1), fault) for fault in INPUT_FAULTS},
    }


class DDPStrategySubclass(DDPStrategy):
    pass


class StepOutputRecorder(pl.Callback):
    def __init__(self):
        self.steps = []

    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        assert "loss" in outputs
        assert outputs.get("loss") is outputs["loss"]
        self.steps.append([len(outputs), float(outputs["loss"])])


def run_lr_finder_with_skipped_step():
    """Search a learning rate and train, with a skipped step in both. Then copy the Trainer."""
    module, reader = Classifier(skips_step=True), StepOutputRecorder()
    settings = {"limit_val_batches": 0, "strategy": DDPStrategySubclass(), "default_root_dir": make_shared_folder()}
    finder = LearningRateFinder(num_training_steps=6, update_attr=False)
    trainer = fit_on_ranks(module, {}, settings, finder, reader, RobustDDP("auto", f=1))
    settings = {
        "max_steps": 2,
        "num_sanity_val_steps": 0,
        "strategy": DDPStrategySubclass(),
    }  # only the search validates
    short = fit_on_ranks(Classifier(), {}, settings, finder, RobustDDP("auto", f=1))
    copied = pickle.loads(pickle.dumps(short))
    return {
        "module": module.output_keys,
        "callback": reader.steps,
        "steps": [trainer.global_step, short.global_step],
        "copy": [isinstance(copied.strategy, DDPStrategySubclass), copied.global_step],
    }


def collect_metric_report(setting, fault):
    logging.getLogger("byzflow_lightning").setLevel(logging.WARNING)
    callbacks = {
        "plain": [],
        "auto": [RobustDDP("auto", f=1)],
        "named": [RobustDDP("monitored_mean", f=1)],
        "excluded": [RobustDDP("auto", f=1, exclude_ranks=[FAULTY_RANK])],
    }
    return fit_and_collect_metrics(*callbacks[setting], fault=fault)


def main(arguments):
    silence_logs()
    logging.getLogger("byzflow_lightning").setLevel(logging.WARNING)
    file, part = arguments
    report = {
        "statistics": collect_batch_norm_reports,
        "hooks": run_lr_finder_with_skipped_step,
    }[part]()
    if get_rank() == 0:
        Path(file).write_text(json.dumps(report))
