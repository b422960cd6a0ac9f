"""Labelled data by name, split into training and test sets. Nothing is ever downloaded."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common.digits import load_digits
from byzflow.common.randomness import seed_global_rngs
from byzflow.common.type_hints import read_signature
from byzflow.errors import DataError, SpecError, suggest_names
from byzflow.layout import create_on_cpu
from byzflow.learning.description.schema import Description
from byzflow.learning.image_files import (
    EMNIST_CLASSES,
    FASHION_FOLDERS,
    Images,
    read_cifar10,
    read_cifar100,
    read_emnist,
    read_mnist,
)
from byzflow.learning.samples import MAX_CLASSES

MAX_NUMBERS = 2**30


@dataclass(frozen=True)
class SiteFindings:
    """What a comparison of the sites in a file has shown."""

    units: tuple[str, ...] = ()
    """For the verdict, each column in which a site has another unit, or widens the scale."""
    refusal: str = ""
    """Why no new run may train on the inferred description. It may quote a cell, so it is never stored."""


@dataclass(frozen=True, eq=False)
class Split:
    """Training and test data: x (samples, ...) in float32, and labels y (samples,) in int64, from 0 to classes - 1."""

    train_x: Tensor
    train_y: Tensor
    test_x: Tensor
    test_y: Tensor
    classes: int
    names: tuple[str, ...] = ()
    """The names of the classes, if their labels were words or came from a file."""
    groups: Tensor | None = None
    """For each training sample, the part of the data that it belongs to, if these are divided already."""
    told: str = ""
    """A summary of the file: its samples, then a line for each column, and one for the classes."""
    target_scale: tuple[float, float] | None = None
    """The (centre, scale) of a regression, whose y is float32 and means y * scale + centre. It has one class."""
    group_names: tuple[str, ...] = ()
    """The name of each value of `groups`."""
    test_groups: Tensor | None = None
    """The same as `groups`, for each test sample; -1 for a part that has no training samples."""
    description: Description | None = None
    """The description by which the samples of a file were encoded."""
    _people: NDArray[np.int64] | None = field(default=None, kw_only=True, repr=False)
    _are_groups_files: bool = field(default=False, kw_only=True, repr=False)
    _findings: SiteFindings | None = field(default=None, kw_only=True, repr=False)

    @classmethod
    def of(
        cls,
        train_x: Any,
        train_y: Any,
        test_x: Any,
        test_y: Any,
        *,
        classes: int | None = None,
        partial: bool = False,
        regression: bool = False,
    ) -> Split:
        """Return tensors, arrays, tables or lists as a split. By default the classes are 0 to the largest label.

        Labels that are words are numbered in alphabetical order. With `partial`, one set or both may be empty. With
        `regression`, the labels are numbers to predict, as they are. Raises DataError for missing values, and unless
        samples and labels fit together.
        """
        train_x, test_x = _to_float_tensor("train_x", train_x), _to_float_tensor("test_x", test_x)
        (train_y, test_y), names = (_convert_targets if regression else _convert_labels)(train_y, test_y)
        if partial:  # an empty list has no shape
            train_x = train_x if len(train_y) or len(train_x) else test_x[:0]
            test_x = test_x if len(test_y) or len(test_x) else train_x[:0]
        for name, x, y in (("train", train_x, train_y), ("test", test_x, test_y)):
            if y.ndim != 1 or len(x) != len(y) or not (len(y) or partial):
                shapes = f"{tuple(x.shape)} and {tuple(y.shape)}"
                raise DataError(f"{name}_x and {name}_y need one label for each sample, got the shapes {shapes}")
            if len(y) and not regression and int(y.min()) < 0:
                raise DataError(f"{name}_y: labels count from 0, got {int(y.min())}")
        if train_x.shape[1:] != test_x.shape[1:]:
            shapes = f"{tuple(train_x.shape[1:])} and {tuple(test_x.shape[1:])}"
            raise DataError(f"samples to train and to test need one shape, got {shapes}")
        if regression:
            return cls(train_x, train_y, test_x, test_y, 1, target_scale=(0.0, 1.0))
        largest = max((int(y.max()) for y in (train_y, test_y) if len(y)), default=-1)
        if largest >= MAX_CLASSES:
            raise DataError(f"labels count the classes from 0, at most {MAX_CLASSES}; the largest one is {largest}")
        if classes is not None and classes <= largest:
            raise DataError(f"the largest label is {largest}, with {classes} classes it must be below {classes}")
        return cls(train_x, train_y, test_x, test_y, largest + 1 if classes is None else classes, names)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of one sample."""
        return tuple(self.train_x.shape[1:])


