"""Readers for the IDX files of MNIST and EMNIST, and for CIFAR's files. They check headers and sizes first."""

import gzip
import math
import pickle
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.errors import DataError, format_error

Images = tuple[Tensor, Tensor, Tensor, Tensor]
"""train_x, train_y, test_x, test_y."""
MNIST_FILES = ("train-images-idx3-ubyte", "train-labels-idx1-ubyte", "t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte")
MNIST_FOLDERS = ("MNIST/raw", "mnist", "MNIST", ".")  # the first is torchvision's
FASHION_FOLDERS = ("FashionMNIST/raw", "fashion_mnist", "FashionMNIST", ".")
CIFAR_BINARY_FILES = (*(f"data_batch_{i}.bin" for i in range(1, 6)), "test_batch.bin")
CIFAR_PICKLE_FILES = (*(f"data_batch_{i}" for i in range(1, 6)), "test_batch")
RECORD_BYTES = 1 + 3 * 32 * 32  # a label and an image
MAX_FILE_BYTES = 1 << 28  # bytes of one unpacked file, five times MNIST's largest
EMNIST_FOLDERS = ("EMNIST/raw", "emnist", "EMNIST", "gzip", ".")  # torchvision's is first; the archive has "gzip"
EMNIST_CLASSES = {"balanced": 47, "byclass": 62, "bymerge": 47, "digits": 10, "letters": 26}
MAX_EMNIST_BYTES = 1 << 30  # twice its largest file


def read_mnist(root: Path, folders: Sequence[str] = MNIST_FOLDERS) -> Images:
    """Return images (n, 1, 28, 28) in [0, 1] and labels (n,), from the first folder below `root` that has them."""
    train, test = _read_idx_sets("mnist", [root / folder for folder in folders], MNIST_FILES, range(10))
    return (*_to_tensors(*train), *_to_tensors(*test))


def read_emnist(root: Path, split: str) -> Images:
    """Return upright images (n, 1, 28, 28) in [0, 1] of a split of EMNIST, and their labels (n,), from 0."""
    names = [f"emnist-{split}-{name.replace('t10k', 'test')}" for name in MNIST_FILES]
    first_label = 1 if split == "letters" else 0
    valid_labels = range(first_label, first_label + EMNIST_CLASSES[split])
    sets = _read_idx_sets("emnist", [root / folder for folder in EMNIST_FOLDERS], names, valid_labels)
    # The files hold an image column by column.
    train, test = (_to_tensors(np.ascontiguousarray(x.swapaxes(2, 3)), y - first_label) for x, y in sets)
    return (*train, *test)


def _read_idx_sets(
    name: str, folders: Sequence[Path], files: Sequence[str], valid_labels: range
) -> Iterator[tuple[NDArray[np.uint8], NDArray[np.uint8]]]:
    """Yield images and labels for training, then for the test. Raises DataError for missing or malformed files."""
    folder = next((path for path in folders if _find_idx_file(path, files[0])), folders[0])
    paths = {file: path for file in files if (path := _find_idx_file(folder, file))}
    if missing := ", ".join(file for file in files if file not in paths):
        raise DataError(f"{name}: no {missing} (or .gz) in {folder}: put these files there, nothing is downloaded")
    for images_file, labels_file in (files[:2], files[2:]):
        images = _read_idx(paths[images_file], 3, name, MAX_EMNIST_BYTES if name == "emnist" else MAX_FILE_BYTES)
        labels = _read_idx(paths[labels_file], 1, name, MAX_FILE_BYTES)
        if images.shape != (len(labels), 28, 28):
            expected = f"expected {len(labels)} images of 28 x 28 pixels"
            raise DataError(f"{name}: {paths[images_file]} is malformed: {expected}, got {images.shape}")
        for label in (int(labels.min()), int(labels.max())):
            if label not in valid_labels:
                expected = f"labels are {valid_labels[0]} to {valid_labels[-1]}"
                raise DataError(f"{name}: {paths[labels_file]} has the label {label}, {expected}")
        yield images[:, None], labels


def read_cifar100(root: Path) -> Images:
    """Return images (n, 3, 32, 32) in [0, 1] and their fine labels (n,), from either version, as `read_cifar10`."""
    for folder, names, reader in (
        (root / "cifar-100-binary", ("train.bin", "test.bin"), _read_records),
        (root / "cifar-100-python", ("train", "test"), _read_pickle),
    ):
        if all((folder / name).is_file() for name in names):
            train, test = (reader(folder / name, 100) for name in names)
            return (*_split_records(train), *_split_records(test))
    raise DataError(
        f"cifar100: no train.bin and test.bin in {root / 'cifar-100-binary'}, and no cifar-100-python of torchvision: "
        f"unpack cifar-100-binary.tar.gz in {root}, nothing is downloaded"
    )


def read_cifar10(root: Path) -> Images:
    """Return images (n, 3, 32, 32) in [0, 1] and labels (n,), from the binary version or from torchvision's pickles."""
    for folder, names, reader in (
        (root / "cifar-10-batches-bin", CIFAR_BINARY_FILES, _read_records),
        (root / "cifar-10-batches-py", CIFAR_PICKLE_FILES, _read_pickle),
        (root, CIFAR_BINARY_FILES, _read_records),
    ):
        if all((folder / name).is_file() for name in names):
            parts = [reader(folder / name) for name in names]
            return (*_split_records(np.concatenate(parts[:-1])), *_split_records(parts[-1]))
    binary = root / "cifar-10-batches-bin"
    folder = binary if (binary / CIFAR_BINARY_FILES[0]).is_file() else root
    missing = [name for name in CIFAR_BINARY_FILES if not (folder / name).is_file()]
    raise DataError(
        f"cifar10: no {', '.join(missing)} in {folder}, and no cifar-10-batches-py of torchvision: unpack "
        "cifar-10-binary.tar.gz there, nothing is downloaded"
    )


