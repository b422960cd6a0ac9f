"""CSV files and Excel sheets as named columns: which hold numbers, in which notation, and which hold words."""

import re
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from byzflow.errors import DataError
from byzflow.learning.readers.cells import BOOLEANS, CURRENCIES, MISSING, MISSING_NUMBERS, is_date, normalize_cell
from byzflow.learning.readers.columns import (
    DATES_REASON,
    LABEL_NAMES,
    MANY_WORDS_REASON,
    Layout,
    Table,
    check_same_names,
    rename_duplicates,
)
from byzflow.learning.readers.text_columns import FLOAT64_CELLS, NumberBuilder, WordBuilder, align_names, merge_words
from byzflow.learning.readers.text_rows import SheetNumber, TextTable
from byzflow.learning.samples import EACH_ROW, MAX_WORDS, Column, Numbers, ReadOptions, Words

MAX_SPELLINGS = 20 * MAX_WORDS
USUAL_SCALES = 10
# Nearly all tables have their largest number within so many scales of the centre, and most within USUAL_SCALES.
MAX_SCALES = 100
KIND_SAMPLE_ROWS = 10_000
# So few distinct cells such as "<5" are names of ranges.
MAX_RANGES = 4
# Cells with a unit, and the label, may name more ranges.
MAX_LABELLED_RANGES = 10
MIN_NUMBER_SHARE = 0.8
NO_LIMIT = 2**31 - 2
OTHER_MARK = {".": ",", ",": "."}
NEVER_LABELS = MISSING - {"-", "None", "NA"}
"""Cells that are no class in any table."""


def read_text_tables(paths: Sequence[Path], options: ReadOptions) -> tuple[Table, str]:
    """Return the columns of files that have the same ones, and their `Samples.decimal`."""
    return _TextReader(paths, options).read()


