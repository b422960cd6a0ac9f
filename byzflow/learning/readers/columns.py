"""The roles of a table's columns, for files of any format: labels, groups, inputs, and those that are not used."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.errors import DataError, suggest_names
from byzflow.learning.readers.cells import is_date, normalize_cell
from byzflow.learning.samples import EACH_ROW, MAX_WORDS, Column, Kind, Numbers, ReadOptions, Samples, Words

LABEL_NAMES = ("label", "labels", "target", "class", "y")
"""Names of the column with the classes, if `data.label` gives none."""
FILE_GROUP = "file"
"""The group that stands for the file of each row, unless a column has this name."""
MAX_WORD_CHARS = 1000
IDS_REASON, EXCLUDED_REASON = "it holds ids", "the settings leave it out"
DATES_REASON = "it holds dates or times"
MANY_WORDS_REASON = f"it has more than {MAX_WORDS} different words"
PERSON_REASON = "it tells the person"
SPLIT_PERSON_REASON = "it identifies the person for the train/test split"
"""Replaces PERSON_REASON if whole people are held out. So a run's description shows its split."""
FEW_REPEATS_REASON = "nearly each row has another word"
MIXED_REASON = "some sites have numbers in it, and as many have words"
_SHOWN_REASONS = {
    EXCLUDED_REASON: "the settings exclude it",
    MANY_WORDS_REASON: f"it has more than {MAX_WORDS} categories",
    PERSON_REASON: "it identifies the person",
    FEW_REPEATS_REASON: "nearly each row has another value",
    MIXED_REASON: "some sites have numbers in it, and as many have categories",
}
"""Schemas store the reasons, and nodes compare their digests. So a reason keeps its text, and only messages change."""
# pandas saves its index under these names.
INDEX_NAME = re.compile(r"|Unnamed: 0(\.\d+)?|__index_level_\d+__")
ID_NAME = re.compile(
    r"(?i:(^|[\W_])(id|idx|uid|uuid|mrn|key)([\W_]|$)|(patient|subject|record|row|user)id$)|[a-z]I[dD]$"
)


class MissingLabels(DataError):
    """Raised when a table lacks the column with the labels, or when that column is empty."""


class Layout:
    """The names of a table's columns, with the options for each. Raises DataError for an unknown name."""

    def __init__(self, path: Path, names: Sequence[str], options: ReadOptions, named: bool = True) -> None:
        self.path, self.names, self.options, self.named = path, names, options, named
        self._kinds = {name.casefold(): kind for name, kind in options.kinds} | dict(options.kinds)
        self._missing: dict[str, frozenset[str]] = {}
        everywhere = self._everywhere = frozenset(
            normalize_cell(cell).casefold() for cell in options.missing_everywhere
        )
        for name, cells in options.missing:
            self._missing[name.casefold()] = everywhere | {normalize_cell(cell).casefold() for cell in cells}
        label = options.label or next((name for name in names if name.lower() in LABEL_NAMES), "")
        self.label = self._find_column(label)
        self.group = self._find_column(options.group)
        self.groups_by_file = self.group is None and options.group == FILE_GROUP
        if options.labelled and self.label is None:
            raise MissingLabels(self._format_unknown_column("data.label", options.label))
        if options.labelled and options.group and self.group is None and not self.groups_by_file:
            raise DataError(self._format_unknown_column("data.partition", options.group))
        self.person = self._find_column(options.person)
        if self.person is None and options.person not in ("", EACH_ROW):
            raise DataError(self._format_unknown_column("data.person", options.person))
        if self.person is not None and self.person == self.label:
            raise DataError(f"{path}: data.person and data.label both name {self.label}: choose another column")
        self._inputs = {self._require_column("data.inputs", name) for name in options.inputs or ()}
        for key, column in (("data.label", self.label), ("data.partition", self.group), ("data.person", self.person)):
            if column in self._inputs:
                raise DataError(f"{path}: {key} names {column}, so it is no input: remove it from data.inputs")
        self.used = [name for name in names if self.get_kind(name) != "unused" or name in (self.label, self.group)]
        self.kept = [*dict.fromkeys(map(self._require_kept_column, options.keep))]

    def get_kind(self, name: str) -> Kind | None:
        is_unlisted = self.options.inputs is not None and name not in self._inputs
        if (is_unlisted or name == self.person) and name not in (self.label, self.group):
            return "unused"
        return self._kinds.get(name) or self._kinds.get(name.casefold())

    def is_chosen(self, name: str) -> bool:
        """Return whether the options decide on a column, so that no guess may leave it out."""
        return name in self._inputs or self.get_kind(name) is not None

    def as_input(self, name: str, column: Words) -> Column | str:
        """Return a column of words as an input, or the reason why it is none."""
        is_listed = name in self._inputs and 0 < len(column.words) <= MAX_WORDS
        if is_listed and max(map(len, column.words)) <= MAX_WORD_CHARS:
            return column
        return as_input(column, self.get_kind(name))

    def get_missing(self, name: str) -> frozenset[str]:
        """Return the further cells that are missing values in a column, in lower case."""
        return self._missing.get(name.casefold(), self._everywhere)

    def _find_column(self, name: str) -> str | None:
        name = _join_lines(normalize_cell(name))
        similar = [other for other in self.names if other.casefold() == name.casefold()]
        matches = [name] if name in self.names else similar
        return matches[0] if name and len(matches) == 1 else None

    def _require_column(self, key: str, name: str) -> str:
        if (column := self._find_column(name)) is None:
            raise DataError(self._format_unknown_column(key, name or '""'))
        return column

    def _require_kept_column(self, name: str) -> str:
        if (column := self._find_column(name)) is None:
            hint = suggest_names(name, [other[:80] for other in self.names])
            raise DataError(f"{self.path} has no column {name!r} to keep; {hint}")
        return column

    def _format_unknown_column(self, key: str, name: str) -> str:
        shown = ", ".join(other[:40] for other in self.names[:12]) + ", ..." * (len(self.names) > 12)
        if not name:
            return f"{self.path}: which column has the classes? Set {key} to one of {shown}"
        if name.isdecimal() and self.named:
            step = f"it has {shown}; if its first row is a sample, set data.header = false"
        elif not self.named:
            step = f"its first row holds no names, so the columns are {shown}; if it does, set data.header = true"
        else:
            step = suggest_names(name, [other[:80] for other in self.names])
        return f"{self.path} has no column {name!r}, which {key} names; {step}"


