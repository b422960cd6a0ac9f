"""Infer a description from samples: for a run on one file, and as the claim of one site among many."""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, Literal

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from byzflow.errors import DataError
from byzflow.learning.description.encoding import Rows, as_numbers, as_words
from byzflow.learning.description.schema import (
    MAX_MAGNITUDE,
    RARE,
    Array,
    Description,
    Input,
    Label,
    fold_name,
    fold_word,
    sort_words,
)
from byzflow.learning.description.screening import FEW_PEOPLE_REASON, Screen
from byzflow.learning.readers.columns import EXCLUDED_REASON, PERSON_REASON, SPLIT_PERSON_REASON
from byzflow.learning.samples import MAX_CLASSES, MAX_WORDS, Column, Numbers, Samples, Words

Task = Literal["classification", "regression"]
SIGNIFICANT_DIGITS = 4
MIN_CLASS_LIMIT = 10  # a site with a handful of samples may have a class for each
MAX_CODES = 12
OPPOSITE_CLASSES = [{*pair.split()} for pair in ("0 1", "no yes", "n y", "false true", "negative positive", "nein ja")]
NO_VALUES_REASON = "it has no values"


def describe_file(samples: Samples, test: Samples | None, rows: Rows, task: Task | None, screen: Screen) -> Description:
    """Return the description of data that one process reads whole. `rows` are the samples to learn from.

    Columns and words keep the order of the file, and the inputs of words are scaled like numbers.
    Stored figures of sweeps, and checkpoints without a description, rely on this.
    """
    missing = screen.options.missing_everywhere
    label = _describe_label(samples, test, rows, task, 0, screen)
    label = replace(label, classes=tuple(dict.fromkeys(label.classes)))
    if samples.array is not None:
        return Description(label=label, array=_describe_array(samples))
    columns = []
    for name, column in samples.columns.items():
        if isinstance(column, Words):
            column = as_words(column, missing)
            words = screen.list_words(name, column)
            reason = screen.reasons.get(name, NO_VALUES_REASON)
            columns.append(describe_words(name, column, words, rows, missing, reason))
        elif screen.may_tell_mean(name, values := as_numbers(name, column, missing)):
            columns.append(describe_numbers(name, values[rows], missing, screen.options.min_rows))
        else:
            columns.append(Input(name=name, kind="unused", reason=screen.reasons[name]))
    return Description(label=label, columns=(*columns, *_describe_unused(samples)))


def describe_numbers(name: str, values: NDArray[Any], missing: tuple[str, ...], min_rows: int) -> Input:
    """Return the input for these training values, or an unused column if they are too few."""
    centre, scale = _compute_moments(name, values, min_rows)
    if centre is not None:
        return Input(name=name, kind="number", centre=centre, scale=scale or 1.0, missing=missing)
    return Input(name=name, kind="unused", reason=NO_VALUES_REASON if np.isnan(values).all() else FEW_PEOPLE_REASON)


def describe_words(
    name: str, column: Words, words: tuple[str, ...], rows: Rows, missing: tuple[str, ...], reason: str
) -> Input:
    """Return the input for these words, with their shares in `rows`. Without words, it is unused for this `reason`."""
    if not words:
        return Input(name=name, kind="unused", reason=reason)
    train = Words(column.codes[rows], column.words)
    counts = train.count_rows()
    shares = tuple(counts[word] / max(1, len(train)) for word in words)
    return Input(name=name, kind="word", words=words, shares=shares, missing=missing)