def get_people(split: Split) -> NDArray[np.int64] | None:
    """Return the person of each training sample; None unless whole people are held out."""
    return split._people


def get_site_findings(split: Split) -> SiteFindings:
    return split._findings or SiteFindings()


def attach_site_findings(split: Split, findings: SiteFindings) -> Split:
    return replace(split, _findings=findings)


def list_site_files(split: Split) -> tuple[str, ...]:
    """Return the names of the training files, if each is a site."""
    return split.group_names if split._are_groups_files else ()


def mark_groups_as_files(split: Split) -> Split:
    return replace(split, _are_groups_files=True)


def attach_people(split: Split, people: NDArray[np.int64] | None) -> Split:
    return replace(split, _people=people)


def _to_float_tensor(name: str, values: Any) -> Tensor:
    """Return values in float32. Raises DataError for missing or non-numeric values."""
    if not isinstance(values, Tensor):
        values = np.ascontiguousarray(values)  # torch takes no array that is reversed by [::-1]
        if values.dtype.kind not in "biuf":
            raise DataError(f"{name} must hold numbers, got {values.dtype}")
        values = torch.from_numpy(values)
    x: Tensor = values.float()
    if x.numel() and not (x.min().isfinite() and x.max().isfinite()):
        bad = int((~x.isfinite()).flatten(1).any(1).sum()) if x.ndim > 1 else int((~x.isfinite()).sum())
        raise DataError(f"{name} has missing or infinite values in {bad} of {len(x)} samples: fill them, or drop these")
    return x


def _convert_targets(*target_sets: Any) -> tuple[list[Tensor], tuple[str, ...]]:
    targets = [_to_float_tensor("y", values) for values in target_sets]
    return [y[:, 0] if y.ndim == 2 and y.shape[1] == 1 else y for y in targets], ()


def _convert_labels(*label_sets: Any) -> tuple[list[Tensor], tuple[str, ...]]:
    """Return the labels as int64, and the class names if they are words. Raises DataError for invalid labels."""
    arrays = [np.asarray(labels.cpu() if isinstance(labels, Tensor) else labels) for labels in label_sets]
    arrays = [labels[:, 0] if labels.ndim == 2 and labels.shape[1] == 1 else labels for labels in arrays]
    nonempty = [labels for labels in arrays if labels.size]
    if any(labels.dtype.kind in "OSU" for labels in nonempty):
        try:
            names, numbers = np.unique(np.concatenate([labels.ravel() for labels in nonempty]), return_inverse=True)
        except TypeError:
            raise DataError("labels must all be text, or all whole numbers: fix the mixed or missing ones") from None
        parts = np.split(numbers, np.cumsum([labels.size for labels in arrays])[:-1])
        shaped = [torch.from_numpy(part.reshape(labels.shape)) for part, labels in zip(parts, arrays, strict=True)]
        return shaped, tuple(map(str, names))
    for labels in nonempty:
        if labels.dtype.kind == "f" and len(fractions := labels[~np.equal(np.mod(labels, 1), 0)]):
            raise DataError(
                f"labels must be whole numbers or text, got {fractions[0]:g}: for a regression, set data.task"
            )
    return [torch.from_numpy(np.ascontiguousarray(labels).astype(np.int64)) for labels in arrays], ()


