"""Data sets by name; files are small ones in the real formats."""

import gzip
import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from byzflow.errors import DataError, SpecError
from byzflow.learning.datasets import load
from byzflow.learning.image_files import CIFAR_BINARY_FILES, MNIST_FILES, RECORD_BYTES
from tests.learning.dataset_files import encode_idx, write_random_cifar, write_random_mnist


def test_digits_equal_scikit_learn_and_depend_on_the_seed() -> None:
    split = load("digits", seed=3)
    assert split.train_x.shape == (1348, 64)
    assert split.test_x.shape == (449, 64)
    assert (split.classes, split.shape) == (10, (64,))
    assert (float(split.train_x.min()), float(split.train_x.max())) == (0.0, 1.0)
    assert torch.equal(load("digits", seed=3).train_x, split.train_x)
    assert not torch.equal(load("digits", seed=4).train_y, split.train_y)


def test_synthetic_takes_any_size_and_can_be_learned() -> None:
    split = load("synthetic", train=300, test=200, features=20, classes=3, spread=2.0, seed=1)
    assert split.train_x.shape == (300, 20)
    means = torch.stack([split.train_x[split.train_y == label].mean(0) for label in range(3)])
    nearest = torch.cdist(split.test_x, means).argmin(1)
    assert (nearest == split.test_y).float().mean() > 0.95
    tiny = load("synthetic", train=1, test=1, features=1, classes=1)
    assert tiny.train_x.shape == (1, 1)


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("subfolder", ["MNIST/raw", "mnist", "MNIST", "."])
@pytest.mark.parametrize(("packed", "end"), [(False, "-idx"), (True, "-idx"), (False, ".idx")])
def test_mnist_in_every_layout(tmp_path: Path, subfolder: str, packed: bool, end: str) -> None:
    root = tmp_path / "data"
    arrays = write_random_mnist(root / subfolder, packed=packed, end=end)
    split = load("mnist", root)
    assert split.train_x.shape == (7, 1, 28, 28)
    assert split.test_x.shape == (3, 1, 28, 28)
    assert split.train_x.dtype == torch.float32
    np.testing.assert_array_equal(split.train_x[:, 0].numpy() * 255, arrays[MNIST_FILES[0]].astype(np.float32))
    np.testing.assert_array_equal(split.test_y.numpy(), arrays[MNIST_FILES[3]])


@pytest.mark.slow
def test_one_dimensional_digits_are_the_published_ones_and_leave_random_numbers_alone() -> None:
    np.random.seed(7)
    expected = np.random.rand(2)[1]
    np.random.seed(7)
    np.random.rand(1)
    split = load("mnist1d")
    assert np.random.rand() == expected
    assert (split.train_x.shape, split.test_x.shape, split.classes) == ((4000, 40), (1000, 40), 10)
    assert split.train_y[:5].tolist() == [2, 6, 4, 5, 6]


def test_missing_mnist_names_files_and_folder(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"^mnist: no train-images-idx3-ubyte, .* in .*MNIST/raw: put [^\n]*$"):
        load("mnist", tmp_path)
    write_random_mnist(tmp_path / "MNIST/raw")
    (tmp_path / "MNIST/raw" / MNIST_FILES[3]).unlink()
    with pytest.raises(DataError, match=r"mnist: no t10k-labels-idx1-ubyte \(or .gz\)"):
        load("mnist", tmp_path)


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "not an IDX file"),
        (b"\0\0\x08\x03\0\0", "not an IDX file"),
        (b"\0\0\x0d\x03" + b"\0\0\0\x01" * 3 + b"x", "IDX file of bytes"),
        (b"\0\0\x08\x03" + b"\xff" * 12, "expected 1 to 268435456"),  # would be 2^96 bytes
        (b"\0\0\x08\x03" + b"\0\0\0\0" * 3, "expected 1 to 268435456"),
        (b"\0\0\x08\x03" + b"\0\0\0\x07\0\0\0\x1c\0\0\0\x1c" + b"x" * 10, "got 10"),
        (b"\0\0\x08\x03" + b"\0\0\0\x01\0\0\0\x02\0\0\0\x02" + b"x" * 5, "got more"),
        (b"\0\0\x08\x03" + b"\0\0\0\x07\0\0\0\x02\0\0\0\x02" + b"x" * 28, "28 x 28 pixels"),
        (b"\0\0\x08\x03" + b"\0\0\0\x01\0\0\0\x1c\0\0\0\x1c" + b"x" * 784, "is malformed"),  # 1 image, 7 labels
    ],
)
@pytest.mark.parametrize("packed", [False, True])
def test_broken_mnist_is_refused_in_one_line(tmp_path: Path, content: bytes, message: str, packed: bool) -> None:
    folder = tmp_path / "MNIST/raw"
    write_random_mnist(folder)
    (folder / MNIST_FILES[0]).unlink()
    (folder / (MNIST_FILES[0] + ".gz" * packed)).write_bytes(gzip.compress(content, mtime=0) if packed else content)
    with pytest.raises(DataError, match=message) as caught:
        load("mnist", tmp_path)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    "content",
    [b"no gzip", gzip.compress(encode_idx(np.zeros((7, 28, 28), np.uint8)), mtime=0)[:-12]],
    ids=["none", "cut"],
)
def test_a_broken_gzip_file_is_refused(tmp_path: Path, content: bytes) -> None:
    write_random_mnist(tmp_path / "mnist", packed=True)
    (tmp_path / "mnist" / (MNIST_FILES[0] + ".gz")).write_bytes(content)
    with pytest.raises(DataError, match="cannot be read"):
        load("mnist", tmp_path)


