"""Modules on three ranks that combine their gradients themselves, and healthy ones whose gradients are equal."""

from contextlib import nullcontext
from unittest import mock

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import byzflow
from byzflow.errors import SpecError
from byzflow_lightning import RobustDDP
from byzflow_lightning.reducer import equal_gradients
from tests.lightning.rank_training import fit_on_ranks, flatten_parameters, get_rank

RANKS, STEPS, WARM_UP = 3, 6, 10


def average(gradient):
    gradient = gradient.clone()
    dist.all_reduce(gradient)
    return gradient / RANKS


def gather_median(gradient):
    gradients = [torch.empty_like(gradient) for _ in range(RANKS)]
    dist.all_gather(gradients, gradient)
    return torch.stack(gradients).median(0).values


class OwnGradients(pl.LightningModule):
    """`case` tells what it does to its gradients. The ranks have other data, except in the cases of "same data"."""

    def __init__(self, case):
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.case = torch.nn.Linear(24, 1, bias=False), case
        self.automatic_optimization = case in ("surrogate loss", "same data", "same data and a liar")

    def train_dataloader(self):
        generator = torch.Generator().manual_seed(0 if "same data" in self.case else get_rank())
        return DataLoader(list(1 + torch.rand(STEPS, 8, 24, generator=generator)), batch_size=None)

    def compute_gradient(self, losses):
        weight = self.layer.weight
        if self.case == "Jacobian":
            return torch.vmap(lambda row: torch.autograd.grad(losses, weight, row)[0])(torch.eye(8)).mean(0)
        return torch.autograd.grad(losses.mean(), weight)[0]

    def training_step(self, batch, index):
        weight, losses = self.layer.weight, (self.layer(batch)[:, 0] - 10).square()
        average(losses.detach())  # as for a metric
        if self.case == "surrogate loss":
            return (weight * average(self.compute_gradient(losses))).sum()
        if self.automatic_optimization:
            return losses.mean()
        if self.case == "after backward":  # which has aggregated them
            self.manual_backward(losses.mean())
            weight.grad = average(weight.grad)
        else:
            changes = {"all_gather": gather_median, "signs": torch.sign, "nothing": torch.clone}
            is_warming_up = self.case == "after a warm-up" and self.global_step < WARM_UP
            change = torch.clone if is_warming_up else changes.get(self.case, average)
            weight.grad = change(self.compute_gradient(losses))
        self.optimizers().step()
        self.optimizers().zero_grad()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.001)


def gather_with_false_sum(own, *args, gather=equal_gradients.gather_on_host):
    return gather((own.view(-1, 3) + torch.tensor([0, 0, 7 * (get_rank() == 1)])).flatten(), *args)


def train(case, steps=STEPS, is_robust=True):
    """Return the refusal or the verdict, and the weights."""
    module, robust = OwnGradients(case), RobustDDP()
    options = {"max_steps": steps, "max_epochs": -1, "use_distributed_sampler": False}
    lie = mock.patch.object(equal_gradients, "gather_on_host", gather_with_false_sum)
    try:
        with lie if "liar" in case else nullcontext():
            fit_on_ranks(module, {}, options, *[robust][:is_robust])
    except SpecError as error:
        return f"refused in step {module.global_step}: {error}", None
    return str(byzflow.make_verdict(robust)) if is_robust and get_rank() == 0 else "", flatten_parameters(module)
