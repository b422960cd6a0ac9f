"""Write small random data sets in the file formats of MNIST and CIFAR-10."""

import gzip
from pathlib import Path

import numpy as np

from byzflow.learning.image_files import CIFAR_BINARY_FILES, MNIST_FILES, RECORD_BYTES


def encode_idx(array: np.ndarray) -> bytes:  # type: ignore[type-arg]
    sizes = b"".join(size.to_bytes(4, "big") for size in array.shape)
    return bytes([0, 0, 8, array.ndim]) + sizes + array.tobytes()


def write_random_mnist(folder: Path, *, packed: bool = False, end: str = "-idx") -> dict[str, np.ndarray]:  # type: ignore[type-arg]
    folder.mkdir(parents=True)
    rng = np.random.default_rng(0)
    arrays = {}
    for name, n in zip(MNIST_FILES, (7, 7, 3, 3), strict=True):
        arrays[name] = (
            rng.integers(0, 256, (n, 28, 28), np.uint8) if "images" in name else rng.integers(0, 10, n, np.uint8)
        )
        path = folder / (name.replace("-idx", end) + (".gz" if packed else ""))
        path.write_bytes(gzip.compress(encode_idx(arrays[name])) if packed else encode_idx(arrays[name]))
    return arrays


def write_random_cifar(folder: Path) -> list[np.ndarray]:  # type: ignore[type-arg]
    folder.mkdir(parents=True, exist_ok=True)
    rng = np.random.default_rng(0)
    parts = []
    for name in CIFAR_BINARY_FILES:
        records = rng.integers(0, 256, (4, RECORD_BYTES), np.uint8)
        records[:, 0] %= 10
        (folder / name).write_bytes(records.tobytes())
        parts.append(records)
    return parts
