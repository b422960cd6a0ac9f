"""Raw samples as the numbers of a model. A sample's encoding depends on the description, never on other samples."""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from difflib import get_close_matches
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.errors import DataError
from byzflow.learning.description.schema import (
    RARE,
    Array,
    Description,
    Input,
    Label,
    fold_name,
    fold_word,
    format_number,
    parse_number,
)
from byzflow.learning.readers import cells
from byzflow.learning.samples import Column, Numbers, Samples, Words

MISSING, UNKNOWN = -1, -2
"""The codes of a cell without a value, and of a word that the description lacks."""
CHUNK_NUMBERS = 1 << 20
Rows = NDArray[np.int64] | slice


@dataclass
class Findings:
    """Statistics and problems that the encoding met in the columns of a table, by column name."""

    missing: dict[str, int] = field(default_factory=dict)
    """The number of cells without a value."""
    unknown: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The words that the description lacks. They count as missing values."""
    absent: list[str] = field(default_factory=list)
    """The columns that the samples lack. All their values count as missing."""
    magnitude: dict[str, float] = field(default_factory=dict)
    """The root mean square of a column's encoded numbers. It is near 1 for data that fit the description."""


def encode_inputs(
    description: Description, samples: Samples, rows: Rows = slice(None)
) -> tuple[NDArray[Any], Findings]:
    """Return the inputs (rows, ...) in float32 of these rows of the samples. Raises DataError if they do not fit."""
    indices = np.arange(len(samples))[rows]
    findings = Findings()
    if description.array is not None:
        return _encode_array(description.array, samples, indices), findings
    if samples.array is not None:
        raise DataError("the description is of a table, and these samples are images or arrays")
    inputs = np.empty((len(indices), *description.shape), np.float32)
    columns, start = match_columns(description.columns, samples.columns), 0
    for spec in description.columns:
        if spec.kind == "unused":
            continue
        column = columns.get(spec.name)
        if column is None:
            findings.absent.append(spec.name)
            column = Numbers(np.full(len(samples), np.nan, np.float32))
        encode = _encode_numbers if spec.kind == "number" else _encode_words
        encode(spec, column, indices, inputs[:, start : start + spec.width], findings)
        start += spec.width
    return inputs, findings


def encode_labels(label: Label, labels: Column) -> tuple[NDArray[Any], NDArray[np.bool_], tuple[str, ...]]:
    """Return the label of each sample, whether it has a usable one, and the classes that the description lacks.

    Classes become their indices in int64, and the targets of a regression scaled numbers in float32.
    """
    if label.centre is not None and label.scale is not None:
        values = as_numbers(label.name, labels, label.missing)
        return ((values - label.centre) / label.scale).astype(np.float32), ~np.isnan(values), ()
    codes, unknown = _look_up_codes(as_words(labels, label.missing), label.classes)
    if RARE in label.classes:
        codes[codes == UNKNOWN], unknown = label.classes.index(RARE), ()
    return codes, codes >= 0, unknown


def match_columns(specs: Sequence[Input], columns: Mapping[str, Column]) -> dict[str, Column]:
    """Return the columns by their names in the description. Letter case counts only where two names need it."""
    names = {spec.name for spec in specs}
    folded = {fold_name(name): column for name, column in columns.items() if name not in names}
    matches = {name: columns.get(name, folded.get(fold_name(name))) for name in names}
    return {name: column for name, column in matches.items() if column is not None}


def suggest_columns(absent: Sequence[str], names: Sequence[str], specs: Sequence[Input]) -> str:
    """Return the end of a message with the unused name that is nearest to an absent one, in any order of words."""

    def sort_words(name: str) -> str:
        return " ".join(sorted(re.split(r"[\W_]+", fold_name(name)[:80])))

    described = {fold_name(spec.name) for spec in specs}
    unused = {sort_words(name): name for name in names if fold_name(name) not in described}
    for name in absent[:5]:
        if matches := get_close_matches(sort_words(name), unused, n=1, cutoff=0.8):
            return f"; if {unused[matches[0]][:80]!r} is {name[:80]!r}, rename it"
    return ""


def as_numbers(name: str, column: Column, missing: Sequence[str] = ()) -> NDArray[np.float64]:
    """Return a column as a new array, with NaN for missing and infinite values. Raises DataError for a word in it."""
    if isinstance(column, Words):
        skipped = {fold_word(word) for word in missing}
        numbers = [math.nan if fold_word(word) in skipped else _parse_cell(name, word) for word in column.words]
        values = np.array([*numbers, math.nan])[column.codes]
    else:
        values = column.values.astype(np.float64)
    listed = _is_listed(column.values if isinstance(column, Numbers) else values, missing)
    values[~np.isfinite(values) | listed] = np.nan
    return np.asarray(values)


