"""A model with buffers."""

from torch import nn


def make():
    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2))
