"""Columns of numbers or words from text cells that arrive in chunks. Only the result is kept in memory."""

import re
from array import array
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import nan
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.learning.readers.cells import BOOLEANS, CURRENCIES, MISSING, MISSING_NUMBERS, normalize_cell, parse_number
from byzflow.learning.samples import Numbers, Words

FLOAT64_CELLS = 1 << 18  # a table with more cells holds float32 wherever this loses nothing that matters
MAX_FORMS = 64
AMBIGUOUS = {mark: re.compile(rf"\n[-+]?[1-9]\d?\d?[{mark}]\d\d\d(?![\deE])") for mark in ".,"}
"""Finds cells such as 22,161 in cells that each follow a line break."""


@dataclass(slots=True)
class Occurrence:
    """The first cell of some form, its line, and the number of such cells."""

    cell: str
    line: int
    count: int = 0


def can_fit_float32(values: NDArray[Any]) -> bool:
    """Return whether float32 keeps whole numbers exact, and others to a 100,000th of their range."""
    largest, smallest = float(np.fmax.reduce(values, initial=-np.inf)), float(np.fmin.reduce(values, initial=np.inf))
    size = max(largest, -smallest)
    if size <= 0 or (1e-30 < size < min(2**24, 100 * (largest - smallest))):
        return True
    return size < 2**24 and np.array_equal(values.astype(np.float32), values, equal_nan=True)


@lru_cache(maxsize=64)
def _map_missing_to_nan(missing: frozenset[str]) -> dict[str, str]:
    return dict.fromkeys([*MISSING, *(cell for cell in missing if "." not in cell and "," not in cell)], "nan")


@lru_cache(maxsize=64)
def parse_missing_numbers(missing: frozenset[str]) -> tuple[float, ...]:
    """Return the numbers among cells that are missing values: -999 also stands for -999.0."""
    return tuple(number.value for number in map(parse_number, missing) if number and not (number.unit or number.limit))


class NumberBuilder:
    """Reads cells as numbers, and counts the forms that it meets. Non-numeric cells become NaN.

    `thousands` holds the marks that separate thousands in a cell such as 22,161. `missing` is in lower case.
    Room for `rows` is taken at once, as many arrays that grow side by side leave gaps in memory. With `narrow`, the
    column is float32 as long as that fits.
    """

    __slots__ = (
        "_size",
        "_values",
        "ambiguous",
        "count",
        "decimals",
        "forms",
        "is_strict",
        "missing",
        "plain",
        "thousands",
        "words",
    )

    def __init__(self, missing: frozenset[str], thousands: str = "", rows: int = 0, narrow: bool = False) -> None:
        self.missing, self.thousands = missing, thousands
        self._values, self._size = np.empty(rows, np.float32 if narrow else np.float64), 0
        self.count = self.words = 0
        """The number of cells with a number, and with a word."""
        self.plain = 0
        """The number of cells that are neither ambiguous nor 0. It counts until a decimal mark is proved."""
        self.is_strict = False
        """Whether ambiguous cells are also recorded after other cells have proved a decimal mark."""
        self.decimals = ""
        """The decimal marks that some cell proves."""
        self.ambiguous: dict[str, Occurrence] = {}
        self.forms: dict[tuple[str, str], Occurrence] = {}
        """Cells that are no plain numbers, by ("word", the word), ("unit", the unit), ("limit", "") or ("bool", "")."""

    def add(self, cells: Sequence[str], lines: Sequence[int], known: Mapping[int, float] | None = None) -> None:
        """Append cells. `known` has, by index, the values of those that need no parsing."""
        if known:
            cells = ["0" if index in known else cell for index, cell in enumerate(cells)]
        values = self._parse_plain(cells, lines)
        if values is None:
            values = self._parse_distinct(cells, lines)
        if known:
            values[[*known]] = [*known.values()]
        for code in parse_missing_numbers(self.missing):
            values[values == code] = nan
        end, dtype = self._size + len(values), self._values.dtype
        if dtype == np.float32 and not can_fit_float32(values):
            dtype = values.dtype
        if end > len(self._values) or dtype != self._values.dtype:
            larger = np.empty(2 * end if end > len(self._values) else len(self._values), dtype)
            larger[: self._size] = self.values
            self._values = larger
        self._values[self._size : end] = values
        self._size = end

    @property
    def values(self) -> NDArray[Any]:
        """The numbers so far, without a copy."""
        return self._values[: self._size]

    def _parse_plain(self, cells: Sequence[str], lines: Sequence[int]) -> NDArray[Any] | None:
        """Return the numbers if all cells are plain or missing, and else None. It is ten times as fast."""
        text = "\n" + "\n".join(cells)
        mark = "," if "," in text else "."
        if mark in self.thousands or "_" in text or " " in text or "\t" in text or not text.isascii():
            return None
        texts = cells if mark == "." else text[1:].replace(",", ".").split("\n")
        if len(texts) != len(cells) or (mark == "," and "." in text):
            return None
        try:
            has_gaps = self.count < self._size or not self._size  # else the look-up of each cell is saved
            numerals = map(_map_missing_to_nan(self.missing).get, texts, texts) if has_gaps else texts
            values = np.fromiter(map(float, numerals), np.float64, len(cells))
        except ValueError:
            return None
        count = int(np.count_nonzero(values == values))
        self.count += count
        if mark not in self.decimals or self.is_strict:
            ambiguous = AMBIGUOUS[mark].findall(text)
            self.plain += count - len(ambiguous) - int(np.count_nonzero(values == 0))
            if mark not in self.decimals and text.count(mark) > len(ambiguous):
                self.decimals += mark
            if ambiguous:
                line = lines[text.count("\n", 0, text.index(ambiguous[0]))]
                self.ambiguous.setdefault(mark, Occurrence(ambiguous[0][1:], line)).count += len(ambiguous)
        return values

    def _parse_distinct(self, cells: Sequence[str], lines: Sequence[int]) -> NDArray[Any]:
        distinct: dict[str, Occurrence] = {}
        for cell, line in zip(cells, lines, strict=True):
            if cell not in distinct:
                distinct[cell] = Occurrence(cell, line)
            distinct[cell].count += 1
        values = {cell: self._parse_cell(occurrence) for cell, occurrence in distinct.items()}
        return np.fromiter(map(values.__getitem__, cells), np.float64, len(cells))

    def _parse_cell(self, occurrence: Occurrence) -> float:
        cell, count = normalize_cell(occurrence.cell), occurrence.count

        def record(table: dict[Any, Occurrence], key: object) -> None:
            if key in table or len(table) < MAX_FORMS:
                table.setdefault(key, Occurrence(cell[:60], occurrence.line)).count += count

        lower = cell.casefold()
        if lower in MISSING_NUMBERS or lower in self.missing:
            return nan
        if lower in BOOLEANS:
            self.count += count
            record(self.forms, ("bool", ""))
            return BOOLEANS[lower]
        if (number := parse_number(cell)) is None:
            self.words += count
            record(self.forms, ("word", lower[:60]))
            return nan
        self.count += count
        if number.unit:
            record(self.forms, ("unit", number.unit))
        if number.limit:
            record(self.forms, ("limit", ""))
        if number.decimal not in self.decimals:
            self.decimals += number.decimal
        if not number.ambiguous:
            self.plain += count * bool(number.value)
            return number.value
        record(self.ambiguous, number.ambiguous)
        return number.resolve(self.thousands)

    def list_stray_cells(self) -> list[Occurrence]:
        """Return the forms that keep the column from being one of numbers: words, and units that only some have."""
        units = {unit: cell for (kind, unit), cell in self.forms.items() if kind == "unit"}
        strays = [cell for (kind, _), cell in self.forms.items() if kind == "word"]
        if len(units) == 1:
            [(unit, cell)] = units.items()
            if unit in CURRENCIES or cell.count >= self.count - np.count_nonzero(self.values == 0):
                return strays
        return strays + list(units.values())


