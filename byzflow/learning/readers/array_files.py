"""Samples that are arrays already: NumPy's archives and LEAF's JSON."""

import zipfile
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from byzflow.common.files import text_files
from byzflow.errors import DataError, format_error
from byzflow.learning.readers.file_sets import TEST, TRAIN, parse_set_name
from byzflow.learning.samples import Column, Numbers, ReadOptions, Samples, Words

MAX_JSON_BYTES = 2**31


class LeafFile(msgspec.Struct):
    """A file of LEAF: the samples of each user."""

    users: list[str]
    user_data: dict[str, dict[str, list[Any]]]


def read_leaf(paths: Iterable[Path], options: ReadOptions) -> Samples:
    if options.group not in ("", "user"):
        raise DataError(f"LEAF's data are divided by user: set data.partition to column:user, got {options.group!r}")
    x: list[Any] = []
    y: list[Any] = []
    groups: list[str] = []
    for path in paths:
        try:
            content = msgspec.json.decode(text_files.read_file_bytes(path, MAX_JSON_BYTES), type=LeafFile)
            for user in content.users:
                x += content.user_data[user]["x"]
                y += content.user_data[user]["y"]
                groups += [user] * len(content.user_data[user]["y"])
        except (msgspec.MsgspecError, KeyError, RecursionError) as error:
            raise DataError(f"{path} is not a LEAF file with users and user_data: {format_error(error)}") from None
    try:
        inputs, labels = np.array(x, dtype=np.float32), np.array(y)
    except ValueError, TypeError:
        raise DataError("LEAF's samples are not numeric: turn them into numbers in a function of your own") from None
    return _to_samples(path, inputs, labels, np.array(groups) if options.group else None, options)


def read_archive(path: Path, options: ReadOptions) -> tuple[Samples, Samples | None]:
    """Return the arrays of an .npz file: images or x, and labels or y, perhaps of a training and a test set."""
    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as archive:
            arrays: Mapping[str, NDArray[Any]] = {name.lower(): archive[name] for name in archive.files}
    except (OSError, ValueError, TypeError, EOFError, zipfile.BadZipFile, zlib.error) as error:
        raise DataError(f"{path} is not an archive of plain NumPy arrays: {format_error(error)}") from None
    group = options.group.lower()
    if group and options.labelled and group not in arrays:
        raise DataError(f"{path} has no array {options.group!r}: it has {', '.join(arrays)}")
    sets: dict[str, dict[str, NDArray[Any]]] = {}
    for name, array in arrays.items():
        role = "y" if {"y", "label", "labels", "target", "targets"} & set(name.replace("-", "_").split("_")) else "x"
        if name != group:
            sets.setdefault(parse_set_name(name)[0], {}).setdefault(role, array)
    sets = {name: roles for name, roles in sets.items() if "x" in roles and ("y" in roles or not options.labelled)}
    train = sets.get(TRAIN) or sets.get("")
    test = next((sets[name] for name in TEST if name in sets), None)
    if train is None and not options.labelled:
        train, test = test, None
    if train is None:
        raise DataError(
            f"{path} needs the arrays x and y, or x_train, y_train, x_test and y_test; it has {', '.join(arrays)}"
        )
    samples = _to_samples(path, train["x"], train.get("y"), arrays.get(group), options)
    return samples, None if test is None else _to_samples(path, test["x"], test.get("y"), None, options)


def _to_samples(
    path: Path, x: NDArray[Any], y: NDArray[Any] | None, groups: NDArray[Any] | None, options: ReadOptions
) -> Samples:
    """Return arrays as samples. Bytes are pixels, whose colours come first."""
    if x.dtype.kind not in "biuf" or not x.ndim:
        raise DataError(f"{path}: samples must be an array of numbers, got {x.dtype} of the shape {x.shape}")
    if x.dtype == np.uint8 and x.ndim == 3:
        x = x[:, None]
    elif x.dtype == np.uint8 and x.ndim == 4 and x.shape[-1] in (1, 3, 4):
        x = x.transpose(0, 3, 1, 2)
    if y is not None:
        y = y[:, 0] if y.ndim == 2 and y.shape[1] == 1 else y
        if y.ndim != 1:
            raise DataError(f"{path}: labels need one value for each sample, got the shape {y.shape}: apply argmax")
        for subject, values in (("samples", x), (f"values of {options.group}", groups)):
            if values is not None and values.shape[:1] != y.shape:
                raise DataError(f"{path} has {len(np.atleast_1d(values))} {subject}, and {len(y)} labels")
    labels = None if y is None else _to_column(y)
    return Samples(labels=labels, array=x, images=x.dtype == np.uint8 and x.ndim == 4, groups=groups)


def _to_column(labels: NDArray[Any]) -> Column:
    return Numbers(labels) if labels.dtype.kind in "iuf" else Words.from_cells(labels.astype(str).tolist())
