"""Healthy ranks with masked samples, and a callback that is copied."""

import pickle

import torch

from byzflow_lightning import RobustDDP

from .lightning_tools import Slope
from .slow_ranks import collect_figures, fit
from .tools import program


class Masked(Slope):
    """All labels of rank 0's first batch are masked, which gives a NaN loss with a zero gradient."""

    def training_step(self, batch, index):
        if self.global_rank == 0 and index == 0:
            return torch.nn.functional.cross_entropy(self.w * batch, torch.full([len(batch)], -100))
        return self(batch)


class Skipping(Slope):
    def training_step(self, batch, index):
        return None if self.global_rank == 0 and index == 0 else self(batch)


@program
def an_empty_micro_batch_keeps_the_gradient_of_its_rank():
    def train(rank):
        modules = {"healthy": Slope(), "masked": Masked(), "skipped": Skipping()}
        return {
            name: fit(module, RobustDDP("monitored_mean", f=1), rank + 1.0, accumulate_grad_batches=2)
            for name, module in modules.items()
        }

    return collect_figures(train)


@program
def a_callback_that_was_pickled_after_fit_trains_again():
    def train(rank):
        callback = RobustDDP("median", f=1)
        first = fit(Slope(), callback, rank + 1.0)
        return {"first": first, "copy": fit(Slope(), pickle.loads(pickle.dumps(callback)), rank + 1.0)}

    return collect_figures(train)
