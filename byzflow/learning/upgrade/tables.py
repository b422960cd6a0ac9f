"""Tables as data sets: CSV as spreadsheets save it, Parquet and Arrow."""

import csv
import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.common.files import text_files
from byzflow.errors import DataError, format_error, suggest_names
from byzflow.learning.upgrade.image_folders import decode_images
from byzflow.learning.upgrade.samples import Head, Samples

MAX_FILE_BYTES = 2**31 - 1  # bytes
LABEL_NAMES = ("label", "labels", "target", "class", "y")
"""Names of the column with the classes, if `data.label` gives none."""
MAX_WORDS = 50  # different words for which a column becomes inputs
TEXT_ENDINGS = (".csv", ".tsv", ".txt")
SAMPLE_LINES = 30  # lines in which the separator and the first row are found
MISSING = (
    "", "?", "-", "NA", "N/A", "n/a", "NaN", "nan", "null", "NULL", "None",
    "#N/A", "#VALUE!", "#DIV/0!", "#REF!", "#NAME?", "#NUM!", "#NULL!",
)  # fmt: skip
"""Cells without a value, as spreadsheets and programs write them."""
NUMBER = re.compile(r"[-+]?\d+([.,]\d+)?([eE][-+]?\d+)?", re.ASCII)


def read_samples(files: Sequence[Path], label: str, column: str) -> Samples:
    """Return the samples of a table in one file or several. A column of few words becomes one input per word."""
    path, table = files[0], _concat_tables(files)
    names = [str(name).strip() for name in table.column_names]
    label = label or next((name for name in names if name.lower() in LABEL_NAMES), "")
    label = _find_column(path, "data.label", label, names)
    y = table.column(names.index(label))
    notes = []
    numbering = _find_index_columns(table, names, len(files))
    if y.null_count == len(y):
        raise DataError(f"{path}: the column {label} is empty: data.label names the one with the classes")
    if y.null_count:
        table = table.filter(y.is_valid())
        notes.append(f"{y.null_count:,} rows without a label are not used")
        y = table.column(names.index(label))
    groups = None
    if column:
        column = _find_column(path, "data.partition", column, names)
        groups = _convert_classes(table.column(names.index(column)), path, column)
    inputs: list[NDArray[Any]] = []
    heads: list[Head] = []
    dropped = []
    used = {label, column} if column else {label}
    if not set(names) - used - numbering:
        numbering.clear()  # there is nothing else to learn from
    for name, values in zip(names, table.columns, strict=True):
        if name not in used:
            encoded = _encode_column(values, path, name)
            if encoded is None:
                dropped += [name] * (name not in numbering)
            else:
                inputs.append(encoded[0])
                heads += [(name, word) for word in encoded[1]]
    if not inputs or (heads and all(name in numbering for name, _ in heads)):
        raise DataError(f"{path} has no column of numbers or of at most {MAX_WORDS} categories, beside {label}")
    if dropped:
        shown = ", ".join(dropped[:5]) + ", ..." * (len(dropped) > 5)
        notes.append(f"not used, because they hold neither numbers nor at most {MAX_WORDS} categories: {shown}")
    if numbers := [name or "the first column" for name in names if name in numbering - used]:
        notes.append(f"not used, because it only numbers the rows: {', '.join(numbers)}")
    if any(block.ndim > 2 for block in inputs):  # images, beside which nothing else counts
        x, heads, numbering = next(block for block in inputs if block.ndim > 2), [], set()
    else:
        x = np.concatenate(inputs, axis=1)
    return Samples(x, _convert_classes(y, path, label), groups, tuple(notes), tuple(heads), frozenset(numbering - used))


def _find_index_columns(table: Any, names: Sequence[str], file_count: int) -> set[str]:
    """Return the columns that number the rows. In sorted data, such a number would tell the class.

    One has no name, as pandas saves its index, or it counts the rows of each file.
    """
    import pyarrow as pa  # type: ignore[import-untyped, unused-ignore]

    index_names = {name for name in names[:1] if name in ("", "Unnamed: 0")}
    for name, column in zip(names, table.columns, strict=True):
        if pa.types.is_integer(column.type) and not column.null_count and len(column) > 2:
            steps = np.diff(column.to_numpy())
            if (steps != 1).sum() < file_count:
                index_names.add(name)
    return index_names


