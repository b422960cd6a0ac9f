"""Readers for MNIST's IDX files and CIFAR-10's binary files. They check headers and sizes first."""

from __future__ import annotations

import gzip
import math
import pickle
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.errors import DataError, one_line

Images = tuple[Tensor, Tensor, Tensor, Tensor]
"""train_x, train_y, test_x, test_y."""
MNIST = ("train-images-idx3-ubyte", "train-labels-idx1-ubyte", "t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte")
MNIST_FOLDERS = ("MNIST/raw", "mnist", "MNIST", ".")  # the first is torchvision's
FASHION_FOLDERS = ("FashionMNIST/raw", "fashion_mnist", "FashionMNIST", ".")
CIFAR = (*(f"data_batch_{i}.bin" for i in range(1, 6)), "test_batch.bin")
PICKLED = (*(f"data_batch_{i}" for i in range(1, 6)), "test_batch")
RECORD = 1 + 3 * 32 * 32  # a label and an image
LARGEST = 1 << 28  # bytes of one unpacked file, five times MNIST's largest


def read_mnist(root: Path, folders: Sequence[str] = MNIST_FOLDERS) -> Images:
    """Return images (n, 1, 28, 28) in [0, 1] and labels (n,), from the first folder below `root` that has them.

    Raises DataError with the names of missing files and their expected folder.
    """
    places = [root / each for each in folders]
    folder = next((each for each in places if _idx_file(each, MNIST[0])), places[0])
    paths = [_idx_file(folder, name) for name in MNIST]
    if missing := [name for name, path in zip(MNIST, paths, strict=True) if path is None]:
        raise DataError(
            f"mnist: no {', '.join(missing)} (or .gz) in {folder}: put MNIST's four files there, nothing is downloaded"
        )
    arrays = [_read_idx(path, 3 - i % 2 * 2) for i, path in enumerate(paths) if path is not None]
    for images, labels, name in ((arrays[0], arrays[1], MNIST[0]), (arrays[2], arrays[3], MNIST[2])):
        if images.shape[1:] != (28, 28) or len(images) != len(labels) or (labels > 9).any():
            raise DataError(
                f"mnist: {name} in {folder} is not as it should be: images {images.shape}, labels {labels.shape}, "
                "28 x 28 pixels and labels 0 to 9 are expected"
            )
    return (_pixels(arrays[0][:, None]), _labels(arrays[1]), _pixels(arrays[2][:, None]), _labels(arrays[3]))


def read_cifar10(root: Path) -> Images:
    """Return images (n, 3, 32, 32) in [0, 1] and labels (n,), from the binary version or from torchvision's pickles."""
    for folder, names, reader in (
        (root / "cifar-10-batches-bin", CIFAR, _read_records),
        (root / "cifar-10-batches-py", PICKLED, _read_pickle),
        (root, CIFAR, _read_records),
    ):
        if all((folder / name).is_file() for name in names):
            parts = [reader(folder / name) for name in names]
            return (*_records(np.concatenate(parts[:-1])), *_records(parts[-1]))
    folder = next((each for each in (root / "cifar-10-batches-bin", root) if (each / CIFAR[0]).is_file()), root)
    missing = [name for name in CIFAR if not (folder / name).is_file()]
    raise DataError(
        f"cifar10: no {', '.join(missing)} in {folder}, and no cifar-10-batches-py of torchvision: unpack "
        "cifar-10-binary.tar.gz there, nothing is downloaded"
    )


def _idx_file(folder: Path, name: str) -> Path | None:
    """Return the file of this name, or of the form `train-images.idx3-ubyte`. Plain files come before gzipped ones."""
    names = (name, name.replace("-idx", ".idx"))
    return next((folder / f"{n}{end}" for end in ("", ".gz") for n in names if (folder / f"{n}{end}").is_file()), None)


