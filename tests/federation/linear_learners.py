"""Learner nodes with a linear model on random data of three classes."""

from copy import deepcopy

import torch
from torch import nn

from byzflow.federation import LearnerNode


def make_linear_learners(count: int) -> list[LearnerNode]:
    torch.manual_seed(0)
    model, x = nn.Linear(4, 3), torch.randn(60 * count, 4)
    parts = zip(x.split(60), x[:, :3].argmax(1).split(60), strict=True)
    return [LearnerNode(deepcopy(model), part, lr=0.5, test=(x, x[:, :3].argmax(1))) for part in parts]