class _TextReader:
    """Reads all columns once, as numbers and as words. It reads a column again if its late cells change the kind."""

    def __init__(self, paths: Sequence[Path], options: ReadOptions) -> None:
        expected_names = {*LABEL_NAMES, options.label, options.group, *(name for name, _ in options.kinds)}
        expected_names |= {options.person, *(options.inputs or ())} - {EACH_ROW}
        folded_names = {name.casefold() for name in expected_names}
        self.files = [TextTable(path, options, folded_names) for path in paths]
        if len({len(file.names) for file in self.files}) > 1:  # some files may end their rows with a separator
            for file in self.files:
                while file.names and not file.names[-1]:
                    file.names.pop()
        names = [rename_duplicates(file.names) for file in self.files]
        self.names = [align_names(file_names, names[0]) for file_names in names]
        self.is_prediction = options.trained_decimal is not None
        check_same_names(paths, self.names)
        self.path = paths[0] if len(paths) == 1 else paths[0].parent
        self.options = options
        self.layout = Layout(self.path, self.names[0], options, self.files[0].named)
        self.guesses: dict[str, dict[str, str]] = {}
        """For each kind of guess, the columns in which it is made, each with an example."""
        self.rows_by_file: list[int] = []
        self.unlabelled: Counter[str] = Counter()
        self.numbers: dict[str, NumberBuilder] = {}
        self.words: dict[str, WordBuilder] = {}
        self.hidden: dict[str, Column] = {}
        self.kept: dict[str, list[str]] = {name: [] for name in self.layout.kept}

    def read(self) -> tuple[Table, str]:
        """Return the table, and the decimal mark of its numbers: "" if they show none, or both.

        The first scan decides the kind of each column. A second one reads the columns with marks of thousands again,
        and those whose words the first scan did not keep.
        """
        layout = self.layout
        rows = sum(file.count_lines() for file in self.files)
        narrow = rows * len(layout.names) > FLOAT64_CELLS and not self.is_prediction  # float32 where it fits
        self._create_builders(rows, narrow)
        hidden_names = [name for name in layout.names if name not in layout.used and self.options.labelled]
        self.words |= {name: self._make_word_builder() for name in hidden_names}
        self._feed_builders(self.numbers, self.words, is_first=True)
        for name in hidden_names:
            self._hide_column(name, self.words.pop(name))
        if self.is_prediction:  # columns that the model lacks are ignored
            self.numbers = {name: column for name, column in self.numbers.items() if self._is_in_model(name)}
        numeric = {name for name in self.numbers if self._is_numeric(name)}
        thousands, decimals = self._decide_marks(numeric)
        numbers = {name: NumberBuilder(layout.get_missing(name), thousands[name], rows, narrow) for name in thousands}
        words = self._make_missing_word_builders(numeric)
        if numbers or words:
            self._feed_builders(numbers, words, is_first=False)
            self.numbers |= numbers
            self.words |= words
        columns = {name: self._build_column(name, name in numeric) for name in layout.used}
        notes = [note for file in self.files for note in file.notes]
        notes = [*dict.fromkeys(notes), *self._format_guess_notes()]
        empty_rows = sum(file.empty_rows for file in self.files)
        table = Table(layout, columns, self.rows_by_file, self.unlabelled, notes, kept=self.kept, empty_rows=empty_rows)
        table.hidden = self.hidden
        decimal = decimals.pop() if len(decimals) == 1 else ""
        return table, decimal

    def _decide_marks(self, numeric: set[str]) -> tuple[dict[str, str], set[str]]:
        """Return the marks of thousands of each column that has some, and the decimal marks of all columns."""
        detect_thousands = self._apply_trained_mark if self.is_prediction else self._detect_thousands_marks
        decimals = {mark for name in numeric for mark in self.numbers[name].decimals}
        thousands = {name: detect_thousands(name, decimals) for name in self.layout.used if name in numeric}
        for name, marks in thousands.items():  # the ambiguous cells are decided now, so they show a decimal mark too
            for mark in self.numbers[name].ambiguous:
                decimals.add(OTHER_MARK[mark] if mark in marks else mark)
        return {name: marks for name, marks in thousands.items() if marks}, decimals

    def _make_missing_word_builders(self, numeric: set[str]) -> dict[str, WordBuilder]:
        """Return a builder for each column whose words the first scan did not keep."""
        names = [name for name in self.layout.used if name not in numeric and name not in self.words]
        words = {name: self._make_word_builder() for name in names}
        label = self.layout.label
        if label in self.words and label not in numeric and self.words[label].has_overflowed:
            words[label] = WordBuilder(NO_LIMIT)
        return words

    def _create_builders(self, rows: int, narrow: bool) -> None:
        """Give each used column a builder of numbers, of words, or both if it is the label or the group."""
        layout = self.layout
        for name in layout.used:
            is_label = name == layout.label
            has_words = layout.get_kind(name) == "word"
            if is_label or not has_words:
                self.numbers[name] = NumberBuilder(layout.get_missing(name), "", rows, narrow and not is_label)
                self.numbers[name].is_strict = self.is_prediction or bool(self.options.decimal)
            if has_words or is_label or name == layout.group:
                self.words[name] = WordBuilder(MAX_SPELLINGS if is_label else NO_LIMIT)

    def _is_in_model(self, name: str) -> bool:
        return bool(self.layout.get_kind(name)) or name == self.layout.label

    def _make_word_builder(self) -> WordBuilder:
        return WordBuilder(MAX_SPELLINGS, keeps_hashes=self.options.labelled)

    def _hide_column(self, name: str, words: WordBuilder) -> None:
        """Keep an unused column in `hidden` if people are counted, because it may show which rows are of one person."""
        if self.options.labelled:
            self.hidden[name] = words.build_hashes() if words.has_overflowed else self._merge_spellings(name, words)

    def _merge_spellings(self, name: str, words: WordBuilder) -> Words:
        """Return a column in which the spellings of one word are joined, and markers of missing values are missing."""
        missing = self.layout.get_missing(name)
        absent = _select_absent(map(normalize_cell, words.spellings), MISSING, missing)
        return merge_words(words.build_column(), absent, ignore_case=not self.is_prediction)

    def _format_guess_notes(self) -> Iterator[str]:
        for examples in self.guesses.values():
            name, example = next(iter(examples.items()))
            others = f" and {len(examples) - 1:,} more" if len(examples) > 1 else ""
            yield f"in column {name}{others}, {example}"

    def _feed_builders(self, numbers: dict[str, NumberBuilder], words: dict[str, WordBuilder], is_first: bool) -> None:
        """Scan all files, and add the cells of each column to its builders. Rows without a label are counted anew.

        `numbers` and `words` may change. In the first scan, a column whose first chunk has other cells than plain
        numbers gets a builder of words. A column with many words and no number loses its builder of numbers.
        """
        label = self.layout.label if self.options.labelled else None
        self.rows_by_file = []
        self.unlabelled = Counter()
        is_first_chunk = is_first
        for file, names in zip(self.files, self.names, strict=True):
            self.rows_by_file.append(0)
            for chunk in file.read_chunks():
                if label is not None:  # such a row may be a sum or a remark, and must not decide any kind
                    self._remove_unlabelled_rows(chunk, label, names.index(label))
                if not chunk:
                    continue
                lines, rows = zip(*chunk, strict=True)
                for name, cells in zip(names, zip(*rows, strict=True), strict=True):
                    if is_first and name in self.kept:
                        self.kept[name] += cells
                    builder = numbers.get(name)
                    if builder is not None:
                        builder.add(cells, lines, _find_sheet_numbers(cells) if file.excel else {})
                        if is_first_chunk and builder.forms:
                            words.setdefault(name, self._make_word_builder())
                        only_words = builder.words > MAX_SPELLINGS and not builder.count
                        if only_words and self.layout.get_kind(name) != "number":
                            del numbers[name]
                    if name in words:
                        words[name].add(cells)
                self.rows_by_file[-1] += len(rows)
                is_first_chunk = False
                del rows
                chunk.clear()  # before the next one is read

    def _remove_unlabelled_rows(self, chunk: list[Any], label: str, index: int) -> None:
        """Count the rows without a label, and remove them from the chunk. `index` is the place of the label."""
        cells = [row[index].strip() for _, row in chunk]
        absent = _select_absent(set(cells), NEVER_LABELS, self.layout.get_missing(label))
        if absent:
            self.unlabelled.update(cell for cell in cells if cell in absent)
            chunk[:] = [row for row, cell in zip(chunk, cells, strict=True) if cell not in absent]

    def _is_numeric(self, name: str) -> bool:
        """Return whether a column is one of numbers. Raises DataError for numbers with a few words among them."""
        builder = self.numbers[name]
        kind = self.layout.get_kind(name)
        if not builder.forms:  # all cells are plain numbers, or missing
            return True
        strays = builder.list_stray_cells()  # words, and units that only some cells have
        values = builder.values[:KIND_SAMPLE_ROWS]
        distinct = len(np.unique(values[~np.isnan(values)]))
        if not strays:
            return kind == "number" or not self._names_ranges(name, distinct)
        num_words = max(builder.words, sum(stray.count for stray in strays))
        number_share = 1 - num_words / (builder.count + builder.words)
        is_label_or_group = name in (self.layout.label, self.layout.group)
        has_codes = number_share <= 0 or len(strays) > MAX_WORDS // 2 or is_label_or_group
        has_few_word_cells = distinct >= 5 and number_share >= MIN_NUMBER_SHARE
        has_few_distinct_words = distinct > 10 and len(strays) <= 5
        is_mostly_numbers = has_few_word_cells or has_few_distinct_words
        are_words_mistakes = is_mostly_numbers and not has_codes
        if kind == "number" or are_words_mistakes:
            stray = min(strays, key=lambda stray: (stray.count, stray.line))
            problem = "has numbers, and" if builder.count else "must hold numbers, got"
            step = (
                "or leave it empty" if self.is_prediction else "add it to data.missing, or the column to data.exclude"
            )
            raise DataError(
                f"{self.path}, line {stray.line}: column {name} {problem} {stray.cell!r}: correct this cell, {step}"
            )
        return False

    def _names_ranges(self, name: str, distinct: int) -> bool:
        """Return whether cells such as "<5" or "10 mg" are names of categories, because the column has few values.

        `distinct` is the number of its distinct values. Truth values, percentages and money never count as such names.
        """
        forms = set()
        for form, unit in self.numbers[name].forms:
            is_percent_or_money = form == "unit" and unit in f"%{CURRENCIES}"
            if form != "bool" and not is_percent_or_money:
                forms.add(form)
        if not forms:
            return False
        if "unit" in forms or name == self.layout.label:
            return distinct <= MAX_LABELLED_RANGES
        return distinct <= MAX_RANGES

    def _detect_thousands_marks(self, name: str, file_decimals: set[str]) -> str:
        """Return the marks that separate thousands in this column's cells such as 22,161; "" if none does.

        `file_decimals` are the decimal marks that the cells of any column prove. Each guess is noted in `guesses`.
        Raises DataError if nothing decides between thousands and a fraction.
        """
        builder = self.numbers[name]
        file = self.files[0]
        usual = self._usual_decimal
        decimals = set(builder.decimals) or file_decimals
        if self.options.decimal:
            decimals = {self.options.decimal}
        marks = ""
        for mark, example in builder.ambiguous.items():
            is_excel_comma = file.excel and mark == ","
            may_be_thousands = mark != usual or mark == ","
            if len(decimals) == 1 or mark in builder.decimals:  # the option or other cells decide
                is_thousands = mark not in decimals
            elif file.separator == "," or is_excel_comma:
                is_thousands = mark == ","
            elif file.excel or not builder.plain:  # all cells have three decimals
                is_thousands = False
                if file.excel or mark != usual:
                    guess = f"{example.cell} is read as a fraction: for thousands, set data.decimal"
                    self.guesses.setdefault("fraction", {})[name] = guess
            elif example.count >= 3 and may_be_thousands:  # decimals would have other lengths, too
                is_thousands = True
            elif example.count < 3 and mark == usual:
                is_thousands = False
            else:
                raise DataError(
                    f"{self.path}, line {example.line}: column {name} has {example.cell!r}, which may be thousands or "
                    'a fraction: set data.decimal to "." or ",", whichever marks fractions in this file'
                )
            if is_thousands:
                marks += mark
                self.guesses.setdefault(mark, {})[name] = f"{example.cell} is read as {example.cell.replace(mark, '')}"
        return marks

    def _apply_trained_mark(self, name: str, file_decimals: set[str]) -> str:
        """Return the mark that separates thousands in a prediction. Other cells can refute it, but never choose it.

        The result is "" if the column's ambiguous cells are fractions. A refuted mark raises DataError, and an unsure
        one is noted in `guesses`.
        """
        options = self.options
        builder = self.numbers[name]
        if options.decimal:
            return "".join(mark for mark in builder.ambiguous if mark != options.decimal)
        thousands = ""
        for mark, example in builder.ambiguous.items():
            decimal = options.trained_decimal or self._guess_decimal(name, mark)
            if self._is_refuted(name, mark, decimal, file_decimals):
                raise DataError(
                    f"{self.path}, line {example.line}: column {name} has {example.cell!r}, which may be thousands or "
                    'a fraction: pass --decimal "." or ",", whichever marks fractions in this file (in Python, to read)'
                )
            if mark != decimal:
                thousands += mark
            is_proved = mark == decimal and mark in file_decimals
            is_as_trained = mark == options.trained_decimal == self._usual_decimal
            if not is_proved and not is_as_trained:
                value = "a fraction" if mark == decimal else example.cell.replace(mark, "")
                self.guesses.setdefault(mark, {})[name] = f"{example.cell} is read as {value}: if not, pass --decimal"
        return thousands

    @property
    def _usual_decimal(self) -> str:
        return "," if self.files[0].separator == ";" else "."

    def _guess_decimal(self, name: str, mark: str) -> str:
        """Return the decimal mark for a cell such as 1,638, by the size of the column's numbers in the training."""
        scales = self._count_scales_to_thousand(name)
        if self.files[0].separator == "," or scales is None:
            return self._usual_decimal
        if scales <= 0:  # the column's numbers were 1000 or more, so `mark` separates thousands
            return OTHER_MARK[mark]
        if scales > USUAL_SCALES:  # they were far below 1000, so the cell is a fraction
            return mark
        return self._usual_decimal

    def _count_scales_to_thousand(self, name: str) -> float | None:
        """Return how many scales 1000 lay above the column's centre in the training; None if it had no numbers."""
        for trained_name, centre, scale in self.options.trained_moments:
            if trained_name.casefold() == name.casefold():
                return (1000 - abs(centre)) / scale
        return None

    def _is_refuted(self, name: str, mark: str, decimal: str, file_decimals: set[str]) -> bool:
        """Return whether other cells speak against the decimal mark for the ambiguous cells with this `mark`."""
        if self.options.trained_decimal:
            return OTHER_MARK[decimal] in file_decimals
        builder = self.numbers[name]
        proved = set(builder.decimals) or file_decimals
        if proved:
            return decimal not in proved
        if mark != decimal or self.files[0].separator == ",":
            return False
        scales = self._count_scales_to_thousand(name)
        may_have_thousands = scales is None or scales <= MAX_SCALES
        # Among whole numbers, fractions would also have one or two digits.
        return may_have_thousands and builder.plain > 0 and builder.ambiguous[mark].count >= 3

    def _build_column(self, name: str, numeric: bool) -> Column | str:
        """Return a column, or a text with the reason why it is not used. Its builders are removed."""
        numbers = self.numbers.pop(name, None)
        words = self.words.pop(name, None)
        is_label_or_group = name in (self.layout.label, self.layout.group)
        if is_label_or_group and words is not None and not words.has_overflowed:
            is_empty = numbers is not None and not numbers.count
            classes = self._build_classes(name, words.build_column(), has_numbers=numeric and not is_empty)
            if classes is not None:
                return classes
        if numeric:
            assert numbers is not None
            if limit := numbers.forms.get(("limit", "")):
                self.guesses.setdefault("limit", {})[name] = f"a cell such as {limit.cell!r} counts as its limit"
            return Numbers(numbers.values)
        assert words is not None
        if words.has_overflowed:
            has_dates = sum(is_date(cell.strip()) for cell in words.spellings) > MAX_SPELLINGS / 2
            column: Column | str = DATES_REASON if has_dates else MANY_WORDS_REASON
        else:
            column = self.layout.as_input(name, self._merge_spellings(name, words))
        if isinstance(column, str) and not is_label_or_group:
            self._hide_column(name, words)
        return column

    def _build_classes(self, name: str, spelt: Words, has_numbers: bool) -> Words | None:
        """Return the label or the group as words; None if its cells are ordinary numbers, which then stay numbers.

        Truth values, and codes such as 007, are words.
        """
        cells = {normalize_cell(cell) for cell in spelt.words}
        absent = _select_absent(cells, NEVER_LABELS, self.layout.get_missing(name))
        if not has_numbers:
            return merge_words(spelt, absent | _find_missing_markers(cells - absent), ignore_case=False)
        absent |= {cell for cell in cells if cell.casefold() in MISSING_NUMBERS}
        if {cell.casefold() for cell in cells - absent} <= BOOLEANS.keys():
            titled = []
            for cell in map(normalize_cell, spelt.words):
                titled.append(cell if cell in absent else cell.title())
            return merge_words(Words(spelt.codes, tuple(titled)), absent, ignore_case=False)
        if self.layout.get_kind(name) != "number" and _is_code_set(cells - absent):
            return merge_words(spelt, absent, ignore_case=False)
        return None


