"""Find the columns that tell which rows of a table belong to one person.

A column is the person because `data.person` or its own name says so. Without that, the structure of the table can
suggest one, in any language: other columns keep their value in all rows of a person.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.learning.readers.personal_columns import MIN_LONG_ID
from byzflow.learning.samples import Column, Words

MAX_PERSON_ROWS = 25
"""Where nothing tells the person, so many rows may still be those of one person."""
MIN_PEOPLE = 8  # fewer different values are usual for a category
MAX_PERSON_SHARE = 0.25
MAX_SEARCHED_COLUMNS = 60  # the search compares each pair of them
MAX_PAIRS = 2000
MIN_AGREEMENT = 0.9  # cells of a person may have typing errors
# With fewer, two columns agree by chance.
MIN_EXPECTED_DIFFERENCES = 8
# In standard errors. It is low, because a relation by chance only changes which rows are held out.
MIN_RELATED_ERRORS = 2.0
MIN_TWIN_SHARE = 0.8  # two people may have one name or birthday


class Key:
    """The rows of a table, grouped by the values of one column. `codes` (n,) is -1 where the value is missing."""

    def __init__(self, name: str, column: Column) -> None:
        self.name = name
        self.column = column

    @cached_property
    def codes(self) -> NDArray[np.int64]:
        values = _as_values(self.column)
        is_present = np.isfinite(values)
        codes = np.full(len(values), -1, np.int64)
        codes[is_present] = np.unique(values[is_present], return_inverse=True)[1]
        return codes

    @cached_property
    def sizes(self) -> NDArray[np.int64]:
        """The number of rows of each value."""
        return np.bincount(self.codes[self.codes >= 0])

    @property
    def count(self) -> int:
        return len(self.sizes)

    @property
    def is_filled(self) -> bool:
        """Whether most rows have a value."""
        return bool(2 * self.sizes.sum() > len(self.codes))

    @property
    def has_few_rows(self) -> bool:
        """Whether a usual value has no more rows than one person may have."""
        return not self.count or bool(np.median(self.sizes) <= MAX_PERSON_ROWS)

    @property
    def has_many_even_values(self) -> bool:
        return self.count >= MIN_PEOPLE and bool(self.sizes.max() <= MAX_PERSON_SHARE * self.sizes.sum())

    @cached_property
    def _pairs(self) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Pairs of rows that have the same value."""
        order = np.argsort(self.codes, kind="stable")
        codes = self.codes[order]
        starts = np.flatnonzero((codes[1:] == codes[:-1]) & (codes[1:] >= 0))
        starts = starts[:: 1 + len(starts) // MAX_PAIRS]
        return order[starts], order[starts + 1]

    def count_by_word(self, column: Words) -> NDArray[np.int64]:
        """Return for each word the number of different values in its rows. A missing value adds none."""
        rows = (column.codes >= 0) & (self.codes >= 0)
        width = max(1, self.count)
        pairs = np.unique(column.codes[rows].astype(np.int64) * width + self.codes[rows])
        return np.bincount(pairs // width, minlength=len(column.words))

    def has_two_words(self, column: Words, min_rows: int) -> bool:
        """Return whether each value of this key has two words or more, each in `min_rows` of its rows."""
        rows = (column.codes >= 0) & (self.codes >= 0)
        pairs, sizes = np.unique(
            column.codes[rows].astype(np.int64) * self.count + self.codes[rows], return_counts=True
        )
        common_words = np.bincount(pairs[sizes >= min_rows] % self.count, minlength=self.count)
        return bool((common_words >= 2).all())

    def is_fixed(self, column: Column) -> bool:
        """Return whether a column keeps its value in the rows of each value of this key, as a birthday does."""
        first, second = self._select_pairs(column)
        return bool(np.count_nonzero(first == second) >= MIN_AGREEMENT * len(first))

    def is_followed_by(self, column: Column) -> bool:
        """Return whether a column is fixed for each value of this key, and chance cannot explain that."""
        if not self.is_fixed(column):
            return False
        first, second = self._select_pairs(column)
        shares = np.unique(first, return_counts=True)[1] / max(1, len(first))
        expected_differences = len(first) * (1 - shares @ shares)
        if expected_differences < MIN_EXPECTED_DIFFERENCES:
            return False
        return bool(np.count_nonzero(first != second) <= (1 - MIN_AGREEMENT) * expected_differences)

    def is_related_to(self, column: Column) -> bool:
        """Return whether rows with one value of this key agree in a column more often than by chance."""
        first, second = self._select_pairs(column)
        values, codes = np.unique([first, second], return_inverse=True)
        p, q = (np.bincount(side, minlength=len(values)) / max(1, len(first)) for side in codes.reshape(2, -1))
        chance = p @ q
        variance = max(0.0, float(chance + chance**2 - (p * q) @ (p + q)))  # of one pair, as for Cohen's kappa
        excess = np.count_nonzero(first == second) - len(first) * chance
        return bool(excess > MIN_RELATED_ERRORS * np.sqrt(len(first) * variance))

    def is_twin(self, other: Key) -> bool:
        """Return whether another column follows this one, and has about as many different values."""
        if not self.is_followed_by(other.column):
            return False
        shared_rows = (self.codes >= 0) & (other.codes >= 0)
        return other.count >= MIN_TWIN_SHARE * len(np.unique(self.codes[shared_rows]))

    def _select_pairs(self, column: Column) -> tuple[NDArray[Any], NDArray[Any]]:
        first, second = (_as_values(column, rows) for rows in self._pairs)
        is_present = np.isfinite(first) & np.isfinite(second)
        return first[is_present], second[is_present]


@dataclass(frozen=True)
class Candidate:
    """A column that may be the person, with the columns that follow it, and those of them that do so one to one."""

    key: Key
    followers: tuple[Key, ...]
    twins: tuple[Key, ...]


def list_candidates(keys: Mapping[str, Key]) -> list[Candidate]:
    """Return the columns of words or whole numbers whose values repeat. Of a wide table, words come first."""
    searched = sorted(keys.values(), key=lambda key: not isinstance(key.column, Words))[:MAX_SEARCHED_COLUMNS]
    candidates = []
    for key in searched:
        if not is_discrete(key.column) or key.count < 2 or key.sizes.max() < 2:
            continue
        followers = [other for other in searched if other is not key and key.is_followed_by(other.column)]
        twins = [other for other in followers if key.is_twin(other)]
        candidates.append(Candidate(key, tuple(followers), tuple(twins)))
    return candidates


def is_discrete(column: Column) -> bool:
    """Return whether a column has words or whole numbers."""
    if isinstance(column, Words):
        return True
    values = column.values[np.isfinite(column.values)]
    return bool((values == np.floor(values)).all())


def has_long_numbers(column: Column) -> bool:
    """Return whether a column has whole numbers that are all long, and of one length, as health numbers are."""
    if isinstance(column, Words) or not is_discrete(column):
        return False
    values = column.values[np.isfinite(column.values)]
    if not len(values) or values.min() < MIN_LONG_ID:
        return False
    return len(str(int(values.min()))) == len(str(int(values.max())))


def _as_values(column: Column, rows: NDArray[np.int64] | slice = slice(None)) -> NDArray[Any]:
    """Return numbers that are equal where the cells are, and NaN for a missing cell."""
    if isinstance(column, Words):
        codes = column.codes[rows]
        return np.where(codes >= 0, codes, np.nan)
    return column.values[rows]