def _find_column(path: Path, key: str, name: str, names: Sequence[str]) -> str:
    """Return the name of a column, in any letter case. Raises DataError with those that there are."""
    if name in names:
        return name
    if name and len(matches := [other for other in names if other.lower() == name.lower()]) == 1:
        return matches[0]
    if name:
        raise DataError(f"{path} has no column {name!r}, which {key} names; {suggest_names(name, names)}")
    shown = ", ".join(names[:12]) + ", ..." * (len(names) > 12)
    raise DataError(f"{path}: which column has the classes? Set {key} to one of {shown}")


def _concat_tables(files: Sequence[Path]) -> Any:
    """Return the files as one table. Raises DataError if their columns differ."""
    tables = [_read_table(file) for file in files]
    if len(tables) == 1:
        return tables[0]
    import pyarrow as pa  # type: ignore[import-untyped, unused-ignore]

    try:
        return pa.concat_tables(tables)
    except pa.ArrowException as error:
        raise DataError(f"{files[0].parent}: its tables have different columns: {format_error(error)}") from None


def _read_table(path: Path) -> Any:
    try:
        import pyarrow as pa  # type: ignore[import-untyped, unused-ignore]
        from pyarrow import parquet
    except ImportError:
        raise DataError(f"{path}: tables need pyarrow: pip install pyarrow") from None
    try:
        if path.suffix.lower() == ".parquet":
            return parquet.read_table(path)
        if path.suffix.lower() == ".arrow":
            with pa.memory_map(str(path)) as source:
                try:
                    return pa.ipc.open_stream(source).read_all()
                except pa.ArrowInvalid:
                    return pa.ipc.open_file(source).read_all()
        return _read_csv(path)
    except (pa.ArrowException, OSError) as error:
        raise DataError(f"{path} cannot be read as a table: {format_error(error)}") from None


def _read_csv(path: Path) -> Any:
    """Return a CSV file with any separator, with decimal commas, and with a title above its columns."""
    import pyarrow as pa
    from pyarrow import csv as reader

    text = re.sub(r"\n[ \t]+(?=\n)", "", text_files.read_file_text(path, MAX_FILE_BYTES))  # lines that look empty
    lines = text.split("\n", SAMPLE_LINES)[:SAMPLE_LINES]
    tables = {mark: list(csv.reader(lines, delimiter=mark)) for mark in "\t;,|"}
    separator = max(tables, key=lambda mark: _count_usual_width(tables[mark]))
    rows, (_, width) = tables[separator], _count_usual_width(tables[separator])
    first = next((index for index, row in enumerate(rows) if len(row) == width < 2 * sum(map(bool, row))), 0)
    heads, body = rows[first], [row for row in rows[first + 1 :] if len(row) == len(rows[first])]
    comma = separator != "," and any(re.fullmatch(r"-?\d+,\d+", cell.strip()) for row in body for cell in row)
    named = _is_header(heads, body)
    # A thread of pyarrow may free the source later. Python's memory needs the GIL for that, which aborts at exit.
    source = pa.BufferOutputStream()
    source.write(text.encode())
    return reader.read_csv(
        pa.BufferReader(source.getvalue()),
        read_options=reader.ReadOptions(
            skip_rows=first,
            block_size=max(1 << 20, min(len(text) * 4, MAX_FILE_BYTES)),  # types are found in the first block
            column_names=None if named else [str(index) for index in range(1, len(heads) + 1)],
        ),
        parse_options=reader.ParseOptions(delimiter=separator, newlines_in_values=True),
        convert_options=reader.ConvertOptions(
            decimal_point="," if comma else ".",
            strings_can_be_null=True,
            null_values=list(MISSING),
        ),
    )


def _is_header(heads: Sequence[str], body: Sequence[Sequence[str]]) -> bool:
    """Return whether the first row names the columns, some of which may have numbers for names.

    It does if it holds no number, if numbers stand below one of its words, or if its numbers count the columns.
    """
    numbers = [head.strip() for head in heads if NUMBER.fullmatch(head.strip())]
    no_words = {*MISSING, *numbers}
    words = [index for index, head in enumerate(heads) if head.strip() not in no_words]
    below = ([row[index].strip() for row in body if row[index].strip() not in MISSING] for index in words)
    counts = any(numbers == [str(index) for index in range(start, start + len(numbers))] for start in (0, 1))
    return (
        not numbers
        or any(cells and all(map(NUMBER.fullmatch, cells)) for cells in below)
        or (counts and len(numbers) > 2 and bool(words))
    )


