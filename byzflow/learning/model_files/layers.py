"""The layers of an `nn.Sequential` as plain data, so that a model's file can be loaded without its code."""

import json
from typing import Any

import torch
from torch import nn

from byzflow.common import torch_internals
from byzflow.errors import ModelError, format_error
from byzflow.learning.own_layers import OWN_LAYERS, Residual

_CONVOLUTION = "in_channels out_channels kernel_size stride padding dilation groups bias padding_mode"
_BATCH_NORM = "num_features eps momentum affine track_running_stats"
ARGUMENTS = {
    "Linear": "in_features out_features bias",
    "Conv1d": _CONVOLUTION,
    "Conv2d": _CONVOLUTION,
    "MaxPool1d": "kernel_size stride padding dilation ceil_mode",
    "MaxPool2d": "kernel_size stride padding dilation ceil_mode",
    "AvgPool2d": "kernel_size stride padding ceil_mode count_include_pad divisor_override",
    "AdaptiveAvgPool2d": "output_size",
    "BatchNorm1d": _BATCH_NORM,
    "BatchNorm2d": _BATCH_NORM,
    "GroupNorm": "num_groups num_channels eps affine",
    "LayerNorm": "normalized_shape eps elementwise_affine bias",
    "Flatten": "start_dim end_dim",
    "Dropout": "p",
    "Dropout2d": "p",
    "LeakyReLU": "negative_slope",
    "ELU": "alpha",
    "GELU": "approximate",
    "LogSoftmax": "dim",
    **dict.fromkeys(("ReLU", "SiLU", "Tanh", "Sigmoid", "Identity"), ""),
    "PaddedShortcut": "padding",
    "ChannelsLast": "",
}
"""The layers of torch and of byzflow that a file may name, with the arguments that decide their results."""


def describe_layers(module: nn.Module) -> str | None:
    """Return the layers as JSON; None unless the module is an `nn.Sequential` of known layers without hooks."""
    try:
        return json.dumps(_describe_layer(module))
    except ModelError, TypeError:
        return None


def build_layers(text: str) -> nn.Module:
    """Return the module of `describe_layers`, without memory for its arrays. Raises ModelError for other text."""
    try:
        with torch.device("meta"):
            return _build_layer(json.loads(text))
    except (ValueError, TypeError, LookupError, AttributeError, RuntimeError, ArithmeticError) as error:
        raise ModelError(f"malformed layers: {format_error(error):.200}") from None


def _find_class(kind: str) -> Any:
    return OWN_LAYERS.get(kind) or getattr(nn, kind, None)


def _describe_layer(module: nn.Module) -> list[Any]:
    kind = type(module).__name__
    if type(module) is not _find_class(kind) or torch_internals.has_forward_hooks(module):
        raise ModelError(f"{kind} needs its code")
    if isinstance(module, nn.Sequential | Residual):
        children = torch_internals.get_children(module)
        return [kind, {name: _describe_layer(layer) for name, layer in children.items() if layer is not None}]
    if kind not in ARGUMENTS:
        raise ModelError(f"{kind} needs its code")
    names = ARGUMENTS[kind].split()
    return [kind, {name: module.bias is not None if name == "bias" else getattr(module, name) for name in names}]


def _build_layer(layer: list[Any]) -> nn.Module:
    kind, content = layer
    if kind == "Sequential":
        sequence = nn.Sequential()
        for name, child in content.items():
            sequence.add_module(name, _build_layer(child))
        return sequence
    if kind == "Residual":
        return Residual(_build_layer(content["body"]), _build_layer(content["shortcut"]))
    values = {name: content[name] for name in ARGUMENTS[kind].split()}
    module: nn.Module = _find_class(kind)(**{k: tuple(v) if isinstance(v, list) else v for k, v in values.items()})
    return module
