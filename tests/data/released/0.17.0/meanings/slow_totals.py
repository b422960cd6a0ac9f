"""Metrics on three ranks, of which the last is excluded."""

import math

from torchmetrics import MeanAbsoluteError, SumMetric

from byzflow_lightning import RobustDDP

from .lightning_tools import Slope, make_loader, make_trainer
from .tools import program, run_on_ranks


class Scored(Slope):
    def __init__(self):
        super().__init__()
        self.error = MeanAbsoluteError()

    def on_fit_start(self):
        self.total = SumMetric()

    def validation_step(self, batch, index):
        self.total.update(batch)
        self.log("total", self.total)
        self.test_step(batch, index)

    def test_step(self, batch, index):
        self.error.update(batch, 0 * batch)
        self.log("error", self.error)


def compute_metrics(stage, last_error):
    def evaluate(rank):
        options = {"strategy": "ddp", "devices": 3, "use_distributed_sampler": False, "max_epochs": 1}
        trainer = make_trainer(callbacks=[RobustDDP("auto", f=1, exclude_ranks=[2])], **options)
        loader = make_loader([[1.0, 3.0, last_error][rank]])
        if stage == "fit":
            trainer.fit(Scored(), make_loader([1.0]), loader)
        else:
            trainer.test(Scored(), loader, verbose=False)
        return {name: float(value) for name, value in trainer.callback_metrics.items() if "/" not in name}

    return {"ranks": run_on_ranks(evaluate)}


@program
def a_total_keeps_its_scale():
    return compute_metrics("fit", math.nan)


@program
def a_test_leaves_out_its_implausible_values():
    return compute_metrics("test", 1e12)