def _read_idx(path: Path, dims: int) -> np.ndarray[tuple[int, ...], np.dtype[np.uint8]]:
    """Return the bytes of an IDX file. Its header holds 0, 0, 8, `dims`, and each size as 4 bytes, big-endian."""
    try:
        with gzip.open(path) if path.suffix == ".gz" else path.open("rb") as file:
            header = file.read(4 + 4 * dims)
            shape = tuple(int.from_bytes(header[i : i + 4], "big") for i in range(4, len(header), 4))
            if len(header) < 4 + 4 * dims or header[:4] != bytes([0, 0, 8, dims]):
                raise DataError(f"mnist: {path} is no IDX file of bytes in {dims} dimensions")
            size = math.prod(shape)
            if not 0 < size <= LARGEST:
                raise DataError(f"mnist: {path} says that it holds {shape} bytes; 1 to {LARGEST} are read")
            body = file.read(size + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"mnist: {path} does not read: {error}") from None
    if len(body) != size:
        more = "more" if len(body) > size else str(len(body))
        raise DataError(f"mnist: {path} should hold {size} bytes after its header, and holds {more}: is it whole?")
    return np.frombuffer(body, np.uint8).reshape(shape)


def _read_records(path: Path) -> np.ndarray[tuple[int, ...], np.dtype[np.uint8]]:
    size = path.stat().st_size
    if size % RECORD or not 0 < size <= LARGEST:
        raise DataError(f"cifar10: {path} has {size} bytes, which is no whole number of images of {RECORD} bytes")
    records = np.fromfile(path, np.uint8).reshape(-1, RECORD)
    if (records[:, 0] > 9).any():
        raise DataError(f"cifar10: {path} has the label {records[:, 0].max()}, labels are 0 to 9")
    return records


class _Array:
    """Takes the place of an array in a pickle: its shape, and its bytes."""

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        _, self.shape, _, _, self.data = state


class _Plain(pickle.Unpickler):
    """Reads dictionaries, lists and arrays of bytes. Whatever else a pickle names is an error, and never runs."""

    def find_class(self, module: str, name: str) -> Any:
        """Return a stand-in for the few names in torchvision's files."""
        numpy = module.partition(".")[0] == "numpy"
        if numpy and name == "_reconstruct":
            return lambda *_: _Array()
        if numpy and name in ("ndarray", "dtype"):
            return _Type
        if (module, name) == ("_codecs", "encode"):  # how newer programs write bytes
            return lambda text, _: text.encode("latin-1")
        raise pickle.UnpicklingError(f"it names {module}.{name}")


class _Type:
    """Takes the place of NumPy's types, which the reader knows."""

    def __init__(self, *_: Any) -> None:
        pass

    def __setstate__(self, state: Any) -> None:
        pass


def _read_pickle(path: Path) -> np.ndarray[tuple[int, ...], np.dtype[np.uint8]]:
    """Return the records of one of torchvision's files, as the binary version has them."""
    try:
        if path.stat().st_size > LARGEST:
            raise DataError(f"it has {path.stat().st_size} bytes")
        with path.open("rb") as file:
            found = _Plain(file, encoding="bytes").load()
        labels, images = np.array(found[b"labels"]), found[b"data"]
        pixels = np.frombuffer(images.data, np.uint8).reshape(len(labels), RECORD - 1)
        if labels.min() < 0 or labels.max() > 9:
            raise DataError(f"it has labels from {labels.min()} to {labels.max()}, and not 0 to 9")
        return np.concatenate([labels.astype(np.uint8)[:, None], pixels], axis=1)
    except Exception as error:  # a broken pickle raises almost any
        raise DataError(f"cifar10: {path} is not as torchvision saves it: {one_line(error)}") from None


def _records(records: np.ndarray[tuple[int, ...], np.dtype[np.uint8]]) -> tuple[Tensor, Tensor]:
    return _pixels(records[:, 1:].reshape(-1, 3, 32, 32)), _labels(records[:, 0])


def _pixels(images: np.ndarray[tuple[int, ...], np.dtype[np.uint8]]) -> Tensor:
    return torch.from_numpy(np.divide(images, np.float32(255), dtype=np.float32))


def _labels(labels: np.ndarray[tuple[int, ...], np.dtype[np.uint8]]) -> Tensor:
    return torch.from_numpy(labels.astype(np.int64))
