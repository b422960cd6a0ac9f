"""The changes that a configuration makes to the inputs: `data.standardize` and `training.augment`."""

from collections.abc import Mapping
from dataclasses import replace

import torch

from byzflow.config.config import Config
from byzflow.config.data import Pair
from byzflow.config.typed_file import prefix_errors
from byzflow.errors import SpecError
from byzflow.learning.datasets import Split
from byzflow.learning.partitions import OWN
from byzflow.learning.transforms import Augmentation, Moments, compute_moments, standardize


def find_moments(config: Config, split: Split) -> Moments | None:
    """Return the means and deviations that the file names, or those of the training samples; None without the key."""
    setting = config.data.standardize
    if setting is None:
        return None
    if isinstance(setting, tuple):
        return _as_tuple(setting[0]), _as_tuple(setting[1])
    if config.data.partition == OWN:
        raise SpecError(
            "data.standardize: no node knows the others' data: give mean and deviation, such as [0.5, 0.25]"
        )
    if not split.shape or not len(split.train_y):
        raise SpecError(
            "data.standardize: true needs training samples with channels or columns: give [mean, deviation]"
        )
    return compute_moments(split.train_x)


def _as_tuple(values: float | tuple[float, ...]) -> tuple[float, ...]:
    return values if isinstance(values, tuple) else (values,)


def standardize_data(split: Split, holdouts: Mapping[str, Pair], moments: Moments) -> tuple[Split, dict[str, Pair]]:
    """Return the data of all nodes and those that are held out, with standardised inputs."""
    with prefix_errors("data.standardize"):
        split = replace(split, train_x=standardize(split.train_x, moments), test_x=standardize(split.test_x, moments))
        return split, {name: (standardize(x, moments), y) for name, (x, y) in holdouts.items()}


def make_augmentation(config: Config, split: Split, moments: Moments | None) -> Augmentation | None:
    """Return the random changes of training batches; None without any. Raises SpecError unless they are images."""
    names = config.training.augment
    if names is None:
        return None
    if len(split.shape) != 3:
        raise SpecError(f"training.augment: needs images (channels, height, width), got {split.shape}: remove this key")
    black = torch.zeros(1, split.shape[0], 1, 1)
    if moments is not None:
        black = standardize(black, moments)
    return Augmentation("crop" in names, "flip" in names, black[0])