@dataclass
class Table:
    """The result of reading one format: each column of `layout.used`, or the reason why it cannot be used."""

    layout: Layout
    columns: Mapping[str, Column | str]
    rows_by_file: Sequence[int]
    unlabelled: Counter[str]
    """The cells in the column of labels of those rows that the reader has dropped already."""
    notes: list[str]
    images: NDArray[Any] | None = None
    kept: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The cells of each column of `layout.kept`, as text."""
    empty_rows: int = 0
    hidden: Mapping[str, Column] = field(default_factory=dict)
    """The cells of unused columns, unless the table is read for a prediction."""


def format_reason(reason: str) -> str:
    """Return the stored reason why a column is not used, as a message shows it."""
    return _SHOWN_REASONS.get(reason, reason)


def rename_duplicates(names: Sequence[str]) -> list[str]:
    """Return distinct names as pandas gives them: a, a.1, a.2, and "Unnamed: 3" for none."""
    distinct: dict[str, None] = {}
    repeats = Counter[str]()
    for index, name in enumerate(names):
        unique = name = _join_lines(name) or f"Unnamed: {index}"
        while unique in distinct:
            repeats[name] += 1
            unique = f"{name}.{repeats[name]}"
        distinct[unique] = None
    return list(distinct)


def _join_lines(name: str) -> str:
    """Return a name without the line breaks that fit it into a cell of Excel."""
    return " ".join(part.strip() for part in name.splitlines())


def check_same_names(paths: Sequence[Path], names: Sequence[Sequence[str]]) -> None:
    for path, others in zip(paths, names, strict=True):
        if differing := sorted(set(others) ^ set(names[0])):
            raise DataError(
                f"{path.parent}: its tables have different columns: only one of {paths[0].name} and {path.name} has "
                f"{differing[0][:80]!r}: give them the same columns, or name one file"
            )


def as_input(column: Words, kind: Kind | None) -> Column | str:
    """Return a column of words as an input, or the reason why it is none."""
    words = column.words
    if kind == "word":
        return column
    if not words:
        return Numbers(np.full(len(column), np.nan, np.float32))
    if sum(map(is_date, words[:200])) > len(words[:200]) / 2:
        return DATES_REASON
    if len(words) > MAX_WORDS:
        return MANY_WORDS_REASON
    if max(map(len, words)) > MAX_WORD_CHARS:
        return f"it has a text of more than {MAX_WORD_CHARS:,} characters"
    if len(words) >= max(10, 0.9 * np.count_nonzero(column.codes >= 0)):
        return FEW_REPEATS_REASON
    return column


def to_samples(table: Table, files: Mapping[Path, str]) -> Samples:
    """Return the samples of a table that was read from these files, each with its site.

    Raises DataError if it has no input.
    """
    layout, images = table.layout, table.images
    labels, groups = _read_labels_and_groups(table, files)
    hidden = dict(table.hidden)
    if layout.group is not None and groups is not None:
        hidden[layout.group] = groups
    inputs, unused = _split_columns(table)
    ids = _find_identifiers(layout, inputs, len(files))
    if len(ids) < len(inputs) or unused:  # else there is nothing else to learn from
        unused |= ids
    for name in list(inputs):
        if name in unused:
            hidden[name] = inputs.pop(name)
    pooled_file = _find_pooled_file([*files], table.rows_by_file, inputs)
    if labels is not None and layout.options.labelled:
        labelled = _find_labelled_rows(table, labels)
        if not labelled.all():
            for name, column in inputs.items():
                inputs[name] = select_rows(column, labelled)
            hidden = {name: select_rows(column, labelled) for name, column in hidden.items()}
            table.kept = {name: [*compress(cells, labelled)] for name, cells in table.kept.items()}
            labels, groups = select_rows(labels, labelled), None if groups is None else select_rows(groups, labelled)
            images = None if images is None else images[labelled]
    samples = _build_samples(table, labels, groups, images, inputs, unused, hidden)
    return replace(samples, are_groups_files=layout.groups_by_file, pooled_file=pooled_file)


def _read_labels_and_groups(table: Table, files: Mapping[Path, str]) -> tuple[Column | None, Column | None]:
    layout = table.layout
    labels = None if layout.label is None else _validate_classes(layout, layout.label, table.columns[layout.label])
    groups = None if layout.group is None else _validate_classes(layout, layout.group, table.columns[layout.group])
    if layout.groups_by_file:
        sites = Words.from_cells([*files.values()])
        groups = Words(np.repeat(sites.codes, table.rows_by_file), sites.words)
    return labels, groups


def _split_columns(table: Table) -> tuple[dict[str, Column], dict[str, str]]:
    """Return the possible inputs, and the reason for each unused column. Labels and groups are neither."""
    layout, columns = table.layout, dict(table.columns)
    for name in (layout.label, layout.group):
        columns.pop(name or "", None)
    unused = {name: EXCLUDED_REASON for name in layout.names if layout.get_kind(name) == "unused"}
    if layout.person is not None:
        unused[layout.person] = PERSON_REASON if layout.options.splits_rows else SPLIT_PERSON_REASON
    unused = {name: reason for name, reason in unused.items() if name not in (layout.label, layout.group)}
    unused |= {name: column for name, column in columns.items() if isinstance(column, str)}
    inputs = {name: column for name, column in columns.items() if not isinstance(column, str)}
    for name in [name for name in inputs if name.startswith("Unnamed: ") and layout.get_kind(name) is None]:
        if isinstance(column := inputs[name], Numbers) and np.isnan(column.values).all():
            del inputs[name]  # rows that end with a separator
    return inputs, unused


def _find_identifiers(layout: Layout, inputs: Mapping[str, Column], files: int) -> dict[str, str]:
    return {
        name: reason
        for name, column in inputs.items()
        if not layout.is_chosen(name) and (reason := _explain_if_identifier(name, column, files))
    }


def _find_labelled_rows(table: Table, labels: Column) -> NDArray[np.bool_]:
    """Return which rows have a label, and add a note on the others. Raises MissingLabels if none has one."""
    layout = table.layout
    labelled: NDArray[np.bool_] = labels.codes >= 0 if isinstance(labels, Words) else ~np.isnan(labels.values)
    if dropped := table.unlabelled.total() + sum(table.rows_by_file) - int(labelled.sum()):
        if not labelled.any():
            raise MissingLabels(
                f"{layout.path}: the column {layout.label} is empty: set data.label to the class column"
            )
        cells = ", ".join(map(repr, sorted(table.unlabelled.keys() - {""})))
        table.notes.append(f"{dropped:,} rows without a label are not used" + f" ({cells})" * bool(cells))
    return labelled


def _build_samples(
    table: Table,
    labels: Column | None,
    groups: Column | None,
    images: NDArray[Any] | None,
    inputs: dict[str, Column],
    unused: Mapping[str, str],
    hidden: Mapping[str, Column],
) -> Samples:
    """Return samples of the images, or else of the input columns. Raises DataError if there are neither."""
    layout, path = table.layout, table.layout.path
    if images is None and not inputs:
        shown = list(unused.items())[:3]
        reasons = "".join(f"; {name} is not used, as {format_reason(reason)}" for name, reason in shown)
        raise DataError(
            f"{path} has no column of numbers or of at most {MAX_WORDS} categories, beside {layout.label}{reasons}"
        )
    return Samples(
        labels=labels,
        label_name=layout.label or "",
        columns=inputs if images is None else {},
        unused={name: unused[name] for name in layout.names if name in unused} if images is None else {},
        array=images,
        images=images is not None,
        groups=None if groups is None else _as_array(groups),
        notes=tuple(table.notes),
        kept=table.kept,
        empty_rows=table.empty_rows,
        hidden=tuple(hidden.items()) if layout.options.labelled and images is None else (),
    )


def _find_pooled_file(files: Sequence[Path], rows_by_file: Sequence[int], inputs: Mapping[str, Column]) -> str:
    """Return the name of a file that has exactly the values of two or more others together; else ""."""
    if len(files) < 3 or not inputs or 2 * max(rows_by_file) != sum(rows_by_file):
        return ""
    largest = int(np.argmax(rows_by_file))
    is_pooled = np.repeat(np.arange(len(files)), rows_by_file) == largest
    for column in inputs.values():
        values = column.codes if isinstance(column, Words) else column.values
        if not np.array_equal(np.sort(values[is_pooled]), np.sort(values[~is_pooled]), equal_nan=True):
            return ""
    return files[largest].name


def select_rows(column: Column, rows: NDArray[np.bool_]) -> Column:
    """Return some rows of a column, with only the words that they have."""
    if isinstance(column, Numbers):
        return Numbers(column.values[rows])
    codes = column.codes[rows]
    present, first = np.unique(codes[codes >= 0], return_index=True)
    order = present[np.argsort(first)]
    mapping = np.full(len(column.words) + 1, -1, codes.dtype)
    mapping[order] = np.arange(len(order))
    return Words(mapping[codes], tuple(column.words[code] for code in order))


def _as_array(column: Column) -> NDArray[Any]:
    """Return the value of each row. Numbers that are whole become integers."""
    if isinstance(column, Words):
        words: NDArray[Any] = np.take(np.array([*column.words, "None"], object), column.codes)
        return words
    return column.values.astype(np.int64) if _is_whole(column.values) else column.values


def _validate_classes(layout: Layout, name: str, column: Column | str) -> Column:
    """Return a column of labels or groups. Raises DataError for words that differ only in case or in a full stop."""
    if isinstance(column, str):
        raise DataError(f"{layout.path}: column {name} cannot hold classes, as {column}: choose another column")
    spellings: dict[str, str] = {}
    for word in column.words if isinstance(column, Words) else ():
        if len(word) > MAX_WORD_CHARS:
            raise DataError(
                f"{layout.path}: column {name} has a class of {len(word):,} characters, at most {MAX_WORD_CHARS:,}: "
                "correct the longest cell"
            )
        other = spellings.setdefault(word.casefold().rstrip(".") if len(word) > 1 else word, word)
        if other != word:
            raise DataError(
                f"{layout.path}: column {name} has {other!r} and {word!r}: is this one class? Write them alike"
            )
    return column


def _is_whole(values: NDArray[Any]) -> bool:
    return bool(np.isfinite(values).all() and (values == np.floor(values)).all())


def _explain_if_identifier(name: str, column: Column, files: int) -> str:
    """Return why a column is an index or an id, or "". In data that are sorted by class, it would tell the class."""
    if INDEX_NAME.fullmatch(name):
        return "it only numbers the rows"
    if isinstance(column, Words) or len(column) < 3:
        return ""
    head = column.values[:100]
    head, named = head[head == head], ID_NAME.search(name) is not None
    if not len(head) or not _is_whole(head) or not (named or files > 1 or len(np.unique(head)) == len(head)):
        return ""
    values = column.values[column.values == column.values].astype(np.float64)
    if not _is_whole(values):
        return ""
    steps, rows = np.diff(values), len(values)
    if rows == len(column) and np.count_nonzero(steps != 1) < min(files, rows / 2):
        return "it only numbers the rows"
    distinct = len(np.unique(values))
    if named and (distinct > MAX_WORDS or distinct >= max(5, 0.9 * rows)):
        return IDS_REASON
    # Among so many measured values in so small a range, two would be equal: the odds are e^10 to 1.
    crowded = rows**2 / (2 * (np.ptp(values) + 1)) > 10
    return IDS_REASON if distinct == rows and (crowded or (rows >= 30 and (steps > 0).all())) else ""
