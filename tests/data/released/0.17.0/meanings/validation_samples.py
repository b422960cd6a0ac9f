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


@program
def rows_that_interact_stay_in_their_batches():
    def compare_pairs(outputs, grades):
        return (nn.functional.softplus(outputs.T - outputs) * (grades[:, None] > grades)).mean()

    queries = [(torch.arange(4.0)[:, None] - 5 * level, torch.arange(4) + level) for level in range(3)]
    loss = byzflow.ValidationLoss(nn.Linear(1, 1, bias=False), queries, compare_pairs)
    return {"loss": loss({"weight": torch.ones(1, 1)})}


@program
def a_frozen_norm_keeps_its_statistics():
    norm = nn.BatchNorm1d(1).requires_grad_(False).eval()
    loss = byzflow.ValidationLoss(norm, (INPUTS[::20], INPUTS[::20, 0] + 1), nn.MSELoss())
    return {"loss": loss({"weight": torch.ones(1), "bias": torch.zeros(1)})}
