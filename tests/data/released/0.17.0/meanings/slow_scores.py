"""Test scores on three ranks, of which the last has the hard samples."""

import torch
from torchmetrics import MeanAbsoluteError, SumMetric
from torchmetrics.classification import MulticlassRecall
from torchmetrics.wrappers import ClasswiseWrapper

from byzflow_lightning import RobustDDP

from .lightning_tools import Slope, make_loader, make_trainer
from .tools import program, run_on_ranks

ERRORS = [1.0, 1.1, 30.0]


class Scored(Slope):
    def __init__(self):
        super().__init__()
        self.error = MeanAbsoluteError()
        self.total = SumMetric()
        self.recalls = ClasswiseWrapper(MulticlassRecall(2, average=None))

    def test_step(self, batch, index):
        self.error.update(batch, 0 * batch)
        self.total.update(batch)
        self.recalls.update((torch.arange(20) > 6 + self.global_rank).long(), torch.arange(20) // 10)

    def on_test_epoch_end(self):
        self.log_dict({"error": self.error, "total": self.total, **self.recalls.compute()})


def compute_scores(aggregator):
    def evaluate(rank):
        ranks = {"strategy": "ddp", "devices": 3, "use_distributed_sampler": False}
        trainer = make_trainer(callbacks=[RobustDDP(aggregator, f=1)], **ranks)
        return trainer.test(Scored(), make_loader([ERRORS[rank]] * 2), verbose=False)[0]

    return {"ranks": run_on_ranks(evaluate)}


@program
def auto_keeps_the_rank_with_the_hard_samples():
    return compute_scores("auto")
