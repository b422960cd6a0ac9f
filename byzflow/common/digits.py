"""scikit-learn's handwritten digits, for the demo and as a data set of the runtime."""

from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.errors import DataError, SpecError


def load_digits(seed: int, test_share: float) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return x and y for training, and then for testing."""
    if not 0 < test_share < 1:
        raise SpecError(f"test_share must be between 0 and 1, got {test_share!r}")
    images, labels = _read_digits_file()
    order = np.random.default_rng([seed, 0]).permutation(len(labels))
    x = torch.from_numpy(images[order].astype(np.float32) / 16.0)
    y = torch.from_numpy(labels[order].astype(np.int64))
    held_out = round(len(y) * test_share)
    return x[held_out:], y[held_out:], x[:held_out], y[:held_out]


@cache
def _read_digits_file() -> tuple[Any, Any]:
    """Return images (1797, 64) from 0 to 16 and labels. The file is read as it is: to import scikit-learn takes 2 s."""
    package = find_spec("sklearn")
    if package is None or package.origin is None:
        raise DataError("dataset digits needs scikit-learn: pip install scikit-learn")
    file = Path(package.origin).parent / "datasets" / "data" / "digits.csv.gz"
    if not file.exists():
        from sklearn import datasets

        return datasets.load_digits(return_X_y=True)  # type: ignore[no-any-return]
    table = np.loadtxt(file, delimiter=",")
    return table[:, :-1], table[:, -1]
