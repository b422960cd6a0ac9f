"""The GPU of the tests, and the comparison of its results with those of the CPU."""

from importlib import import_module

import pytest
import torch
from torch import nn

from tests.second_device import DEVICE, SIMULATED_DEVICE

GPU = torch.device(DEVICE, 0)
needs_simulation = pytest.mark.skipif(DEVICE != SIMULATED_DEVICE, reason="needs the simulated device")


class LstmClassifier(nn.Module):
    """Reads each feature as one step of a sequence. It flattens its weights, as torch's warning advises."""

    def __init__(self, classes=3):
        super().__init__()
        torch.manual_seed(0)
        self.lstm, self.head = nn.LSTM(1, 4, batch_first=True), nn.Linear(4, classes)

    def forward(self, x):
        self.lstm.flatten_parameters()
        return self.head(self.lstm(x[:, :2, None])[0][:, -1])


def refuse_float64():
    return import_module("tests.second_device.device").refuse_float64()


def assert_close(actual, expected):
    """Compare nested tensors and numbers, up to the rounding of float32."""
    torch.testing.assert_close(actual, expected, rtol=1e-3, atol=1e-4, check_device=False)
