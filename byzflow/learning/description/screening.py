"""Decide which values of a table may enter a description: those that enough different people share.

If the person is known, people are counted, and the spelling of a cell does not matter. If not, rows prove nothing. A
deployed site then shares only the columns in `data.inputs`, and a simulation counts rows and looks for people.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import cached_property
from itertools import compress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.errors import DataError
from byzflow.learning.description.encoding import as_words
from byzflow.learning.description.people import (
    MAX_PERSON_ROWS,
    MIN_PEOPLE,
    Candidate,
    Key,
    has_long_numbers,
    is_discrete,
    list_candidates,
)
from byzflow.learning.description.schema import fold_name
from byzflow.learning.readers.columns import DATES_REASON, IDS_REASON, MANY_WORDS_REASON, PERSON_REASON, format_reason
from byzflow.learning.readers.columns import DOUBT_REASON as DOUBT_REASON
from byzflow.learning.readers.personal_columns import (
    FOLLOWS_PERSON,
    FREE_TEXT,
    NUMBER_IDS,
    WORD_IDS,
    clearly_lists_people,
    explain_by_name,
    explain_if_personal,
    has_contacts,
    has_full_names,
    is_id_name,
    is_person_name,
    lists_people,
)
from byzflow.learning.samples import EACH_ROW, MIN_ROWS, Column, Numbers, ReadOptions, Samples, Words

FEW_ROWS_REASON = "its values have fewer rows than data.min_rows"
FEW_PEOPLE_REASON = "its values have fewer people than data.min_rows"
POOLED_LABEL_REASON = "no site alone has data.min_rows people for a value of the label"
# Fewer words are mostly categories, such as "Day Case", or "dealer" in a column "seller".
MIN_LISTED_PEOPLE = 5
_LIST_INPUTS = "if it is a category, list the columns to use in data.inputs"
_STEPS = {
    FEW_ROWS_REASON: "to use them, lower data.min_rows",
    FEW_PEOPLE_REASON: "to use them, lower data.min_rows",
    PERSON_REASON: "set data.person to it; or if it is a category, list the columns to use in data.inputs",
    FOLLOWS_PERSON: "name the person's column in data.person",
    MANY_WORDS_REASON: "to use it, list its categories in data.description",
    **dict.fromkeys((DOUBT_REASON, WORD_IDS, NUMBER_IDS, IDS_REASON, FREE_TEXT, DATES_REASON), _LIST_INPUTS),
}
"""The next step for a user, by the reason for which values that repeat are withheld."""


class Screen:
    """The decisions about one table. `is_site` is false for a table that is shared among simulated nodes.

    `listed` are the columns that the user has chosen as inputs, beside those of `options`.
    """

    def __init__(self, samples: Samples, options: ReadOptions, is_site: bool, listed: Collection[str] = ()) -> None:
        self._samples = samples
        self._min_rows = options.min_rows
        # Without data.person, a user may have raised min_rows to allow for the rows of one person.
        self._min_people = options.min_rows if options.person else min(options.min_rows, MIN_ROWS)
        self._is_site = is_site
        self._declared = fold_name(options.person)
        self._group = fold_name(options.group)
        self._listed = {fold_name(name) for name in (*listed, *(options.inputs or ()))}
        self._listed |= {fold_name(name) for name, kind in options.kinds if kind != "unused"}
        columns = {**samples.columns, **dict(samples.hidden)}
        self._keys = {name: Key(name, column) for name, column in columns.items()}
        if self._declared == EACH_ROW and EACH_ROW not in map(fold_name, columns):
            self._keys[EACH_ROW] = Key(EACH_ROW, Numbers(np.arange(len(samples))))
        self.reasons: dict[str, str] = dict(samples.unused)
        """By column, why all or some of its values are withheld. The methods add to it."""
        self.doubted: list[str] = []
        """The columns that are used, although their words may belong to single people."""
        self.tied_words: dict[str, set[str]] = {}
        """By column, the words that their spelling or other columns tie to a few people. More rows would not help."""

    @property
    def has_ids(self) -> bool:
        """Whether the settings or the name of a column declare the person."""
        return bool(self._ids)

    @property
    def shows_person(self) -> bool:
        return bool(self._ids or self._guessed_ids)

    def get_person_column(self) -> str:
        """Return the column that is declared or named as the person, or ""."""
        ids = [key for key in self._ids if self.is_person_known or not _may_name_sites(key.name)]
        return max(ids, key=lambda key: key.count).name if ids else ""

    def check_words_countable(self) -> None:
        """Raise DataError if words would be shared for their rows alone, which may all be those of one person."""
        if self.get_person_column() or self._min_rows == 1:
            return
        names = []
        for name, column in self._samples.columns.items():
            if not isinstance(column, Words) or self.is_listed(name) or self.explain_if_unused(name):
                continue
            if (_count_rows(column) >= self._min_rows).any():
                names.append(f"{name:.80}")
        if names:
            raise DataError(
                f"the categories of column {', '.join(names)} may belong to single people, as no column identifies a "
                f'person: set data.person to that column, or to "{EACH_ROW}" if each row is another person, or list '
                "the columns to share in data.inputs"
            )

    def is_listed(self, name: str) -> bool:
        return fold_name(name) in self._listed

    def explain_if_unused(self, name: str) -> str:
        """Return why an input column holds ids, names or free text; else ""."""
        if reason := self._explain_if_unused(name):
            self.reasons[name] = reason
        return reason

    def list_words(self, name: str, column: Words) -> tuple[str, ...]:
        """Return the words of an input column that may enter a description, in the order of the column."""
        rows = _count_rows(column)
        has_rows = rows >= self._min_rows
        is_shared = has_rows & self._has_people(column)
        if self.get_person_column() and not self.is_person_known and not self.is_listed(name):
            is_shared[:] = False  # the whole site has too few people
        doubts = self._find_tied_words(name, column, rows)
        counts_rows = self._counts_only_rows(name, column)
        if counts_rows and self.looks_like_people(name, column):
            doubts[:] = True
        self.tied_words[name] = set(compress(column.words, doubts))
        if counts_rows and not doubts.all():
            doubts |= self._find_doubts_by_rows(name, column, rows)
        is_certain = is_shared & ~doubts
        if (is_certain != is_shared).any():
            self.reasons[name] = DOUBT_REASON
        elif (is_shared != has_rows).any():
            self.reasons[name] = FEW_PEOPLE_REASON
        elif len(rows) and not has_rows.any():
            self.reasons[name] = FEW_ROWS_REASON
        return tuple(word for word, is_kept in zip(column.words, is_certain, strict=True) if is_kept)

    def _counts_only_rows(self, name: str, column: Words) -> bool:
        """Return whether neither the user nor another column shows that several people share each word."""
        if self.is_person_known or self.is_listed(name):
            return False
        return not self._is_spread_over_people(column, _count_rows(column))

    def looks_like_people(self, name: str, column: Words) -> bool:
        """Return whether each word of a column may be a person, however many rows it has."""
        return self._min_rows > 1 and len(column.words) >= MIN_LISTED_PEOPLE and clearly_lists_people(name, column)

    def list_rare_classes(self, labels: Words) -> set[str]:
        """Return the classes that too few people have."""
        rows = _count_rows(labels)
        is_shared = self._has_people(labels, is_label=True)
        is_binding = self._is_site or bool(self._declared)
        if not is_binding and not _holds_most_rows(is_shared, rows):  # the task may be to recognize the person
            return set()
        for key in self._guessed_ids:
            is_spread = key.count_by_word(labels) >= self._min_people
            if _holds_most_rows(is_spread, rows):
                is_shared &= is_spread
        return {word for word, is_kept in zip(labels.words, is_shared, strict=True) if not is_kept}

    def may_tell_mean(self, name: str, values: NDArray[Any]) -> bool:
        """Return whether enough people have a value in a column of numbers."""
        has_value = Words(np.where(np.isnan(values), -1, 0), ("",))
        for key in self._ids:
            if 0 < key.count_by_word(has_value)[0] < self._count_needed_people(key, Numbers(values)):
                self.reasons[name] = FEW_PEOPLE_REASON
                return False
        return True

    def list_shown_words(self, name: str) -> tuple[str, ...]:
        """Return the words of an input column that a log may show. The name may have another letter case."""
        for own_name, column in self._samples.columns.items():
            if fold_name(own_name) == fold_name(name) and not self.explain_if_unused(own_name):
                return self.list_words(own_name, as_words(column))
        return ()

    def list_shown_classes(self) -> list[str]:
        """Return the classes that a log may show."""
        assert self._samples.labels is not None
        labels = as_words(self._samples.labels)
        rare = self.list_rare_classes(labels)
        if explain_if_personal("", labels):
            return []
        return [word for word, rows in labels.count_rows().items() if rows >= self._min_rows and word not in rare]

    def list_warned(self) -> dict[str, str]:
        """Return the reason for each withheld column that may be a category, because its values repeat."""
        warned = {name: reason for name, reason in self.reasons.items() if self._may_be_category(name, reason)}
        return warned | {key.name: PERSON_REASON for key in self._ids if key.name in warned}

    def _may_be_category(self, name: str, reason: str) -> bool:
        key = self._keys.get(name)
        if reason not in _STEPS or key is None:
            return False
        if fold_name(name) in self._listed:
            return True
        if self._declared and reason in (PERSON_REASON, FOLLOWS_PERSON):
            return False
        if name in self._samples.columns and isinstance(key.column, Words) and reason != PERSON_REASON:
            return True
        return reason == FEW_PEOPLE_REASON or 0 < 2 * key.count <= key.sizes.sum()

    @cached_property
    def _ids(self) -> list[Key]:
        """The columns that the settings or their own names declare to be the person."""
        if self._declared:
            return [key for name, key in self._keys.items() if fold_name(name) == self._declared]
        return [key for key in self._keys.values() if self._is_named_id(key)]

    def _is_named_id(self, key: Key) -> bool:
        if not is_person_name(key.name) or fold_name(key.name) in self._listed or not is_discrete(key.column):
            return False
        if fold_name(key.name) == self._group and (self._is_site or _may_name_sites(key.name)):
            return False
        if not key.is_filled:
            return False
        if not is_id_name(key.name):  # "subject" may be maths or physics
            return key.has_many_even_values and self._is_spelt_like_id(key)
        return self._is_site or key.count >= self._min_people

    def _is_spelt_like_id(self, key: Key) -> bool:
        return key.name not in self._samples.columns or bool(explain_if_personal(key.name, key.column))

    @cached_property
    def is_person_known(self) -> bool:
        return bool(self._declared) or any(key.count >= self._min_people for key in self._ids)

    def _count_needed_people(self, key: Key, column: Column) -> int:
        """Return the usual number. If a found id has fewer people, a value that changes between visits needs all."""
        if self._declared or key.count >= self._min_people or key.is_fixed(column):
            return self._min_people
        return key.count

    def _has_people(self, column: Words, is_label: bool = False) -> NDArray[np.bool_]:
        is_shared = np.ones(len(column.words), bool)
        for key in self._ids:
            needed = self._count_needed_people(key, column)
            # Classes in long runs, or with one that is seldom, look fixed.
            if is_label and not self._declared and 0 < key.count < needed and key.has_two_words(column, self._min_rows):
                needed = key.count
            is_shared &= key.count_by_word(column) >= needed
        return is_shared

    @cached_property
    def _candidates(self) -> list[Candidate]:
        """The columns that may be the person, and that tell more people apart than the known ids."""
        has_words = any(isinstance(column, Words) for column in self._samples.columns.values())
        if self._declared or self._min_rows == 1 or not (has_words or self._samples.hidden):
            return []
        known_people = max((key.count for key in self._ids), default=0)
        if known_people == len(self._samples):
            return []
        return [candidate for candidate in list_candidates(self._keys) if candidate.key.count > known_people]

    @cached_property
    def _guessed_ids(self) -> list[Key]:
        """The columns that behave as the person does. The user has not listed them as inputs."""
        unlisted = [candidate for candidate in self._candidates if fold_name(candidate.key.name) not in self._listed]
        return [candidate.key for candidate in unlisted if self._behaves_like_id(candidate)]

    def _behaves_like_id(self, candidate: Candidate) -> bool:
        key = candidate.key
        if not key.is_filled:
            return False
        if not key.has_many_even_values:
            is_tiny_site = self._is_site and key.sizes.max() <= 2 * MAX_PERSON_ROWS
            return bool(is_tiny_site and isinstance(key.column, Words) and len(candidate.twins) >= 2)
        has_fine_follower = bool(candidate.twins) or any(other.count >= MIN_PEOPLE for other in candidate.followers)
        if not has_fine_follower and len(candidate.followers) < 2:  # one is usual: a job title tells the department
            return False
        if self._is_site:
            return True
        # Nothing leaves a simulation but its model, so that needs more evidence.
        if not _holds_codes(key):
            return False
        if key.has_few_rows and any(map(_holds_codes, candidate.twins)):
            return True
        return key.name in self._samples.columns and bool(explain_if_personal(key.name, key.column))

    def _explain_if_unused(self, name: str) -> str:
        key = self._keys[name]
        is_listed = fold_name(name) in self._listed
        if is_listed and isinstance(key.column, Numbers):
            return ""
        if key in self._ids:
            return PERSON_REASON
        if self._follows_person(key):
            return FOLLOWS_PERSON
        if is_listed:
            return ""
        if isinstance(key.column, Numbers):
            return explain_if_personal(name, key.column)
        if self.is_person_known and is_id_name(name):  # such as variant_id: the count of people decides
            return ""
        if not self.is_person_known and (has_contacts(key.column) or has_full_names(name, key.column)):
            return WORD_IDS
        return explain_by_name(name, key.column)

    def _follows_person(self, key: Key) -> bool:
        """Return whether a column follows the person one to one. A height may do so too, and is no id."""
        if self._min_rows == 1 or not _holds_codes(key):
            return False
        people = [person for person in self._ids if person.count >= self._min_people]
        if isinstance(key.column, Numbers):
            people += [person for person in self._guessed_ids if isinstance(person.column, Words)]
        return any(person.is_twin(key) for person in people)

    def _find_tied_words(self, name: str, column: Words, rows: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return for each word whether other columns suggest that too few people have it."""
        doubts = np.zeros(len(rows), bool)
        for key in self._guessed_ids:
            people = key.count_by_word(column)
            if _holds_most_rows(people >= self._min_people, rows) or not self.is_listed(name):
                doubts |= self._find_words_of_few_people(key, people)
        return doubts

    def _is_spread_over_people(self, column: Words, rows: NDArray[np.int64]) -> bool:
        """Return whether a guessed id shows that the words of a column are categories."""
        if any(map(is_person_name, self._keys)):  # that name would refute the guess
            return False
        for key in self._guessed_ids:
            has_many_people = _holds_codes(key) and key.count >= max(MIN_PEOPLE, 2 * len(rows))
            if has_many_people and _holds_most_rows(key.count_by_word(column) >= self._min_people, rows):
                return True
        return False

    def _find_words_of_few_people(self, key: Key, people: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return for each word whether too few people have it, if this guessed id is the person."""
        is_likely_person = self._is_site and key.has_few_rows
        has_many_words = len(people) >= min(MIN_PEOPLE, key.count / 3)
        if is_likely_person or has_many_words:
            return (people > 0) & (people < self._min_people)
        return np.equal(people, 1)  # a word of a category may well belong to a few countries or products

    def _find_doubts_by_rows(self, name: str, column: Words, rows: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return for each word whether it has too few rows for a column that looks like ids or names."""
        may_be_few_people = rows < self._min_people * MAX_PERSON_ROWS
        is_small = rows <= MAX_PERSON_ROWS
        looks_personal = bool(explain_if_personal(name, column))
        if looks_personal and 2 * is_small.sum() >= len(rows):
            return may_be_few_people
        if self._min_rows == 1:
            return np.zeros(len(rows), bool)
        is_long_list = looks_personal and len(rows) >= MAX_PERSON_ROWS
        is_doubted = is_small.sum() >= MIN_PEOPLE or is_long_list
        if is_doubted and self._is_site:
            return may_be_few_people | is_long_list
        if (is_doubted or lists_people(name, column)) and (rows >= self._min_rows).any():
            self.doubted.append(name)
        return np.zeros(len(rows), bool)


def format_doubt(names: Collection[str]) -> str:
    """Return the warning for the columns in `Screen.doubted`."""
    return (
        f"the model will store the categories of column {', '.join(names)}, which may belong to single people: "
        "set data.person, or list the columns to use in data.inputs"
    )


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


def _may_name_sites(name: str) -> bool:
    return "client" in fold_name(name)  # the clients of a federation are its sites


def _count_rows(column: Words) -> NDArray[np.int64]:
    return np.bincount(column.codes[column.codes >= 0], minlength=len(column.words))


def _holds_most_rows(is_chosen: NDArray[np.bool_], rows: NDArray[np.int64]) -> bool:
    return bool(2 * rows[is_chosen].sum() > rows.sum())


def _holds_codes(key: Key) -> bool:
    return isinstance(key.column, Words) or has_long_numbers(key.column)
