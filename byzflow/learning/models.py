"""Models by name, for configurations. Equal seeds give equal weights."""

import math
from collections.abc import Callable, Sequence

import torch
from torch import nn

from byzflow.common.randomness import seed_global_rngs
from byzflow.errors import ModelError, SpecError, suggest_names
from byzflow.layout import create_on_cpu
from byzflow.learning.linear_solver import LINEAR
from byzflow.learning.own_layers import ChannelsLast, PaddedShortcut, Residual
from byzflow.operators import seeded


def make_model(name: str, shape: tuple[int, ...], classes: int, seed: int = 0) -> nn.Sequential:
    """Build a model such as "softmax", "mlp" or "cnn" that maps inputs of this shape to (batch, classes) logits.

    The initial weights depend on the seed alone. Raises SpecError for an unknown name, and ModelError for a bad shape.
    """
    if name not in MODELS:
        raise SpecError(f"unknown model {name!r}; {suggest_names(name, MODELS)}")
    if classes < 1 or not shape or min(shape) < 1:
        raise ModelError(f"model {name} needs samples of a shape and one class at least, got {shape} and {classes}")
    with seed_global_rngs(seed):
        module = create_on_cpu(MODELS[name])(shape, classes)  # a GPU draws other numbers
    return module.to(torch.get_default_device())