class WordBuilder:
    """Numbers cells in the order of their first appearance. It gives up at more than `limit` different ones.

    With `keeps_hashes`, it then keeps a hash of each cell, which still tells equal cells from different ones.
    """

    __slots__ = ("_codes", "_hashes", "limit", "spellings")

    def __init__(self, limit: int, keeps_hashes: bool = False) -> None:
        self.limit, self._codes = limit, array("b")
        self._hashes = array("q") if keeps_hashes else None
        self.spellings: dict[str, int] = {}

    @property
    def has_overflowed(self) -> bool:
        """Whether it gave up. `spellings` then holds some of the cells."""
        return len(self.spellings) > self.limit

    def add(self, cells: Sequence[str]) -> None:
        for cell in () if self.has_overflowed else dict.fromkeys(cells):
            self.spellings.setdefault(cell, len(self.spellings))
            if self.has_overflowed:
                if self._hashes is not None:
                    hashes = [*map(_hash_cell, self.spellings)]
                    self._hashes.extend(map(hashes.__getitem__, self._codes))
                self._codes = array("b")
                break
        if self.has_overflowed and self._hashes is not None:
            self._hashes.extend(map(_hash_cell, cells))
        if not self.has_overflowed:
            if len(self.spellings) >= 1 << (8 * self._codes.itemsize - 1):
                self._codes = array("h" if len(self.spellings) < 1 << 15 else "i", self._codes)
            self._codes.extend(map(self.spellings.__getitem__, cells))

    def build_column(self) -> Words:
        return Words(np.frombuffer(self._codes, self._codes.typecode), tuple(self.spellings))

    def build_hashes(self) -> Numbers:
        """Return the hashes after the builder gave up. The usual markers are missing values."""
        hashes = np.array(self._hashes, np.float64)
        hashes[np.isin(hashes, [*map(_hash_cell, MISSING)])] = nan
        return Numbers(hashes)


def _hash_cell(cell: str) -> int:
    """Return a number of 15 digits, which float64 holds exactly."""
    return 10**14 + hash(cell.strip().casefold()) % 10**14


def align_names(names: Sequence[str], spellings: Sequence[str]) -> list[str]:
    """Return names of columns as `spellings` has them. Letter case counts only where two names need it."""
    exact = set(names) & set(spellings)
    free = {name.casefold(): name for name in spellings if name not in exact}
    return [name if name in exact else free.pop(name.casefold(), name) for name in names]


def merge_words(column: Words, missing: Collection[str], *, ignore_case: bool) -> Words:
    """Return a column with normalized words, and without those in `missing`. The first spelling of a word stays."""
    words: dict[str, tuple[int, str]] = {}
    codes = []
    for word in map(normalize_cell, column.words):
        key = word.casefold() if ignore_case else word
        codes.append(-1 if word in missing else words.setdefault(key, (len(words), word))[0])
    mapping = np.array([*codes, -1], np.min_scalar_type(-len(words) - 1))
    return Words(mapping[column.codes], tuple(word for _, word in words.values()))