def test_cifar10_from_its_binary_version(tmp_path: Path) -> None:
    parts = write_random_cifar(tmp_path / "cifar-10-batches-bin")
    split = load("cifar-10", tmp_path)
    assert split.train_x.shape == (20, 3, 32, 32)
    assert split.test_x.shape == (4, 3, 32, 32)
    np.testing.assert_array_equal(split.test_y.numpy(), parts[5][:, 0])
    np.testing.assert_array_equal(split.train_x[5].flatten().numpy() * 255, parts[1][1, 1:].astype(np.float32))


class MaliciousPickle:
    """Runs code when a pickle of it is loaded."""

    def __reduce__(self) -> tuple[Any, ...]:
        return Path.mkdir, (Path("harm"),)


def test_cifar10_as_torchvision_saves_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    records = write_random_cifar(tmp_path / "binary")
    folder = tmp_path / "cifar-10-batches-py"
    folder.mkdir()
    for name, rows in zip([*(f"data_batch_{i}" for i in range(1, 6)), "test_batch"], records, strict=True):
        batch = {b"batch_label": name.encode(), b"labels": rows[:, 0].tolist(), b"data": rows[:, 1:]}
        (folder / name).write_bytes(pickle.dumps(batch, protocol=2))
    split, binary_split = load("cifar10", tmp_path), load("cifar10", tmp_path / "binary")
    assert torch.equal(split.train_x, binary_split.train_x)
    assert torch.equal(split.test_y, binary_split.test_y)
    monkeypatch.chdir(tmp_path)
    (folder / "data_batch_3").write_bytes(pickle.dumps({b"labels": MaliciousPickle()}))
    with pytest.raises(DataError, match=r"data_batch_3.*torchvision.*pathlib"):
        load("cifar10", tmp_path)
    assert not Path("harm").exists()


@pytest.mark.parametrize(
    ("content", "message"), [(b"x" * 100, "100 bytes"), (b"", "0 bytes"), (b"\x0b" * RECORD_BYTES, "label 11")]
)
def test_broken_cifar10_is_refused(tmp_path: Path, content: bytes, message: str) -> None:
    write_random_cifar(tmp_path)
    (tmp_path / CIFAR_BINARY_FILES[2]).write_bytes(content)
    with pytest.raises(DataError, match=message):
        load("cifar10", tmp_path)


@pytest.mark.parametrize(
    ("name", "options", "message"),
    [
        ("mnst", {}, "did you mean mnist"),
        ("synthetic", {"feature": 3}, r"option 'feature'.*features"),
        ("mnist", {"root2": 3}, "unknown option"),
        ("synthetic", {"classes": 0}, r"classes.*>= 1, got 0"),
        ("digits", {"test_share": 1.0}, r"test_share.*0 and 1"),
    ],
)
def test_invalid_arguments_raise_clear_errors(name: str, options: dict[str, int], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        load(name, **options)