def softmax(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return one linear layer that starts at zero. With cross entropy the problem is convex."""
    linear = nn.Linear(math.prod(shape), classes)
    nn.init.zeros_(linear.weight)
    nn.init.zeros_(linear.bias)
    return nn.Sequential(nn.Flatten(), linear)


def mlp(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return a network with one hidden layer of 64 units and ReLU."""
    return nn.Sequential(nn.Flatten(), nn.Linear(math.prod(shape), 64), nn.ReLU(), nn.Linear(64, classes))


def cnn(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return two convolutions with max pooling and a linear layer. The shape is (channels, h, w) with h, w >= 4."""
    channels, height, width = _require_images("cnn", shape, 4)
    return nn.Sequential(
        nn.Conv2d(channels, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(32 * (height // 4) * (width // 4), classes),
    )  # fmt: skip


def fc_mnist(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return ByzFL's network with one hidden layer of 100 units and ReLU."""
    return nn.Sequential(nn.Flatten(), nn.Linear(math.prod(shape), 100), nn.ReLU(), nn.Linear(100, classes))


def cnn_mnist(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return ByzFL's network for MNIST, which has 431,080 parameters there."""
    channels, height, width = _require_images("cnn_mnist", shape, 16)
    pixels = ((height - 12) // 4) * ((width - 12) // 4)
    # ReLU after the pooling gives the same values as before it, and has a quarter of the work.
    return nn.Sequential(
        ChannelsLast(),
        nn.Conv2d(channels, 20, 5), nn.MaxPool2d(2), nn.ReLU(),
        nn.Conv2d(20, 50, 5), nn.MaxPool2d(2), nn.ReLU(),
        nn.Flatten(), nn.Linear(50 * pixels, 500), nn.ReLU(), nn.Linear(500, classes),
    )  # fmt: skip


def cnn_cifar(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return ByzFL's network for CIFAR-10: three convolutions and three linear layers."""
    channels, height, width = _require_images("cnn_cifar", shape, 8)
    pixels = (height // 8) * (width // 8)
    return nn.Sequential(
        ChannelsLast(),
        nn.Conv2d(channels, 20, 5, padding=2), nn.MaxPool2d(2), nn.ReLU(),
        nn.Conv2d(20, 100, 5, padding=2), nn.MaxPool2d(2), nn.ReLU(),
        nn.Conv2d(100, 200, 5, padding=2), nn.MaxPool2d(2), nn.ReLU(),
        nn.Flatten(), nn.Linear(200 * pixels, 512), nn.ReLU(), nn.Linear(512, 256), nn.ReLU(), nn.Linear(256, classes),
    )  # fmt: skip


def cnn_dropout(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return the network of Karimireddy et al., ICLR 2022, which has 1,199,882 parameters on MNIST."""
    channels, height, width = _require_images("cnn_dropout", shape, 6)
    pixels = ((height - 4) // 2) * ((width - 4) // 2)
    return nn.Sequential(
        ChannelsLast(),
        nn.Conv2d(channels, 32, 3), nn.ReLU(inplace=True), nn.Conv2d(32, 64, 3), nn.MaxPool2d(2), nn.Dropout2d(0.25),
        nn.Flatten(), nn.Linear(64 * pixels, 128), nn.ReLU(), nn.Dropout(0.5), nn.Linear(128, classes),
    )  # fmt: skip


def resnet18(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return ResNet-18 for small images: its first convolution is 3 x 3, and no pooling follows."""
    channels, _, _ = _require_images("resnet18", shape, 9)  # BatchNorm needs several pixels in the last stage
    return _make_resnet(channels, (64, 128, 256, 512), 2, _make_projection, classes)


def resnet20(shape: tuple[int, ...], classes: int) -> nn.Sequential:
    """Return the ResNet-20 of He et al., 2016, section 4.2. Its shortcuts have no weights."""
    channels, _, _ = _require_images("resnet20", shape, 5)
    return _make_resnet(channels, (16, 32, 64), 3, _make_padded_shortcut, classes)


def _make_resnet(
    channels: int, widths: Sequence[int], blocks: int, make_shortcut: Callable[[int, int], nn.Module], classes: int
) -> nn.Sequential:
    """Return stages of these widths, each of `blocks` basic blocks. A wider stage halves height and width."""
    layers = [ChannelsLast(), *_make_convolution(channels, widths[0], 3, 1), nn.ReLU()]
    channels = widths[0]
    for width in widths:
        for _ in range(blocks):
            stride = 1 if width == channels else 2
            first = _make_convolution(channels, width, 3, stride)
            body = nn.Sequential(*first, nn.ReLU(), *_make_convolution(width, width, 3, 1))
            shortcut = nn.Identity() if stride == 1 else make_shortcut(channels, width)
            layers += [Residual(body, shortcut), nn.ReLU()]
            channels = width
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, classes))


def _make_convolution(channels: int, width: int, kernel: int, stride: int) -> list[nn.Module]:
    return [nn.Conv2d(channels, width, kernel, stride, kernel // 2, bias=False), nn.BatchNorm2d(width)]


def _make_projection(channels: int, width: int) -> nn.Module:
    return nn.Sequential(*_make_convolution(channels, width, 1, 2))


def _make_padded_shortcut(channels: int, width: int) -> nn.Module:
    return PaddedShortcut((width - channels) // 2)


def _require_images(name: str, shape: tuple[int, ...], side: int) -> tuple[int, ...]:
    """Return the shape. Raises ModelError unless it is of images with at least `side` pixels in each direction."""
    if len(shape) != 3 or min(shape[1:]) < side:
        raise ModelError(f"model {name} needs images (channels, height, width) of {side} x {side} or more, got {shape}")
    return shape


@torch.no_grad()
def draw_normal_parameters(module: nn.Module, deviation: float, seed: int) -> None:
    """Replace all trained parameters of a module by normal numbers with mean 0."""
    generator = seeded(seed, "initial weights", 0)
    for parameter in module.parameters():
        if parameter.requires_grad:
            parameter.copy_(torch.randn(parameter.shape, generator=generator, device="cpu") * deviation)


MODELS: dict[str, Callable[[tuple[int, ...], int], nn.Sequential]] = {
    "softmax": softmax,
    "mlp": mlp,
    "cnn": cnn,
    "fc_mnist": fc_mnist,
    "cnn_mnist": cnn_mnist,
    "cnn_cifar": cnn_cifar,
    "cnn_dropout": cnn_dropout,
    "resnet18": resnet18,
    "resnet20": resnet20,
    LINEAR: softmax,  # a configuration trains it in another way
}
