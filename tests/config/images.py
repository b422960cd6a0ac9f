"""Small images for configurations."""

import struct
from pathlib import Path

import numpy as np
from numpy.typing import NDArray


def draw_images(count: int, side: int) -> tuple[NDArray[np.uint8], NDArray[np.uint8]]:
    """Return noisy images (count, side, side) of three patterns, and their labels."""
    rng = np.random.default_rng(0)
    patterns = (rng.random((3, side, side)) < 0.3) * 150
    labels = np.arange(count) % 3
    return (patterns[labels] + rng.integers(0, 100, (count, side, side))).astype("u1"), labels.astype("u1")


def load() -> tuple[NDArray[np.generic], ...]:
    images, labels = draw_images(150, 6)
    x = images[:, None] / 255
    return x[:120], labels[:120], x[120:], labels[120:]


def write_mnist(folder: Path) -> None:
    folder.mkdir()
    for name, count in (("train", 120), ("t10k", 30)):
        images, labels = draw_images(count, 28)
        (folder / f"{name}-images-idx3-ubyte").write_bytes(struct.pack(">4I", 2051, count, 28, 28) + images.tobytes())
        (folder / f"{name}-labels-idx1-ubyte").write_bytes(struct.pack(">2I", 2049, count) + labels.tobytes())
