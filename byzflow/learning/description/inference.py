"""Infer a description from samples: for a run on one file, and as the claim of one site among many."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Literal

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from byzflow.errors import DataError
from byzflow.learning.description.encoding import Rows, as_numbers, as_words
from byzflow.learning.description.schema import (
    MAX_MAGNITUDE,
    Array,
    Description,
    Input,
    Label,
    fold_name,
    fold_word,
    format_number,
    sort_words,
)
from byzflow.learning.samples import MAX_CLASSES, Column, Numbers, Samples

Task = Literal["classification", "regression"]
SIGNIFICANT_DIGITS = 4
MIN_CLASS_LIMIT = 10  # a site with a handful of samples may have a class for each
MAX_CODES = 12
NO_VALUES_REASON = "it has no values"


def describe_file(
    samples: Samples, test: Samples | None, rows: Rows, task: Task | None, missing: tuple[str, ...] = ()
) -> Description:
    """Return the description of data that one process reads whole. `rows` are the samples to learn from.

    `missing` are further cells without a value. Columns and words keep the order of the file, and the inputs of words
    are scaled like numbers. Stored figures of sweeps, and checkpoints without a description, rely on this.
    """
    label = _describe_label(samples, test, rows, task, min_class_limit=0)
    if samples.array is not None:
        return Description(label=label, array=_describe_array(samples))
    columns = []
    for name, column in samples.columns.items():
        if isinstance(column, Numbers):
            centre, scale = _compute_moments(name, as_numbers(name, column, missing)[rows])
            spec = Input(name=name, kind="number", centre=centre, scale=scale or 1.0, missing=missing)
            columns.append(Input(name=name, kind="unused", reason=NO_VALUES_REASON) if centre is None else spec)
        else:
            column = as_words(column, missing)
            codes = column.codes[rows]
            shares = np.bincount(codes[codes >= 0], minlength=len(column.words)) / max(1, len(codes))
            spec = Input(name=name, kind="word", words=column.words, shares=tuple(shares.tolist()), missing=missing)
            columns.append(spec if column.words else Input(name=name, kind="unused", reason=NO_VALUES_REASON))
    return Description(label=label, columns=(*columns, *_describe_unused(samples)))


def describe_site(
    samples: Samples,
    test: Samples | None,
    task: Task | None,
    edited: Description | None = None,
    missing: tuple[str, ...] = (),
) -> Description:
    """Return the claim of a site: all information about its data that it sends to other nodes.

    It holds no sample and no count, and does not depend on the order of rows or columns. A column without values is
    a number without a centre. An `edited` description decides the kinds of columns, and their missing values.
    """
    edited_specs = {fold_name(spec.name): spec for spec in (() if edited is None else edited.columns)}
    missing_labels = () if edited is None else edited.label.missing
    label = _describe_label(samples, test, slice(None), task, MIN_CLASS_LIMIT, missing_labels)
    if label.centre is not None and label.scale is not None:
        centre, scale = round_moments(label.centre, label.scale)
        label = replace(label, centre=centre, scale=scale)
    if samples.array is not None:
        return Description(label=label, array=_describe_array(samples))
    columns = _describe_unused(samples)
    for name, column in samples.columns.items():
        default = Input(name=name, kind="number" if isinstance(column, Numbers) else "word")
        spec = edited_specs.get(fold_name(name), default)
        skipped = (*spec.missing, *missing)
        if spec.kind == "word":
            words = sort_words(as_words(column, skipped).words)
            columns.append(Input(name=name, kind="word", words=words, missing=missing))
            continue
        mean, deviation = _compute_moments(name, as_numbers(name, column, skipped))
        rounded = (None, None) if mean is None or deviation is None else round_moments(mean, deviation)
        columns.append(Input(name=name, kind="number", centre=rounded[0], scale=rounded[1], missing=missing))
    return Description(label=label, columns=tuple(sorted(columns, key=lambda spec: spec.name)))


def add_code_values(claim: Description, samples: Samples) -> Description:
    """Return the claim with the values of each column of a few whole numbers, which the user may declare codes."""
    columns = []
    for spec in claim.columns:
        column = samples.columns.get(spec.name)
        values = np.unique(as_numbers(spec.name, column, spec.missing)) if isinstance(column, Numbers) else np.empty(0)
        values = values[~np.isnan(values)]
        codes = spec.kind == "number" and len(values) <= MAX_CODES and not np.mod(values, 1).any()
        columns.append(replace(spec, words=tuple(map(format_number, values))) if codes else spec)
    return replace(claim, columns=tuple(columns))


def merge_user_edits(
    description: Description, claims: Sequence[Description], edited: Description | None
) -> Description:
    """Return a description for people: with the codes that all claims list, and the choices in `edited`.

    Kinds, missing values, words, classes and the form of images stay, and so do columns that these data lack.
    """
    previous = {fold_name(spec.name): spec for spec in (() if edited is None else edited.columns)}
    claimed: dict[str, list[Input]] = {}
    for spec in (spec for claim in claims for spec in claim.columns if spec.centre is not None):
        claimed.setdefault(fold_name(spec.name), []).append(spec)
    columns = []
    for spec in description.columns:
        sources = claimed.get(key := fold_name(spec.name), [])
        codes = {word for source in sources for word in source.words}
        if spec.kind == "number" and all(source.words for source in sources) and len(codes) <= MAX_CODES:
            spec = replace(spec, words=sort_words(codes))
        if (old_spec := previous.pop(key, None)) is not None:
            words = _merge_word_lists(old_spec.words, spec.words, old_spec.missing)
            missing = _merge_word_lists(old_spec.missing, spec.missing, ())
            spec = old_spec if spec.kind == "unused" else replace(spec, words=words, missing=missing)
        columns.append(spec)
    if edited is None:
        return replace(description, columns=tuple(columns))
    label = replace(description.label, missing=edited.label.missing)
    if label.classes:
        label = replace(label, classes=_merge_word_lists(edited.label.classes, label.classes, label.missing))
    return Description(label=label, columns=(*columns, *previous.values()), array=edited.array or description.array)


def _merge_word_lists(old: Sequence[str], new: Sequence[str], missing: Sequence[str]) -> tuple[str, ...]:
    """Return the old words, and then the new ones, without those that mean a missing value."""
    old_words, skipped = {fold_word(word) for word in old}, {fold_word(word) for word in missing}
    words = (*old, *(word for word in new if fold_word(word) not in old_words))
    return tuple(word for word in words if fold_word(word) not in skipped)


def round_moments(centre: float, scale: float) -> tuple[float, float]:
    """Return centre and scale with the few digits of the scale that matter."""
    if not scale:
        return centre, 0.0
    digits = SIGNIFICANT_DIGITS - 1 - math.floor(math.log10(scale))
    return round(centre, digits) + 0.0, min(round(scale, digits), MAX_MAGNITUDE)


def _compute_moments(name: str, values: NDArray[Any]) -> tuple[float | None, float | None]:
    """Return mean and standard deviation, with the same bits for any order of the values; None without a value."""
    values = np.sort(values[~np.isnan(values)])
    if not len(values):
        return None, None
    if (largest := max(-values[0], values[-1])) > MAX_MAGNITUDE:
        raise DataError(f"column {name} has a value of size {largest:g}, at most {MAX_MAGNITUDE:g}: correct the cell")
    if values[0] == values[-1]:
        return float(values[0]), 0.0
    return float(values.mean()), float(values.std())


def _describe_unused(samples: Samples) -> list[Input]:
    return [Input(name=name, kind="unused", reason=reason) for name, reason in samples.unused.items()]


def _describe_array(samples: Samples) -> Array:
    array = samples.array
    assert array is not None
    low, high = 0.0, 255.0 if array.dtype == np.uint8 else 1.0
    if samples.images and array.dtype != np.uint8 and array.size and array.min() < array.max():
        low, high = float(array.min()), float(array.max())
    return Array(shape=array.shape[1:], low=low, high=high, images=samples.images)


def _describe_label(
    samples: Samples,
    test: Samples | None,
    rows: Rows,
    task: Task | None,
    min_class_limit: int,
    missing: tuple[str, ...] = (),
) -> Label:
    name = samples.label_name
    columns: list[Column] = [part.labels for part in (samples, test) if part is not None and part.labels is not None]
    if task == "regression":
        centre, scale = _compute_moments(name, as_numbers(name, columns[0], missing)[rows])
        return Label(name=name, centre=centre, scale=scale)
    where = f"column {name}" if name else "the labels"
    step = 'set data.task = "regression" to predict a number'
    for column in columns:
        if task is None and isinstance(column, Numbers):
            values = as_numbers(name, column, missing)
            if len(fractions := values[np.mod(values, 1) > 0]):
                raise DataError(f'{where} has fractions such as {fractions[0]:g}: {step}, or "classification"')
    classes = {word for column in columns for word in as_words(column, missing).words}
    count = sum(map(len, columns))
    if len(classes) > min(MAX_CLASSES, max(min_class_limit, count // 2)):
        raise DataError(
            f"{count} samples have {len(classes)} different labels: classes are needed in {where}, or {step}"
        )
    return Label(name=name, classes=sort_words(classes))
