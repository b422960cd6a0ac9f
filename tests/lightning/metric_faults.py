"""Run by three ranks: totals, late metrics and stateful ones, beside an excluded or broken rank 2."""

import json
import logging
import math
from logging.handlers import BufferingHandler
from pathlib import Path

import lightning.pytorch as pl
import torch
import torchmetrics as tm
from lightning.pytorch.demos.boring_classes import BoringModel

from byzflow_lightning import RobustDDP
from tests.lightning.metric_parity import Monitor
from tests.lightning.rank_training import QUIET_OPTIONS, get_rank
from tests.lightning.ranks import silence_logs

LATE_HOOKS = ["on_fit_start", "on_train_epoch_start", "on_validation_epoch_start", "validation_step"]
ZERO = torch.zeros(1)


def run_stage(module, stage, *callbacks):
    """Return the metrics of a short run, and its log."""
    handler = BufferingHandler(1000)
    logging.getLogger("byzflow_lightning").addHandler(handler)
    limits = {"limit_train_batches": 3, "limit_val_batches": 1, "limit_test_batches": 1}
    options = QUIET_OPTIONS | limits | {"max_epochs": 2, "num_sanity_val_steps": 0}
    trainer = pl.Trainer(accelerator="cpu", devices=3, strategy="ddp", callbacks=list(callbacks), **options)
    if stage == "fit":
        trainer.fit(module)
    else:
        trainer.test(module, verbose=False)
    logging.getLogger("byzflow_lightning").removeHandler(handler)
    metrics = {name: float(value) for name, value in trainer.callback_metrics.items() if "robust/" not in name}
    return metrics | {"log": "\n".join(record.getMessage() for record in handler.buffer)}


class Errors(BoringModel):
    """The ranks' errors are 1, 3 and `last_error`."""

    def __init__(self, last_error):
        super().__init__()
        self.error = torch.tensor([[1.0, 3.0, last_error][get_rank()]])
        self.scores = torch.nn.ModuleDict({"mean": tm.MeanAbsoluteError(), "summed score": tm.MinkowskiDistance(1)})
        self.total = tm.SumMetric()

    def validation_step(self, batch, index):
        for score in self.scores.values():
            score.update(self.error, ZERO)
        self.total.update(self.error)
        self.log_dict({**self.scores, "total": self.total})
        for reduction in ("mean", "sum", "max"):
            self.log(f"logged {reduction}", self.error[0], reduce_fx=reduction, sync_dist=True)

    test_step = validation_step


class LateMetrics(BoringModel):
    """Makes a new metric in each call of some hooks. Rank 2 has NaN."""

    def __init__(self):
        super().__init__()
        self.late = torch.nn.ModuleDict()

    def on_fit_start(self):
        self.late["on_fit_start"] = tm.MeanAbsoluteError()

    def on_train_epoch_start(self):
        self.late["on_train_epoch_start"] = tm.MeanAbsoluteError()

    def on_validation_epoch_start(self):
        self.late["on_validation_epoch_start"] = tm.MeanAbsoluteError()

    def validation_step(self, batch, index):
        self.late["validation_step"] = tm.MeanAbsoluteError()
        for hook, metric in self.late.items():
            metric.update(torch.tensor([math.nan if get_rank() == 2 else 1.0]), ZERO)
            self.log(hook, metric.compute())


class FirstMetricInStep(BoringModel):
    """Computes its first metric from the second step on. Rank 2 fails in the third step, before it computes."""

    def training_step(self, batch, index):
        if self.global_step == 1:
            self.total = tm.SumMetric()
        if (self.global_step, get_rank()) == (2, 2):
            raise ValueError("unreadable")
        if self.global_step:
            self.total.update(1)
            self.log("total", self.total.compute())
        return super().training_step(batch, index)


class Records(tm.MeanAbsoluteError):
    """Keeps its results in several ways, and draws a random number."""

    def __init__(self):
        super().__init__()
        self.lowest = math.inf
        self.results = []
        self.sum_of_results = torch.zeros(())
        self.highest = tm.MaxMetric()

    def compute(self):
        error = self.sum_abs_error.sum() / self.total
        self.lowest = min(self.lowest, float(error))
        self.results.append(float(error))
        self.sum_of_results += error
        self.highest.update(error)
        self.draw = torch.rand(())
        return self.highest.compute()


class Recorder(BoringModel):
    def __init__(self):
        super().__init__()
        self.error = Records()

    def test_step(self, batch, index):
        torch.manual_seed(0)
        self.error.update(torch.tensor([1.0 + get_rank()]), ZERO)
        self.log("highest", self.error.compute())
        self.log_dict({name: getattr(self.error, name) for name in ("lowest", "sum_of_results", "draw")})
        self.log("calls", len(self.error.results))


def main(arguments):
    silence_logs()
    logging.getLogger("byzflow_lightning").setLevel(logging.WARNING)

    def run_with_auto(module, stage, *callbacks, excluded=(2,)):
        return run_stage(module, stage, RobustDDP("auto", f=1, exclude_ranks=excluded), *callbacks)

    report = {
        "excluded in fit": run_with_auto(Errors(50.0), "fit", Monitor("total"), Monitor("logged sum")),
        "NaN in fit": run_with_auto(Errors(math.nan), "fit", excluded=()),
        "excluded in test": run_with_auto(Errors(50.0), "test"),
        "long tail in test": run_with_auto(Errors(1e12), "test", excluded=()),
        "late": run_with_auto(LateMetrics(), "fit", excluded=()),
        "first in step": run_with_auto(FirstMetricInStep(), "fit", excluded=()),
        "records, plain": run_stage(Recorder(), "test"),
        "records, auto": run_with_auto(Recorder(), "test", excluded=()),
        "records, median": run_stage(Recorder(), "test", RobustDDP("median", f=1)),
    }
    report["hooks left"] = len(torch.nn.modules.module._global_module_registration_hooks)
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(report))
