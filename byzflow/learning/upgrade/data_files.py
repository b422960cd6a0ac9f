"""Labelled data in files: tables, NumPy's archives, folders of images, and LEAF's JSON."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray

from byzflow.common.files import text_files
from byzflow.errors import DataError, SpecError, format_error
from byzflow.learning.datasets import Split
from byzflow.learning.readers.array_files import LeafFile
from byzflow.learning.samples import MAX_CLASSES
from byzflow.learning.upgrade import image_folders, tables
from byzflow.learning.upgrade.samples import Head, Samples

MAX_FILE_BYTES = 2**31  # bytes of one file
ENDINGS = (".csv", ".tsv", ".txt", ".parquet", ".arrow")
TRAIN, TEST = ("train", "training"), ("test", "val", "valid", "validation")
"""Names of folders, files and arrays with the two sets. The first one of TEST that is there counts."""


def load_split(name: str, *, label: str = "", column: str = "", seed: int = 0, test_share: float = 0.25) -> Split:
    """Return the data of a file or folder. A seeded share of the samples is held out, unless the file has a test set.

    `label` is the column of a table with the classes, and `column` the one by which the data are divided: `user` for
    LEAF, `folder` for images. Numbers are scaled to mean 0 and deviation 1, pixels to 0 to 1.

    Raises DataError, with the file and the next step, for data that cannot be learnt.
    """
    path = Path(name)
    stamp = path.stat()
    return _read_cached(path, (stamp.st_mtime_ns, stamp.st_size), label, column, seed, test_share)


@lru_cache(maxsize=2)
def _read_cached(path: Path, stamp: tuple[int, int], label: str, column: str, seed: int, test_share: float) -> Split:
    """Return the data of a file. The cache serves the runs of a sweep, and `stamp` invalidates it."""
    try:
        train, test = _read_sets(path, label, column)
        for part in (train, test or train):
            for subject, values in (("samples", part.x), (f"values of {column}", part.groups)):
                if values is not None and len(values) != len(part.y):
                    raise DataError(f"{path} has {len(values)} {subject}, and {len(part.y)} labels")
        if test is None:
            train, test = _split_train_test(train, seed, test_share)
        return _encode_sets(path, train, test)
    except SpecError as error:
        raise DataError(str(error)) from None


def _read_sets(path: Path, label: str, column: str) -> tuple[Samples, Samples | None]:
    """Return the samples of a file, and its own test set if it has one."""
    if path.is_dir():
        children = {child.name.lower(): child for child in sorted(path.iterdir()) if child.is_dir()}
        folders = [next((children[name] for name in names if name in children), None) for names in (TRAIN, TEST)]
        if folders[0] is not None and folders[1] is not None:
            return _read_sets(folders[0], label, column)[0], _read_sets(folders[1], label, column)[0]
        for ending in (".arrow", ".parquet"):
            if files := sorted(path.glob(f"*{ending}")):
                sets: dict[str, list[Path]] = {}
                for file in files:  # the hub's names are such as train-00000-of-00002.parquet
                    sets.setdefault(re.split(r"[-_.]", file.name.lower())[0], []).append(file)
                first, last = (next((sets[name] for name in names if name in sets), []) for names in (TRAIN, TEST))
                if first and last:
                    return tables.read_samples(first, label, column), tables.read_samples(last, label, column)
                return tables.read_samples(files, label, column), None
        if files := sorted(path.glob("*.json")):
            return _read_leaf(files, column), None
        return image_folders.read_images(path, column), None
    ending = path.suffix.lower()
    if ending in ENDINGS:
        return tables.read_samples([path], label, column), None
    if ending == ".json":
        return _read_leaf([path], column), None
    if ending == ".npz":
        return _read_archive(path, column)
    raise DataError(f"{path}: data are read from {', '.join(ENDINGS)}, .npz, .json of LEAF, and folders of images")


def _split_train_test(samples: Samples, seed: int, share: float) -> tuple[Samples, Samples]:
    order = np.random.default_rng([seed, 0]).permutation(len(samples.y))
    groups = samples.groups
    cut = round(len(order) * share)
    if not 0 < cut < len(order):
        raise DataError(f"{len(order)} samples are too few to test on a share of {share:g} of them")
    train, test = (
        replace(samples, x=samples.x[rows], y=samples.y[rows], groups=None if groups is None else groups[rows])
        for rows in (order[cut:], order[:cut])
    )
    return train, test


def _encode_sets(path: Path, train: Samples, test: Samples) -> Split:
    """Return the samples as tensors: pixels from 0 to 1, other numbers with mean 0 and deviation 1."""
    if train.numbering:  # of a test set in another order, the same column may look like a useful one
        train = _select_inputs([head for head in train.heads if head[0] not in train.numbering], train, path)
    if train.heads != test.heads:
        test = _select_inputs(train.heads, test, path)
    if train.x.shape[1:] != test.x.shape[1:]:
        raise DataError(f"{path}: samples to learn from are {train.x.shape[1:]}, and to test on {test.x.shape[1:]}")
    names, numbers = np.unique(np.concatenate([train.y, test.y]), return_inverse=True)
    if len(names) > min(MAX_CLASSES, len(numbers) // 2):
        raise DataError(f"{path}: {len(numbers)} samples have {len(names)} different labels: classes are needed")
    notes = [*train.notes]
    if train.x.dtype == np.uint8:
        x = [np.divide(part.x, np.float32(255), dtype=np.float32) for part in (train, test)]
        notes.append("pixels of 0 to 255 are scaled to 0 to 1")
    elif train.x.ndim == 2:
        finite = [np.where(np.isfinite(part.x), part.x, np.nan) for part in (train, test)]
        mean, spread = np.nanmean(finite[0], 0), np.nanstd(finite[0], 0)
        spread[spread == 0] = 1
        x = [np.nan_to_num((part - mean) / spread).astype(np.float32) for part in finite]
        missing = sum(int(np.isnan(part).sum()) for part in finite)
        notes += ["columns are scaled to mean 0 and deviation 1"]
        notes += [f"{missing:,} missing values are means"] if missing else []
    else:
        x = [part.x.astype(np.float32) for part in (train, test)]
        if not all(np.isfinite(part).all() for part in x):
            raise DataError(f"{path} has missing or infinite values: fill them, or drop their samples")
    groups = None if train.groups is None else torch.from_numpy(np.unique(train.groups, return_inverse=True)[1])
    shown = ", ".join(map(str, names[:5])) + ", ..." * (len(names) > 5)
    size = " x ".join(map(str, train.x.shape[1:]))
    notes.insert(0, f"{path.name}: {len(numbers):,} samples of {size} numbers, {len(names)} classes: {shown}")
    y = torch.from_numpy(numbers.astype(np.int64))
    return Split(
        torch.from_numpy(x[0]), y[: len(train.y)], torch.from_numpy(x[1]), y[len(train.y) :], len(names),
        names=tuple(map(str, names)), groups=groups, told="; ".join(notes),
    )  # fmt: skip


def _select_inputs(heads: Sequence[Head], samples: Samples, path: Path) -> Samples:
    """Return samples with these inputs, in this order. A word that does not occur in them is an input of zeros.

    Raises DataError if they lack a column of numbers.
    """
    positions = {head: index for index, head in enumerate(samples.heads)}
    if missing := next((name for name, word in heads if word is None and (name, word) not in positions), None):
        raise DataError(f"{path}: the samples to test on have no numbers in column {missing!r}")
    zeros = np.zeros(len(samples.y))
    columns = [samples.x[:, positions[head]] if head in positions else zeros for head in heads]
    return replace(samples, x=np.stack(columns, axis=1), heads=tuple(heads))


def _read_leaf(files: Iterable[Path], column: str) -> Samples:
    if column not in ("", "user"):
        raise DataError(f"LEAF's data are divided by user: set data.partition to column:user, not column:{column}")
    x: list[Any] = []
    y: list[Any] = []
    groups: list[str] = []
    for file in files:
        try:
            content = msgspec.json.decode(text_files.read_file_bytes(file, MAX_FILE_BYTES), type=LeafFile)
            for user in content.users:
                x += content.user_data[user]["x"]
                y += content.user_data[user]["y"]
                groups += [user] * len(content.user_data[user]["y"])
        except (msgspec.MsgspecError, KeyError) as error:
            raise DataError(f"{file} is not data of LEAF, with users and user_data: {format_error(error)}") from None
    try:
        inputs = np.array(x, dtype=np.float32)
    except ValueError:
        raise DataError("LEAF's texts are no numbers: turn them into numbers in a function of your own") from None
    return Samples(inputs, np.array(y), np.array(groups) if column else None)


def _read_archive(path: Path, column: str) -> tuple[Samples, Samples | None]:
    """Return the arrays of an .npz file: images or x, and labels or y, perhaps of a training and a test set."""
    try:
        with np.load(path, allow_pickle=False) as file:
            arrays: Mapping[str, NDArray[Any]] = {name.lower(): file[name] for name in file.files}
    except (OSError, ValueError) as error:
        raise DataError(f"{path} is not an archive of plain NumPy arrays: {format_error(error)}") from None
    groups = arrays.get(column.lower()) if column else None
    if column and groups is None:
        raise DataError(f"{path} has no array {column!r}: it has {', '.join(arrays)}")
    sets: dict[str, dict[str, NDArray[Any]]] = {}
    for name, array in arrays.items():
        words = name.replace("-", "_").split("_")
        part = next((word for word in words if word in (*TRAIN, *TEST)), "")
        kind = "y" if {"y", "label", "labels", "target", "targets"} & set(words) else "x"
        if name != column.lower():
            sets.setdefault(part, {}).setdefault(kind, array)
    complete = {part: roles for part, roles in sets.items() if len(roles) == 2}
    first = next((part for part in (*TRAIN, "") if part in complete), None)
    if first is None:
        raise DataError(
            f"{path} needs the arrays x and y, or x_train, y_train, x_test and y_test; it has {', '.join(arrays)}"
        )
    last = next((part for part in TEST if part in complete), None)
    train = _to_samples(complete[first], groups)
    return train, None if last is None else _to_samples(complete[last], None)


def _to_samples(arrays: Mapping[str, NDArray[Any]], groups: NDArray[Any] | None) -> Samples:
    """Return arrays as samples. Bytes are pixels, whose colours come first."""
    x, y = arrays["x"], arrays["y"]
    if x.dtype == np.uint8 and x.ndim == 3:
        x = x[:, None]
    elif x.dtype == np.uint8 and x.ndim == 4 and x.shape[-1] in (1, 3, 4):
        x = x.transpose(0, 3, 1, 2)
    return Samples(x, y[:, 0] if y.ndim == 2 and y.shape[1] == 1 else y, groups)
