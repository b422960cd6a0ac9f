"""An LSTM as with cuDNN: `flatten_parameters` gives its weights new memory."""

import torch
from torch import nn

from tests.second_device import SIMULATED_DEVICE


def _add_bias(gates, bias):
    return gates if bias is None else gates + bias


def _run_lstm_cell(input_gates, hidden_gates, cell, input_bias=None, hidden_bias=None):
    gates = _add_bias(input_gates, input_bias) + _add_bias(hidden_gates, hidden_bias)
    enter, forget, candidate, leave = gates.chunk(4, 1)
    cell = forget.sigmoid() * cell + enter.sigmoid() * candidate.tanh()
    return leave.sigmoid() * cell.tanh(), cell, gates


@torch.no_grad()
def _flatten_parameters(layer):
    weights = layer._flat_weights
    if all(isinstance(weight, torch.Tensor) and weight.device.type == SIMULATED_DEVICE for weight in weights):
        parts = torch.cat([weight.flatten() for weight in weights]).split([weight.numel() for weight in weights])
        for weight, part in zip(weights, parts, strict=True):
            weight.set_(part.view_as(weight))


def register_lstm_kernels(kernels):
    for key in ("PrivateUse1", "AutogradPrivateUse1"):
        kernels.impl("_thnn_fused_lstm_cell", _run_lstm_cell, key)
    nn.RNNBase.flatten_parameters = _flatten_parameters