def _select_absent(cells: Iterable[str], markers: Container[str], folded_markers: Container[str]) -> set[str]:
    """Return the cells that mean "missing": `markers` as they are spelt, and `folded_markers` in any letter case."""
    absent = set()
    for cell in cells:
        if cell in markers or cell.casefold() in folded_markers:
            absent.add(cell)
    return absent


def _find_sheet_numbers(cells: Sequence[str]) -> dict[int, float]:
    """Return the cells that an Excel sheet stores as numbers, by their place."""
    return {index: float(cell) for index, cell in enumerate(cells) if type(cell) is SheetNumber}


def _find_missing_markers(classes: set[str]) -> set[str]:
    """Return which of "-" and "NA" mean "missing" among these labels.

    "-" is a class beside a label with "+", or beside at most one other label. NA is a class among codes such as EU.
    """
    others = classes - {"-", "NA"}
    missing = set()
    has_plus = any("+" in name for name in others)
    if len(others) > 1 and not has_plus:
        missing.add("-")
    are_codes = all(re.fullmatch("[A-Z]{2}", name) for name in others)
    if not others or not are_codes:
        missing.add("NA")
    return missing


def _is_code_set(cells: set[str]) -> bool:
    """Return whether labels that look like numbers must stay texts.

    That holds for codes of one length with a leading zero, such as 007. It also holds if two labels would become one
    number, as 2.1 and 2.10 would. But 1.0, +1 and 1 count as one spelling.
    """
    have_one_length = len(set(map(len, cells))) == 1
    has_leading_zero = any(re.fullmatch(r"0\d+", cell) for cell in cells)
    if have_one_length and has_leading_zero:
        return True
    spellings = {re.sub(r"^\+|\.0*$", "", cell) for cell in cells}
    try:
        return len({float(cell) for cell in spellings}) < len(spellings)
    except ValueError:
        return False
