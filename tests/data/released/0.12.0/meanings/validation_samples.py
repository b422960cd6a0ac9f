"""The samples that `ValidationLoss` keeps, and how it weights them."""

import torch
from torch import nn

import byzflow

from .tools import program

LABELS = torch.arange(3).repeat_interleave(torch.tensor([800, 198, 2]))
INPUTS = LABELS[:, None].float()


@program
def classes_keep_their_shares_and_weights():
    criterion = nn.CrossEntropyLoss(torch.tensor([1.0, 4.0, 9.0]))
    loss = byzflow.ValidationLoss(nn.Linear(1, 3, bias=False), (INPUTS, LABELS), criterion)
    return {"loss": loss({"weight": torch.arange(3.0)[:, None]})}


@program
def local_statistics_are_those_of_the_batch():
    loss = byzflow.ValidationLoss(nn.BatchNorm1d(1), (INPUTS[::20], INPUTS[::20, 0]), nn.MSELoss())
    return {"loss": loss({"weight": torch.ones(1), "bias": torch.zeros(1)})}