def as_words(column: Column, missing: Sequence[str] = ()) -> Words:
    """Return a column as words, without those that mean a missing value. Numbers become words in rising order."""
    if isinstance(column, Numbers):
        present = np.isfinite(column.values) & ~_is_listed(column.values, missing)
        distinct = np.unique(column.values[present])
        codes = np.where(present, np.searchsorted(distinct, column.values), MISSING)
        return Words(codes, tuple(format_number(value) for value in distinct))
    skipped = {fold_word(word) for word in missing}
    retained = np.array([fold_word(word) not in skipped for word in column.words], dtype=bool)
    if retained.all():
        return column
    codes = np.append(np.where(retained, np.cumsum(retained) - 1, MISSING), MISSING)[column.codes]
    return Words(codes, tuple(word for word, keep in zip(column.words, retained, strict=True) if keep))


def _is_listed(values: NDArray[Any], words: Sequence[str]) -> NDArray[np.bool_]:
    listed = np.array([parse_number(word) for word in words])
    with np.errstate(over="ignore"):  # 99.9 in float32 is not 99.9 in float64
        return np.isin(values, listed.astype(values.dtype) if values.dtype.kind == "f" else listed)


def _parse_cell(name: str, word: str) -> float:
    if (folded := fold_name(word)) in cells.MISSING_NUMBERS or folded in cells.BOOLEANS:
        return cells.BOOLEANS.get(folded, math.nan)
    number = cells.parse_number(cells.normalize_cell(word))
    if number is None or number.ambiguous == ",":
        raise DataError(f"column {name} must hold numbers, got {word!r:.40}: write a plain number, or leave it empty")
    return number.value


def _look_up_codes(column: Words, vocabulary: Sequence[str]) -> tuple[NDArray[np.int64], tuple[str, ...]]:
    """Return the index of each cell in the vocabulary, and the words that the vocabulary lacks."""
    exact = {word: index for index, word in enumerate(vocabulary)}
    folded = {fold_word(word): index for word, index in exact.items()}
    by_value = {parse_number(word): index for word, index in exact.items()}  # "07" where a reader found 7
    by_value = {value: index for value, index in by_value.items() if not math.isnan(value)}
    indices = [
        exact.get(word, folded.get(fold_word(word), by_value.get(parse_number(word), UNKNOWN))) for word in column.words
    ]
    unknown = tuple(word for word, index in zip(column.words, indices, strict=True) if index == UNKNOWN)
    return np.array([*indices, MISSING], dtype=np.int64)[column.codes], unknown


def _encode_numbers(spec: Input, column: Column, rows: NDArray[Any], out: NDArray[Any], findings: Findings) -> None:
    assert spec.centre is not None
    assert spec.scale is not None
    values = as_numbers(spec.name, column, spec.missing)[rows]
    missing = np.isnan(values)
    with np.errstate(over="ignore"):
        values -= spec.centre
        values /= spec.scale
        values[missing] = 0
        out[:, 0] = values
    if not np.isfinite(out).all():
        raise DataError(f"column {spec.name} has a value too large for its scale {spec.scale:g}: correct the cell")
    findings.missing[spec.name] = count = int(missing.sum())
    findings.magnitude[spec.name] = math.sqrt(values @ values / max(1, len(values) - count))


def _encode_words(spec: Input, column: Column, rows: NDArray[Any], out: NDArray[Any], findings: Findings) -> None:
    codes, unknown = _look_up_codes(as_words(column, spec.missing), spec.words)
    codes = codes[rows]
    shares = np.array(spec.shares or (0.0,) * len(spec.words))
    deviations = np.sqrt(shares * (1 - shares))
    deviations[deviations == 0] = 1
    out[:] = (0 - shares) / deviations
    hits = np.flatnonzero(codes >= 0)
    out[hits, codes[hits]] = ((1 - shares) / deviations)[codes[hits]]
    findings.missing[spec.name] = int((codes == MISSING).sum())
    if unknown:
        findings.unknown[spec.name] = unknown


def _encode_array(spec: Array, samples: Samples, rows: NDArray[Any]) -> NDArray[Any]:
    raw = samples.array
    if raw is None or raw.shape[1:] != spec.shape:
        got = "a table" if raw is None else f"the shape {raw.shape[1:]}"
        raise DataError(f"the description expects samples of the shape {spec.shape}, got {got}")
    if spec.images and len(raw):
        eight_bits = (spec.low, spec.high) == (0, 255)
        if (eight_bits and raw.max() > 255) or (spec.high > 255 and raw.dtype == np.uint8):
            raise DataError(
                f"the description expects pixels of {spec.low:g} to {spec.high:g}, got {raw.min():g} to {raw.max():g}: "
                "save all images with the same number of bits"
            )
    inputs = np.empty((len(rows), *spec.shape), np.float32)
    step = max(1, CHUNK_NUMBERS // math.prod(spec.shape))
    for start in range(0, len(rows), step):
        chunk = inputs[start : start + step]
        with np.errstate(over="ignore", invalid="ignore", divide="ignore"):
            chunk[:] = raw[rows[start : start + step]]
            chunk -= np.float32(spec.low)
            chunk /= np.float32(spec.high - spec.low)
        if not np.isfinite(chunk).all():
            raise DataError("the samples have missing or infinite values: fill them, or drop these samples")
    return inputs
