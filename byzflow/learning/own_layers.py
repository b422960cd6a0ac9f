"""The layers of byzflow's models that torch does not have. None has weights of its own, or draws random numbers."""

import torch
from torch import Tensor, nn


class Residual(nn.Module):
    """The sum of two branches with the same input."""

    def __init__(self, body: nn.Module, shortcut: nn.Module) -> None:
        super().__init__()
        self.body = body
        self.shortcut = shortcut

    def forward(self, x: Tensor) -> Tensor:
        total: Tensor = self.body(x) + self.shortcut(x)
        return total


class PaddedShortcut(nn.Module):
    """Takes every second pixel of images (n, channels, h, w), and adds `padding` channels of zeros on each side."""

    def __init__(self, padding: int) -> None:
        super().__init__()
        self.padding = padding

    def forward(self, x: Tensor) -> Tensor:
        return nn.functional.pad(x[:, :, ::2, ::2], (0, 0, 0, 0, self.padding, self.padding))


class ChannelsLast(nn.Module):
    """Returns the same images with the channels of a pixel side by side in memory. A CPU pools them much faster.

    Other devices keep their layout: on Apple's GPUs, torch 2.13 has a fault in BatchNorm2d with channels last.
    """

    def forward(self, x: Tensor) -> Tensor:
        if isinstance(x, Tensor) and not x.is_cpu:  # a proxy of torch.fx has no device
            return x
        return x.clone(memory_format=torch.channels_last)  # `contiguous` leaves images of one channel as they are


OWN_LAYERS: dict[str, type[nn.Module]] = {layer.__name__: layer for layer in (Residual, PaddedShortcut, ChannelsLast)}