def _count_usual_width(rows: Sequence[Sequence[str]]) -> tuple[int, int]:
    """Return the number of rows that have the most usual width above 1, and this width."""
    widths = Counter(len(row) for row in rows if len(row) > 1)
    return max(((count, width) for width, count in widths.items()), default=(0, 1))


def _normalize_word(word: Any) -> str:
    """Return a word as people mean it: without spaces around it, and with one form for each letter."""
    return unicodedata.normalize("NFKC", str(word)).strip()


def _convert_classes(column: Any, path: Path, name: str) -> NDArray[Any]:
    """Return a column of words or numbers; numbers that are whole stay so.

    Raises DataError for words that differ only in letter case or in a full stop: they may be one or two.
    """
    import pyarrow as pa

    kind = column.type
    if pa.types.is_dictionary(kind):
        column = column.cast(kind.value_type)
    values = column.to_numpy()
    if values.dtype == object:
        spelt = {value: _normalize_word(value) for value in dict.fromkeys(values)}
        spellings: dict[str, str] = {}
        for word in spelt.values():
            other = spellings.setdefault(word.casefold().rstrip(".") if len(word) > 1 else word, word)
            if other != word:
                raise DataError(
                    f"{path}: column {name} has {other!r} and {word!r}: is this one class? Write them alike"
                )
        return np.array([spelt[value] for value in values])
    if values.dtype.kind == "f" and np.equal(np.mod(values, 1), 0).all():
        values = values.astype(np.int64)
    return np.asarray(values)


def _encode_column(column: Any, path: Path, name: str) -> tuple[NDArray[Any], Sequence[str | None]] | None:
    """Return a column as numbers (n, inputs) or images, and the word of each input; None for other columns.

    Raises DataError for a column of numbers with a few words in it.
    """
    import pyarrow as pa

    kind, types = column.type, pa.types
    if column.null_count == len(column):
        return None
    if types.is_struct(kind) and kind.get_field_index("bytes") >= 0:  # images of Hugging Face
        return decode_images([cell["bytes"] for cell in column.to_pylist()], str(path))[0], ()
    if any(test(kind) for test in (types.is_boolean, types.is_integer, types.is_floating, types.is_decimal)):
        return np.asarray(column.cast(pa.float64(), safe=False).to_numpy(), dtype=np.float64)[:, None], (None,)
    if types.is_string(kind) or types.is_large_string(kind) or types.is_dictionary(kind):
        words = column.combine_chunks()
        words = words if types.is_dictionary(kind) else words.dictionary_encode()
        if isinstance(words, pa.ChunkedArray):
            words = words.unify_dictionaries().combine_chunks()
        vocabulary = [_normalize_word(word) for word in words.dictionary.to_pylist()]
        codes = np.nan_to_num(words.indices.to_numpy(zero_copy_only=False).astype(np.float64), nan=-1).astype(int)
        if path.suffix.lower() in TEXT_ENDINGS:  # elsewhere, a column of words is meant as one
            if all(map(NUMBER.fullmatch, vocabulary)):  # in letters of another width
                values = np.array([*(float(word.replace(",", ".")) for word in vocabulary), np.nan])
                return values[codes][:, None], (None,)
            _check_numbers(vocabulary, codes, path, name)
        heads = {word.casefold(): word for word in reversed(vocabulary)}  # the first spelling of each
        if len(heads) <= MAX_WORDS:
            order = list(dict.fromkeys(word.casefold() for word in vocabulary))
            columns = np.array([*(order.index(word.casefold()) for word in vocabulary), -1])  # -1: no word
            one_hot = np.asarray(columns[codes][:, None] == np.arange(len(order)), dtype=np.float64)
            return one_hot, [heads[key] for key in order]
    return None


def _check_numbers(vocabulary: Sequence[str], codes: NDArray[Any], path: Path, name: str) -> None:
    """Raise DataError if nearly all cells of a column are numbers. A slip would make each number a word."""
    numbers = np.array([NUMBER.fullmatch(word) is not None for word in vocabulary] + [True])
    if numbers[:-1].sum() < 5 or numbers[codes].mean() < 0.8:
        return
    word = vocabulary[int(numbers.argmin())]
    raise DataError(f"{path}: column {name} has numbers, and {word!r}: correct this cell, or empty it")
