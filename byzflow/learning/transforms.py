"""Changes of the inputs: standardisation of all samples, and random crops and flips of training batches."""

from dataclasses import dataclass

import torch
from torch import Tensor

from byzflow.errors import DataError

CROP_PADDING = 4  # pixels on each side, as in He et al., 2016
MOMENT_DIGITS = 6  # later digits may differ between machines
CHUNK_NUMBERS = 1 << 22
Moments = tuple[tuple[float, ...], tuple[float, ...]]
"""The means and the standard deviations: one of each, or one for each channel."""


def compute_moments(x: Tensor) -> Moments:
    """Return the moments of each channel of samples (n, channels, ...). A constant channel has the deviation 1."""
    chunks = torch.split(x.reshape(*x.shape[:2], -1), max(1, CHUNK_NUMBERS // x[0].numel()))
    count = x.numel() // x.shape[1]
    means = torch.stack([chunk.double().sum((0, 2)) for chunk in chunks]).sum(0) / count
    squares = torch.stack([(chunk - means[:, None]).square().sum((0, 2)) for chunk in chunks]).sum(0)
    deviations = (squares / count).sqrt()
    deviations[deviations == 0] = 1.0
    return _round_moments(means), _round_moments(deviations)


def _round_moments(values: Tensor) -> tuple[float, ...]:
    return tuple(float(f"{value:.{MOMENT_DIGITS}g}") for value in values.tolist())


def standardize(x: Tensor, moments: Moments) -> Tensor:
    """Return (x - mean) / deviation of samples (n, channels, ...). Raises DataError for another number of channels."""
    channels = x.shape[1] if x.ndim > 1 else 1
    for values in moments:
        if len(values) not in (1, channels):
            raise DataError(f"the samples have {channels} channels, got {len(values)} numbers: give one for each")
    means, deviations = (x.new_tensor(values).view(-1, *[1] * (x.ndim - 2)) for values in moments)
    return (x - means).div_(deviations)


@dataclass(frozen=True, eq=False)
class Augmentation:
    """Random changes of a batch of images (n, channels, height, width), drawn for each image.

    `crop` shifts an image by up to `CROP_PADDING` pixels in each direction. The new pixels have the value `black`,
    (channels, 1, 1). `flip` mirrors half of the images from left to right.
    """

    crop: bool
    flip: bool
    black: Tensor

    def __call__(self, x: Tensor, generator: torch.Generator) -> Tensor:
        """Return the changed images. `generator` is of the CPU, so that all devices get the same batches."""
        if self.crop:
            x = self._crop(x, generator)
        if self.flip:
            is_flipped = torch.rand(len(x), 1, 1, 1, generator=generator, device="cpu") < 0.5
            x = torch.where(is_flipped.to(x.device), x.flip(3), x)
        return x

    def _crop(self, x: Tensor, generator: torch.Generator) -> Tensor:
        count, channels, height, width = x.shape
        padded = x.new_empty(count, channels, height + 2 * CROP_PADDING, width + 2 * CROP_PADDING)
        padded.copy_(self.black)
        padded[:, :, CROP_PADDING:-CROP_PADDING, CROP_PADDING:-CROP_PADDING] = x
        corners = torch.randint(2 * CROP_PADDING + 1, (count, 2), generator=generator, device="cpu")
        crops = []
        for image, (top, left) in zip(padded, corners.tolist(), strict=True):
            crops.append(image[:, top : top + height, left : left + width])
        return torch.stack(crops)