@create_on_cpu
def load(name: str, root: str | Path = "./data", **options: Any) -> Split:
    """Return the data set of this name, on the CPU.

    "digits" (scikit-learn's 1,797 images of 8 x 8), "mnist1d" and "synthetic" need no files. The others, such as
    "mnist" and "cifar10", are read from files below `root`. The options are the keyword arguments of `digits` and
    `synthetic`.

    Raises SpecError for an unknown name or option, and DataError for files that are missing or cannot be read.
    """
    key = name.replace("-", "").lower()
    if key not in DATASETS:
        raise SpecError(f"unknown dataset {name!r}; {suggest_names(name, DATASETS)}")
    load_dataset = DATASETS[key]
    parameters = read_signature(load_dataset).parameters
    if unknown := sorted(options.keys() - (parameters.keys() - {"root"})):
        raise SpecError(f"dataset {name}: unknown option {unknown[0]!r}; {suggest_names(unknown[0], parameters)}")
    return load_dataset(**options, **({"root": Path(root)} if "root" in parameters else {}))


def digits(*, seed: int = 0, test_share: float = 0.25) -> Split:
    """Return scikit-learn's handwritten digits, (64,) each in [0, 1], shuffled by `seed` and split."""
    return Split(*load_digits(seed, test_share), 10)


@create_on_cpu
def synthetic(
    *, train: int = 2000, test: int = 500, features: int = 32, classes: int = 10, spread: float = 0.55, seed: int = 0
) -> Split:
    """Return generated data: each class is a Gaussian of variance 1 around a mean drawn from N(0, spread^2).

    With the defaults, the best possible accuracy is about 0.9. A larger `spread` or more features make the task easier.
    """
    counts = {"train": train, "test": test, "features": features, "classes": classes}
    for name, count in counts.items():
        if not isinstance(count, int) or count < 1:
            raise SpecError(f"{name} must be an int >= 1, got {count!r}")
    if (numbers := (train + test + classes) * features) > MAX_NUMBERS:
        raise SpecError(f"synthetic data have at most {MAX_NUMBERS} numbers, got {numbers}: reduce samples or features")
    generator = torch.Generator().manual_seed(seed)
    means = spread * torch.randn(classes, features, generator=generator)
    y = torch.randint(classes, (train + test,), generator=generator)
    x = means[y] + torch.randn(train + test, features, generator=generator)
    return Split(x[:train], y[:train], x[train:], y[train:], classes)


@cache
def mnist1d() -> Split:
    """Return MNIST-1D: ten shapes as 40 numbers each, shifted, scaled and noisy. The package makes them in seconds.

    They are harder than scikit-learn's digits. Greydanus and Kobak, ICML 2024.
    """
    try:
        from mnist1d import data  # type: ignore[import-untyped, unused-ignore]
    except ImportError:
        raise DataError("dataset mnist1d needs the package of this name: pip install mnist1d") from None
    with seed_global_rngs(0):  # the package seeds the global generators
        arrays = data.make_dataset(data.get_dataset_args())
    x, test_x = (torch.from_numpy(arrays[name].astype(np.float32)) for name in ("x", "x_test"))
    y, test_y = (torch.from_numpy(arrays[name].astype(np.int64)) for name in ("y", "y_test"))
    return Split(x, y, test_x, test_y, 10)


def _load_images(read: Callable[[Path], Images], classes: int, *, root: Path) -> Split:
    return Split(*read(root), classes=classes)


_FASHION_MNIST = partial(_load_images, partial(read_mnist, folders=FASHION_FOLDERS), 10)
_EMNIST = {split: partial(_load_images, partial(read_emnist, split=split), n) for split, n in EMNIST_CLASSES.items()}

DATASETS: dict[str, Callable[..., Split]] = {
    "digits": digits,
    "synthetic": synthetic,
    "mnist1d": mnist1d,
    "mnist": partial(_load_images, read_mnist, 10),
    "fashion_mnist": _FASHION_MNIST,
    "fmnist": _FASHION_MNIST,
    "cifar10": partial(_load_images, read_cifar10, 10),
    "cifar100": partial(_load_images, read_cifar100, 100),
    "emnist": _EMNIST["balanced"],
    **{f"emnist_{split}": load_split for split, load_split in _EMNIST.items()},
}
OPTIONS = dict.fromkeys(name for loader in DATASETS.values() for name in read_signature(loader).parameters)
"""The options of all data sets, in order. Each but the seed is a key of `[data]` in a configuration."""
