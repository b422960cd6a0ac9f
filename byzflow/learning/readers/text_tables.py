"""CSV files and Excel sheets as named columns: which hold numbers, in which notation, and which hold words."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from byzflow.errors import DataError
from byzflow.learning.readers.cells import BOOLEANS, CURRENCIES, MISSING, MISSING_NUMBERS, is_date, normalize
from byzflow.learning.readers.columns import LABEL_NAMES, Layout, Table, as_input, check_same_names, rename_duplicates
from byzflow.learning.readers.text_columns import FLOAT64_CELLS, NumberBuilder, WordBuilder, merge_words
from byzflow.learning.readers.text_rows import TextTable
from byzflow.learning.samples import MAX_WORDS, Column, Numbers, ReadOptions, Words

MAX_SPELLINGS = 20 * MAX_WORDS  # of a column whose kind is open; several spellings can be one word
NO_LIMIT = 2**31 - 2
NEVER_LABELS = MISSING - {"-", "None", "NA"}
"""Cells that are no class in any table."""


def read_text_tables(paths: Sequence[Path], options: ReadOptions) -> Table:
    """Return the columns of files that have the same ones. Raises DataError."""
    return _TextReader(paths, options).read()


class _TextReader:
    """Reads all columns once, as numbers and as words. It reads a column again if its late cells change the kind."""

    def __init__(self, paths: Sequence[Path], options: ReadOptions) -> None:
        known = {*LABEL_NAMES, options.label, options.group, *(name for name, _ in options.kinds)}
        self.files = [TextTable(path, options.header, {name.casefold() for name in known}) for path in paths]
        self.names = [rename_duplicates(file.names) for file in self.files]
        check_same_names(paths, self.names)
        self.path = paths[0] if len(paths) == 1 else paths[0].parent
        self.options, self.layout = options, Layout(self.path, self.names[0], options, self.files[0].named)
        self.guesses: dict[str, dict[str, str]] = {}
        """For each kind of guess, the columns in which it is made, each with an example."""
        self.rows, self.unlabelled = 0, Counter[str]()
        self.numbers: dict[str, NumberBuilder] = {}
        self.words: dict[str, WordBuilder] = {}

    def read(self) -> Table:
        """Return the table."""
        layout, rows = self.layout, sum(file.count_lines() for file in self.files)
        narrow = rows * len(layout.names) > FLOAT64_CELLS
        for name in layout.used:
            if layout.kind(name) != "word" or name == layout.label:
                self.numbers[name] = NumberBuilder(layout.missing(name), "", rows, narrow and name != layout.label)
            if layout.kind(name) == "word" or name in (layout.label, layout.group):
                self.words[name] = WordBuilder(MAX_SPELLINGS if name == layout.label else NO_LIMIT)
        self._scan(self.numbers, self.words, first=True)
        numeric = {name for name in self.numbers if self._holds_numbers(name)}
        decimals = {mark for name in numeric for mark in self.numbers[name].decimals}
        numbers = {
            name: NumberBuilder(layout.missing(name), marks, rows, narrow)
            for name in layout.used
            if name in numeric and (marks := self._thousands_marks(name, decimals))
        }
        words = {
            name: WordBuilder(MAX_SPELLINGS) for name in layout.used if name not in numeric and name not in self.words
        }
        if layout.label in self.words and layout.label not in numeric and self.words[layout.label].overflowed:
            words[layout.label] = WordBuilder(NO_LIMIT)
        if numbers or words:
            self._scan(numbers, words, first=False)
            self.numbers |= numbers
            self.words |= words
        columns = {name: self._column(name, name in numeric) for name in layout.used}
        notes = [note for file in self.files for note in file.notes]
        return Table(layout, columns, self.rows, self.unlabelled, [*dict.fromkeys(notes), *self._cell_notes()])

    def _cell_notes(self) -> Iterator[str]:
        for examples in self.guesses.values():
            name, example = next(iter(examples.items()))
            yield f"in column {name}" + f" and {len(examples) - 1:,} more" * (len(examples) > 1) + f", {example}"

    def _scan(self, numbers: dict[str, NumberBuilder], words: dict[str, WordBuilder], first: bool) -> None:
        """Feed the builders. In the first scan, a column whose first rows hold words gets a builder of words."""
        label = self.layout.label if self.options.labelled else None
        no_labels = NEVER_LABELS | self.layout.missing(label or "")
        self.rows, self.unlabelled = 0, Counter()
        for file, names in zip(self.files, self.names, strict=True):
            for chunk in file.chunks():
                if label is not None:  # such a row may be a sum or a remark, and must not decide any kind
                    place = names.index(label)
                    absent = {
                        cell
                        for cell in {row[place] for _, row in chunk}
                        if cell.strip() in no_labels or cell.strip().casefold() in self.layout.missing(label)
                    }
                    if absent:
                        self.unlabelled.update(row[place].strip() for _, row in chunk if row[place] in absent)
                        chunk[:] = [(line, row) for line, row in chunk if row[place] not in absent]
                if not chunk:
                    continue
                lines, rows = zip(*chunk, strict=True)
                for name, cells in zip(names, zip(*rows, strict=True), strict=True):
                    if (builder := numbers.get(name)) is not None:
                        builder.add(cells, lines)
                        if first and not self.rows and builder.forms:
                            words.setdefault(name, WordBuilder(MAX_SPELLINGS))
                        if builder.words > MAX_SPELLINGS and not builder.count and self.layout.kind(name) != "number":
                            del numbers[name]
                    if name in words:
                        words[name].add(cells)
                self.rows += len(rows)
                del rows
                chunk.clear()  # before the next one is read

    def _holds_numbers(self, name: str) -> bool:
        """Return whether a column is one of numbers. Raises DataError for numbers with a few words among them."""
        builder, kind = self.numbers[name], self.layout.kind(name)
        if not builder.forms:
            return True
        strays, values = builder.stray_cells(), builder.values[:10_000]
        distinct = len(np.unique(values[values == values]))
        if not strays:
            forms = {form for form, unit in builder.forms if form != "unit" or unit not in f"%{CURRENCIES}"}
            if kind == "number" or not forms - {"bool"}:
                return True
            return distinct > (10 if "unit" in forms or name == self.layout.label else 4)  # else they name ranges
        share = 1 - max(builder.words, sum(stray.count for stray in strays)) / (builder.count + builder.words)
        codes = share <= 0 or len(strays) > MAX_WORDS // 2 or name in (self.layout.label, self.layout.group)
        if kind == "number" or (
            not codes and ((distinct >= 5 and share >= 0.8) or (distinct > 10 and len(strays) <= 5))
        ):
            stray = min(strays, key=lambda stray: (stray.count, stray.line))
            what = "has numbers, and" if builder.count else "must hold numbers, got"
            raise DataError(
                f"{self.path}, line {stray.line}: column {name} {what} {stray.cell!r}: correct this cell, add it to "
                "data.missing, or add the column to data.exclude"
            )
        return False

    def _thousands_marks(self, name: str, file_decimals: set[str]) -> str:
        """Return the marks that separate thousands in cells such as 22,161. Raises DataError if nothing tells it."""
        builder, file, marks = self.numbers[name], self.files[0], ""
        for mark, example in builder.ambiguous.items():
            usual = "," if file.separator == ";" else "."
            decimals = {self.options.decimal} - {""} or set(builder.decimals) or file_decimals
            if file.excel and mark == ".":
                continue  # a number of Excel, and no text
            if decimals and (len(decimals) == 1 or mark in builder.decimals):
                thousands = mark not in decimals
            elif file.separator == "," or file.excel:
                thousands = mark == ","
            elif not builder.plain:  # all cells have three decimals
                thousands = False
                if mark != usual:
                    guess = f"{example.cell} is read as a fraction: for thousands, set data.decimal"
                    self.guesses.setdefault("fraction", {})[name] = guess
            elif example.count >= 3 and (mark != usual or mark == ","):  # decimals would have other lengths, too
                thousands = True
            elif example.count < 3 and mark == usual:
                thousands = False
            else:
                raise DataError(
                    f"{self.path}, line {example.line}: column {name} has {example.cell!r}, which may be thousands or "
                    'a fraction: set data.decimal to "." or ",", whichever marks fractions in this file'
                )
            if thousands:
                marks += mark
                self.guesses.setdefault(mark, {})[name] = f"{example.cell} is read as {example.cell.replace(mark, '')}"
        return marks

    def _column(self, name: str, numeric: bool) -> Column | str:
        """Return a column, or the reason why it is not used."""
        numbers, words, missing = self.numbers.pop(name, None), self.words.pop(name, None), self.layout.missing(name)
        if name in (self.layout.label, self.layout.group) and words is not None and not words.overflowed:
            spelt = words.column()
            cells = {normalize(cell) for cell in spelt.words}
            absent = {cell for cell in cells if cell in NEVER_LABELS or cell.casefold() in missing}
            if not numeric or (numbers is not None and not numbers.count):
                return merge_words(spelt, absent | _missing_classes(cells - absent), ignore_case=False)
            absent |= {cell for cell in cells if cell.casefold() in MISSING_NUMBERS}
            if {cell.casefold() for cell in cells - absent} <= BOOLEANS.keys():
                titled = Words(spelt.codes, tuple(c if c in absent else c.title() for c in map(normalize, spelt.words)))
                return merge_words(titled, absent, ignore_case=False)
            if self.layout.kind(name) != "number" and _are_codes(cells - absent):
                return merge_words(spelt, absent, ignore_case=False)
        if numeric:
            assert numbers is not None
            if limit := numbers.forms.get(("limit", "")):
                self.guesses.setdefault("limit", {})[name] = f"a cell such as {limit.cell!r} counts as its limit"
            return Numbers(numbers.values)
        assert words is not None
        if words.overflowed:
            dates = sum(is_date(cell.strip()) for cell in words.spellings) > MAX_SPELLINGS / 2
            return "it holds dates or times" if dates else f"it has more than {MAX_WORDS} different words"
        absent = {cell for cell in map(normalize, words.spellings) if cell in MISSING or cell.casefold() in missing}
        return as_input(merge_words(words.column(), absent, ignore_case=True), self.layout.kind(name))


def _missing_classes(classes: set[str]) -> set[str]:
    """Return the labels that mean "missing" here. "-" is a class beside "+", and NA among codes such as EU."""
    others = classes - {"-", "NA"}
    missing = set()
    if len(others) > 1 and not any("+" in name for name in others):
        missing.add("-")
    if not others or not all(re.fullmatch("[A-Z]{2}", name) for name in others):
        missing.add("NA")
    return missing


def _are_codes(cells: set[str]) -> bool:
    """Return whether labels are codes such as 007, or would be one number, as 2.1 and 2.10 would. 1.0 is 1."""
    if len(set(map(len, cells))) == 1 and any(re.fullmatch(r"0\d+", cell) for cell in cells):
        return True
    spellings = {re.sub(r"^\+|\.0*$", "", cell) for cell in cells}
    try:
        return len({float(cell) for cell in spellings}) < len(spellings)
    except ValueError:
        return False