def _find_idx_file(folder: Path, name: str) -> Path | None:
    """Return the file of this name, or of the form `train-images.idx3-ubyte`. Plain files come before gzipped ones."""
    names = (name, name.replace("-idx", ".idx"))
    return next((folder / f"{n}{end}" for end in ("", ".gz") for n in names if (folder / f"{n}{end}").is_file()), None)


def _read_idx(path: Path, dims: int, name: str, max_bytes: int) -> NDArray[np.uint8]:
    """Return the bytes of an IDX file. Its header holds 0, 0, 8, `dims`, and each size as 4 bytes, big-endian."""
    try:
        with gzip.open(path) if path.suffix == ".gz" else path.open("rb") as file:
            header = file.read(4 + 4 * dims)
            shape = tuple(int.from_bytes(header[i : i + 4], "big") for i in range(4, len(header), 4))
            if len(header) < 4 + 4 * dims or header[:4] != bytes([0, 0, 8, dims]):
                raise DataError(f"{name}: {path} is not an IDX file of bytes in {dims} dimensions")
            size = math.prod(shape)
            if not 0 < size <= max_bytes:
                raise DataError(f"{name}: {path} declares {shape} bytes, expected 1 to {max_bytes}")
            body = file.read(size + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"{name}: {path} cannot be read: {error}") from None
    if len(body) != size:
        actual = "more" if len(body) > size else str(len(body))
        raise DataError(f"{name}: {path} should hold {size} bytes after its header, got {actual}: copy it again")
    return np.frombuffer(body, np.uint8).reshape(shape)


def _read_records(path: Path, classes: int = 10) -> NDArray[np.uint8]:
    """Return the records of a binary file, each a label and an image. Of CIFAR-100, it is the fine label."""
    name = f"cifar{classes}"
    size = path.stat().st_size
    record_bytes = RECORD_BYTES if classes == 10 else RECORD_BYTES + 1
    if size % record_bytes or not 0 < size <= MAX_FILE_BYTES:
        raise DataError(f"{name}: {path} has {size} bytes, expected a whole number of images of {record_bytes} bytes")
    records = np.fromfile(path, np.uint8).reshape(-1, record_bytes)[:, -RECORD_BYTES:]
    if (records[:, 0] >= classes).any():
        raise DataError(f"{name}: {path} has the label {records[:, 0].max()}, labels are 0 to {classes - 1}")
    return records


class _ArrayStub:
    """Takes the place of an array in a pickle: its shape, and its bytes."""

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        _, self.shape, _, _, self.data = state


class _RestrictedUnpickler(pickle.Unpickler):
    """Reads dictionaries, lists and arrays of bytes. Any other global in a pickle is an error, and never runs."""

    def find_class(self, module: str, name: str) -> Any:
        numpy = module.partition(".")[0] == "numpy"
        if numpy and name == "_reconstruct":
            return lambda *_: _ArrayStub()
        if numpy and name in ("ndarray", "dtype"):
            return _DtypeStub
        if (module, name) == ("_codecs", "encode"):  # how newer programs write bytes
            return lambda text, _: text.encode("latin-1")
        raise pickle.UnpicklingError(f"it names {module}.{name}")


class _DtypeStub:
    """Takes the place of NumPy's types in a pickle. The arrays always hold bytes."""

    def __init__(self, *_: Any) -> None:
        pass

    def __setstate__(self, state: Any) -> None:
        pass


def _read_pickle(path: Path, classes: int = 10) -> NDArray[np.uint8]:
    """Return the records of one of torchvision's files, as the binary version has them."""
    try:
        if path.stat().st_size > MAX_FILE_BYTES:
            raise DataError(f"it has {path.stat().st_size} bytes")
        with path.open("rb") as file:
            batch = _RestrictedUnpickler(file, encoding="bytes").load()
        labels = np.array(batch[b"labels" if classes == 10 else b"fine_labels"])
        images = batch[b"data"]
        pixels = np.frombuffer(images.data, np.uint8).reshape(len(labels), RECORD_BYTES - 1)
        if labels.min() < 0 or labels.max() >= classes:
            raise DataError(f"it has labels from {labels.min()} to {labels.max()}, and not 0 to {classes - 1}")
        return np.concatenate([labels.astype(np.uint8)[:, None], pixels], axis=1)
    except Exception as error:  # a broken pickle raises almost any
        raise DataError(f"cifar{classes}: {path} is not as torchvision saves it: {format_error(error)}") from None


def _split_records(records: NDArray[np.uint8]) -> tuple[Tensor, Tensor]:
    return _to_tensors(records[:, 1:].reshape(-1, 3, 32, 32), records[:, 0])


def _to_tensors(images: NDArray[np.uint8], labels: NDArray[np.uint8]) -> tuple[Tensor, Tensor]:
    pixels = np.divide(images, np.float32(255), dtype=np.float32)
    return torch.from_numpy(pixels), torch.from_numpy(labels.astype(np.int64))