def describe_site(
    samples: Samples,
    test: Samples | None,
    task: Task | None,
    screen: Screen,
    edited: Description | None = None,
    min_class_limit: int = MIN_CLASS_LIMIT,
) -> Description:
    """Return the claim of a site: all information about its data that it sends to other nodes.

    It holds no sample and no count, and does not depend on the order of rows or columns. It withholds words, classes
    and means of fewer than `min_rows` people. An `edited` description decides kinds and missing values.
    """
    edited_specs = {fold_name(spec.name): spec for spec in (() if edited is None else edited.columns)}
    missing_labels = () if edited is None else edited.label.missing
    missing = screen.options.missing_everywhere
    min_rows = screen.options.min_rows
    label = _describe_label(samples, test, slice(None), task, min_class_limit, screen, missing_labels)
    if label.centre is not None and label.scale is not None:
        centre, scale = round_moments(label.centre, label.scale)
        label = replace(label, centre=centre, scale=scale)
    if samples.array is not None:
        return Description(label=label, array=_describe_array(samples))
    columns = _describe_unused(samples)
    if len(samples) < min_rows:  # so few rows cannot tell whether a column is of use, so the site gives no vote
        chosen = (EXCLUDED_REASON, PERSON_REASON, SPLIT_PERSON_REASON)
        columns = [spec if spec.reason in chosen else replace(spec, kind="word") for spec in columns]
    for name, column in samples.columns.items():
        default = Input(name=name, kind="number" if isinstance(column, Numbers) else "word")
        spec = edited_specs.get(fold_name(name), default)
        skipped = (*spec.missing, *missing)
        if spec.kind == "word":
            column = as_words(column, skipped)
            words = sort_words(screen.list_words(name, column))
            reason = FEW_PEOPLE_REASON if len(words) < len(column.words) else ""
            columns.append(Input(name=name, kind="word", words=words, missing=missing, reason=reason))
            continue
        values = as_numbers(name, column, skipped)
        mean, deviation = _compute_moments(name, values, min_rows)
        rounded: tuple[float | None, float | None] = (None, None)
        if mean is not None and deviation is not None and screen.may_tell_mean(name, values):
            rounded = round_moments(mean, deviation)
        columns.append(Input(name=name, kind="number", centre=rounded[0], scale=rounded[1], missing=missing))
    return Description(label=label, columns=tuple(sorted(columns, key=lambda spec: spec.name)))


def add_code_values(claim: Description, samples: Samples, screen: Screen) -> Description:
    """Return the claim with the values of each column of a few whole numbers, which the user may declare codes."""
    columns = []
    for spec in claim.columns:
        column = samples.columns.get(spec.name)
        if spec.kind == "number" and isinstance(column, Numbers):
            values = as_numbers(spec.name, column, spec.missing)
            distinct = np.unique(values[~np.isnan(values)])
            if len(distinct) <= MAX_CODES and not np.mod(distinct, 1).any():
                spec = replace(spec, words=screen.list_words(spec.name, as_words(Numbers(values))))
        columns.append(spec)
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


def _compute_moments(name: str, values: NDArray[Any], min_rows: int) -> tuple[float | None, float | None]:
    """Return mean and standard deviation, with the same bits for any order of the values; None for too few."""
    values = np.sort(values[~np.isnan(values)])
    if len(values) < min_rows:
        return None, None
    if (largest := max(-values[0], values[-1])) > MAX_MAGNITUDE:
        raise DataError(f"column {name} has a value of size {largest:.1g}, at most {MAX_MAGNITUDE:g}: correct the cell")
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
    screen: Screen,
    missing: tuple[str, ...] = (),
) -> Label:
    name = samples.label_name
    min_rows = screen.options.min_rows
    columns: list[Column] = [part.labels for part in (samples, test) if part is not None and part.labels is not None]
    if task == "regression":
        values = as_numbers(name, columns[0], missing)
        centre, scale = _compute_moments(name, values[rows], min_rows)
        is_withheld = centre is None or not screen.may_tell_mean(name, values)
        if is_withheld and len(samples):  # the scale tells the task, and the class that the site has samples
            return Label(name=name, classes=(RARE,), scale=0.0)
        return Label(name=name, centre=centre, scale=scale)
    where = f"column {name}" if name else "the labels"
    step = 'set data.task = "regression" to predict a number'
    for column in columns:
        if task is None and isinstance(column, Numbers) and (np.mod(as_numbers(name, column, missing), 1) > 0).any():
            raise DataError(f'{where} has fractions: {step}, or "classification"')
    classes = sum((as_words(column, missing).count_rows() for column in columns), Counter[str]())
    count = sum(map(len, columns))
    if len(classes) > min(MAX_CLASSES, max(min_class_limit, count // 2)):
        raise DataError(
            f"{count} samples have {len(classes)} different labels: classes are needed in {where}, or {step}"
        )
    common = [word for word, size in classes.items() if size >= min_rows or samples.array is not None]
    labels = as_words(columns[0], missing)
    rare = screen.list_rare_classes(labels)
    if screen.options.person:  # the people of an own test set are not counted
        rare |= classes.keys() - set(labels.words)
    common = [word for word in common if word not in rare]
    if common and {*map(fold_word, classes)} in OPPOSITE_CLASSES:  # the common one tells the name of the other
        common = [*classes]
    is_numbered = classes.keys() <= {*map(str, range(len(classes) + 1))}
    if task is None and isinstance(samples.labels, Numbers) and len(classes) > MAX_WORDS // 2 and not is_numbered:
        raise DataError(f'{where} has {len(classes)} different whole numbers: {step}, or "classification"')
    return Label(name=name, classes=(*sort_words(common), *[RARE] * (len(classes) - len(common))))
