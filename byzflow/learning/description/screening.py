"""Decide which values of a table may enter a description: those that enough different people share.

`data.person` tells who is a person. The spelling of a cell never matters, and a header can only cause a refusal.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from itertools import compress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.errors import DataError
from byzflow.learning.description.encoding import as_words
from byzflow.learning.description.schema import Description, fold_name, join_words
from byzflow.learning.readers.columns import DATES_REASON, IDS_REASON, MANY_WORDS_REASON, format_reason
from byzflow.learning.samples import EACH_ROW, MIN_ROWS, Column, ReadOptions, Samples, Words

FEW_PEOPLE_REASON = "its values have fewer people than data.min_rows"
POOLED_LABEL_REASON = "no site alone has data.min_rows people for a value of the label"
_STEPS = {
    FEW_PEOPLE_REASON: "to use them, lower data.min_rows",
    **dict.fromkeys((IDS_REASON, DATES_REASON), "if it is a category, list the columns to use in data.inputs"),
    MANY_WORDS_REASON: "to use it, list its categories in data.description",
}
"""The next step for a user, by the reason for which values that repeat are withheld."""
# Whole headers, in lower case and without separators.
PERSON_HEADERS = ("patientid", "subjectid", "participantid", "personid", "customerid", "userid", "mrn")
PRIVATE_HEADERS = ("surname", "firstname", "lastname", "fullname", "patientname", "email")
MAX_LISTED_COLUMNS = 12


class Screen:
    """The decisions about one table."""

    def __init__(self, samples: Samples, options: ReadOptions) -> None:
        self._samples = samples
        self.options = options
        self._people = encode_people(samples, options.person)
        self.reasons: dict[str, str] = dict(samples.unused)
        """By column, why all or some of its values are withheld. The methods add to it."""

    def count_people(self, column: Words) -> NDArray[np.int64]:
        """Return the number of people who have each word. A row without an id adds none."""
        if self._people is None:
            return np.array([*column.count_rows().values()], np.int64)
        rows = (column.codes >= 0) & (self._people >= 0)
        pairs = np.unique(column.codes[rows].astype(np.int64) * len(rows) + self._people[rows])
        return np.bincount(pairs // max(1, len(rows)), minlength=len(column.words))

    def list_words(self, name: str, column: Words) -> tuple[str, ...]:
        """Return the words of an input column that may enter a description, in the order of the column."""
        has_rows = np.array([*column.count_rows().values()]) >= self.options.min_rows
        is_shared = self.count_people(column) >= self.options.min_rows
        if (is_shared != has_rows).any() or (column.words and not is_shared.any()):
            self.reasons[name] = FEW_PEOPLE_REASON
        return tuple(compress(column.words, is_shared))

    def list_rare_classes(self, labels: Words) -> set[str]:
        """Return the classes that too few people have. Images and arrays have no people."""
        if not self.options.person:
            return set()
        return set(compress(labels.words, self.count_people(labels) < self.options.min_rows))

    def may_tell_mean(self, name: str, values: NDArray[Any]) -> bool:
        """Return whether enough people have a value in a column of numbers."""
        has_value = Words(np.where(np.isnan(values), -1, 0), ("",))
        if self.options.person and 0 < self.count_people(has_value)[0] < self.options.min_rows:
            self.reasons[name] = FEW_PEOPLE_REASON
            return False
        return True

    def list_shown_words(self, name: str) -> tuple[str, ...]:
        """Return the words of an input column that a log may show. The name may have another letter case."""
        for own_name, column in self._samples.columns.items():
            if fold_name(own_name) == fold_name(name):
                return self.list_words(own_name, as_words(column))
        return ()

    def list_shown_classes(self) -> list[str]:
        """Return the classes that a log may show."""
        assert self._samples.labels is not None
        labels = as_words(self._samples.labels)
        return [*compress(labels.words, self.count_people(labels) >= self.options.min_rows)]

    def list_warned(self) -> dict[str, str]:
        """Return the reason for each withheld input, and for each unused column whose values repeat as categories."""
        hidden = dict(self._samples.hidden)
        warned = {}
        for name, reason in self.reasons.items():
            if reason not in _STEPS:
                continue
            sizes = count_values(hidden[name]) if name in hidden else np.zeros(0)
            if name in self._samples.columns or 0 < 2 * len(sizes) <= sizes.sum():
                warned[name] = reason
        return warned


def encode_values(column: Column) -> NDArray[np.int64]:
    """Return for each row a number from 0 that is equal where the cells are, and -1 for a missing cell."""
    values = np.where(column.codes >= 0, column.codes, np.nan) if isinstance(column, Words) else column.values
    is_present = np.isfinite(values)
    codes = np.full(len(values), -1, np.int64)
    codes[is_present] = np.unique(values[is_present], return_inverse=True)[1]
    return codes


def count_values(column: Column) -> NDArray[np.int64]:
    """Return the number of rows of each different value."""
    codes = encode_values(column)
    return np.bincount(codes[codes >= 0])


def encode_people(samples: Samples, person: str) -> NDArray[np.int64] | None:
    """Return `encode_values` of the column `person`; None if there is none, so that each row is another person."""
    for name, column in samples.hidden:
        if person and fold_name(name) == fold_name(person):
            return encode_values(column)
    return None


def ask_for_person(samples: Samples) -> str:
    """Return the refusal of a table without `data.person`. Columns whose values repeat as ids do come first."""
    ranks = {}
    for name, column in (*samples.hidden, *samples.columns.items()):
        is_number = name in samples.columns and not isinstance(column, Words)
        is_measured = not isinstance(column, Words) and (np.nan_to_num(column.values) % 1).any()
        repeats = 0 if is_measured else np.count_nonzero(count_values(column) > 1)
        ranks[name] = repeats < MIN_ROWS, is_number, -repeats
    names = join_words(sorted(ranks, key=ranks.__getitem__), MAX_LISTED_COLUMNS)
    return (
        f"data.person is missing: set it to the column that tells which rows belong to one person or thing, or set "
        f'data.person = "{EACH_ROW}" if none has two rows. The columns are {names}'
    )


def check_headers(samples: Samples, description: Description, options: ReadOptions, listed: Collection[str]) -> None:
    """Raise DataError if a header contradicts the settings. `listed` are the inputs that a schema file has chosen."""
    chosen = {*map(fold_name, (*listed, *(options.inputs or ())))}
    if options.person == EACH_ROW and not options.splits_rows:
        for name, column in (*samples.hidden, *samples.columns.items()):
            if _fold_header(name) in PERSON_HEADERS and count_values(column).max(initial=0) > 1:
                raise DataError(
                    f'data.person is "{EACH_ROW}", but column {name} repeats its ids: set data.person = "{name}"'
                )
    for spec in description.columns:
        if spec.words and _fold_header(spec.name) in PRIVATE_HEADERS and fold_name(spec.name) not in chosen:
            raise DataError(
                f"the model would store the values of column {spec.name}: add it to data.exclude, or list all "
                "columns to use in data.inputs"
            )


def format_disclosure(description: Description) -> str:
    """Return the names of the columns of which a description holds values, and the key that leaves one out."""
    categories = [spec.name for spec in description.columns if spec.words]
    numbers = [spec.name for spec in description.columns if spec.centre is not None]
    parts = []
    if categories:
        parts.append(f"the categories of {join_words(categories, len(categories))}")
    if numbers:
        parts.append(f"the mean and deviation of {join_words(numbers, MAX_LISTED_COLUMNS)}")
    return f"{' and '.join(parts) or 'no values of columns'}; to leave a column out, add it to data.exclude"


def format_warnings(reasons: Mapping[str, str]) -> Iterator[str]:
    """Yield a line for each reason of `Screen.list_warned`, with its columns and the key that keeps them."""
    for reason in dict.fromkeys(reasons.values()):
        names = [f"{name:.80}" for name in reasons if reasons[name] == reason]
        if reason == POOLED_LABEL_REASON:
            yield f"{reason} {names[0]}, so this run counts all sites together: nodes would need data.description"
            continue
        columns = "column" if len(names) == 1 else "each of the columns"
        cause = format_reason(reason)
        yield f"{columns} {', '.join(names)} is withheld, wholly or in part, as {cause}: {_STEPS[reason]}"


def _fold_header(name: str) -> str:
    return re.sub(r"[\W_]", "", name.casefold())
