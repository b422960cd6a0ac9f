"""Raw samples as a reader returns them: named columns or images, before a description encodes them."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

Kind = Literal["number", "word", "unused"]
MAX_CLASSES = 1_000_000
MAX_WORDS = 50
"""A column with more different words is not used, unless a description lists its words."""
MIN_ROWS = 5  # the default of data.min_rows
EACH_ROW = "row"  # a value of data.person


@dataclass(frozen=True, eq=False)
class Numbers:
    """A column of numbers (n,), of any real dtype. NaN is a missing value."""

    values: NDArray[Any]

    def __len__(self) -> int:
        return len(self.values)


@dataclass(frozen=True, eq=False)
class Words:
    """A column of words. `codes` (n,) are signed indices into `words`, and -1 is a missing value.

    The words stand in the order of their first appearance.
    """

    codes: NDArray[Any]
    words: tuple[str, ...]

    @classmethod
    def from_cells(cls, cells: Sequence[str]) -> Words:
        codes = {word: code for code, word in enumerate(dict.fromkeys(cells))}
        return cls(np.array([codes[word] for word in cells], np.int32), tuple(codes))

    def __len__(self) -> int:
        return len(self.codes)

    def count_rows(self) -> Counter[str]:
        counts = np.bincount(self.codes[self.codes >= 0], minlength=len(self.words))
        return Counter(dict(zip(self.words, counts.tolist(), strict=True)))


Column = Numbers | Words


@dataclass(frozen=True, eq=False)
class Samples:
    """The n samples of a file. They have either `columns` or an `array`."""

    labels: Column | None = None
    """The class or target of each sample. None only if `ReadOptions.labelled` is false and the file has no labels."""
    label_name: str = ""
    """The name of the column with the labels, if they come from a table."""
    columns: Mapping[str, Column] = field(default_factory=dict)
    """The inputs of a table in the order of the file, without the labels, the groups and the unused columns."""
    unused: Mapping[str, str] = field(default_factory=dict)
    """The other columns of a table, each with the reason, such as "it numbers the rows"."""
    array: NDArray[Any] | None = None
    """Images (n, channels, height, width) with their raw pixel values, or the array (n, ...) of an archive."""
    images: bool = False
    """Whether `array` holds images."""
    groups: NDArray[Any] | None = None
    """For each sample, the value by which the data are divided among the nodes."""
    sources: tuple[str, ...] = ()
    """For each sample of a folder of images, its path below that folder."""
    notes: tuple[str, ...] = ()
    """Notes for the user on data that the reader changed or skipped."""
    kept: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The cells of the columns that `ReadOptions.keep` names, as text."""
    empty_rows: int = 0
    """The number of empty rows of a table that were skipped above a sample."""
    decimal: str = ""
    """The decimal mark with which a table of text was read; "" if it shows none, or both."""
    hidden: tuple[tuple[str, Column], ...] = ()
    """Columns that are no inputs, but may tell which rows belong to one person. Many words become a hash each."""
    are_groups_files: bool = False
    """Whether `groups` are the files of a folder."""
    pooled_file: str = ""
    """The name of a file that holds the rows of all other files again."""

    def __len__(self) -> int:
        if self.array is not None:
            return len(self.array)
        return len(next(iter(self.columns.values()), self.labels or ()))


@dataclass(frozen=True)
class ReadOptions:
    """The options of a reader, from the configuration and the description.

    Names of columns match in any letter case. A name in `kinds` or `missing` that the file lacks is no error.
    """

    label: str = ""
    """The column with the labels. Default: the one with a usual name, such as "label"."""
    group: str = ""
    """The column by which the data are divided: `user` for LEAF, `folder` for images."""
    header: bool | None = None
    """Whether the first row names the columns. Default: the reader detects it."""
    kinds: tuple[tuple[str, Kind], ...] = ()
    """Columns with a fixed kind. The reader returns them as that kind, or raises DataError."""
    missing: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """By column, further cells that are missing values, such as "unknown"."""
    missing_everywhere: tuple[str, ...] = ()
    """Further cells that are missing values in all columns."""
    decimal: str = ""
    """The decimal mark in text, "." or ",". Default: the reader detects it."""
    image_shape: tuple[int, int, int] | None = None
    """The (channels, height, width) to which all images are converted. Default: the reader chooses."""
    labelled: bool = True
    """False for prediction: all rows stay in their order, and labels may be missing or absent."""
    keep: tuple[str, ...] = ()
    """For prediction: the columns of a table whose cells are also returned as text, in `Samples.kept`."""
    min_rows: int = 1
    """The number of people, or else of rows, that a word, a class or a mean needs to enter a description or a log."""
    trained_decimal: str | None = None
    """For prediction: the decimal mark of the training, or "" if it is unknown. Other rows then decide no value."""
    person: str = ""
    """The column that tells which rows belong to one person. Default: rows count as people.

    `EACH_ROW` declares that each row is another person, unless a column has that name.
    """
    inputs: tuple[str, ...] | None = None
    """The only columns to learn from. Default: all but ids, dates and free text."""
    trained_moments: tuple[tuple[str, float, float], ...] = ()
    """For prediction: name, centre and scale of each column of numbers. They stand in for an unknown decimal mark."""
    splits_rows: bool = False
    """Whether single rows are held out for the test, although a column identifies the person."""
    is_strict: bool = False
    """Whether a table is refused without `person`, or if one site's unit spoils an inferred scale."""
    encoding: str = ""
    """The encoding of text tables. Default: UTF-8."""
    test_files: bool | None = None
    """Whether a folder's files with names such as north_test.csv are its test set. None refuses a name in doubt."""
