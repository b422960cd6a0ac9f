"""Read Parquet and Arrow files as named columns, with the types that the files declare."""

import json
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import numpy as np

from byzflow.errors import DataError, format_error
from byzflow.learning.readers.cells import normalize_cell
from byzflow.learning.readers.columns import (
    DATES_REASON,
    MANY_WORDS_REASON,
    Layout,
    Table,
    check_same_names,
    rename_duplicates,
)
from byzflow.learning.readers.image_folders import decode_with_notes
from byzflow.learning.readers.text_columns import (
    FLOAT64_CELLS,
    NumberBuilder,
    WordBuilder,
    align_names,
    can_fit_float32,
    merge_words,
    parse_missing_numbers,
)
from byzflow.learning.readers.text_rows import check_not_pointer
from byzflow.learning.samples import MAX_WORDS, Column, Numbers, ReadOptions, Words

PARQUET_ENDINGS = (".parquet", ".pq")
ARROW_ENDINGS = (".arrow", ".feather")


def read_arrow_tables(paths: Sequence[Path], options: ReadOptions, folders: Sequence[Path]) -> Table:
    """Return the columns of files that have the same ones. They are read one at a time. Raises DataError."""
    try:
        import pyarrow as pa  # type: ignore[import-untyped, unused-ignore]
    except ImportError:
        raise DataError(f"{paths[0]}: Parquet and Arrow files need pyarrow: pip install pyarrow") from None
    path = paths[0] if len(paths) == 1 else paths[0].parent
    try:
        with ExitStack() as stack:
            tables = [_open_table(file, stack) for file in paths]
            schemas, readers = zip(*map(_add_columns, tables, folders), strict=True)
            names = [rename_duplicates([normalize_cell(name) for name in schema.names]) for schema in schemas]
            names = [align_names(file_names, names[0]) for file_names in names]
            check_same_names(paths, names)
            layout, columns, images = Layout(path, names[0], options), dict[str, Any](), None
            rows_by_file = [0] * len(paths)
            notes: Sequence[str] = ()
            positions = [{name: position for position, name in enumerate(file_names)} for file_names in names]
            index, class_labels = _read_metadata(schemas[0])
            hidden: dict[str, Column] = {}
            for name in layout.names if options.labelled else layout.used:
                parts = [pa.table([read(at[name])], ["cells"]) for read, at in zip(readers, positions, strict=True)]
                if name not in layout.used:
                    hidden |= _hide_column(name, parts)
                    continue
                column = pa.concat_tables(parts, promote_options="permissive").column(0)
                rows_by_file = [len(part) for part in parts]
                if pa.types.is_struct(column.type) and column.type.get_field_index("bytes") >= 0 and images is None:
                    images, notes = _decode_images(column, layout, name)
                    columns[name] = "it holds images"
                elif name in index and name not in (layout.label, layout.group) and layout.get_kind(name) is None:
                    columns[name] = "it is the index of the table"
                else:
                    columns[name] = _convert_column(column, layout, name, name in class_labels)
                if options.labelled and isinstance(columns[name], str):
                    hidden |= _hide_column(name, parts)
                del parts, column
                pa.default_memory_pool().release_unused()
            kept: dict[str, list[str]] = {name: [] for name in layout.kept}
            for read, at in zip(readers, positions, strict=True):
                for name, cells in kept.items():
                    cells += ("" if cell is None else str(cell) for cell in read(at[name]).to_pylist())
    except MemoryError:
        raise
    except (pa.ArrowException, OSError) as error:
        raise DataError(f"{path} cannot be read as a table: {format_error(error)}") from None
    return Table(layout, columns, rows_by_file, Counter(), list(notes), images, kept, hidden=hidden)


def _hide_column(name: str, parts: Sequence[Any]) -> dict[str, Column]:
    """Return a column that is no input, because it may tell the person; nothing for lists or images."""
    import pyarrow as pa

    if any(pa.types.is_nested(part.column(0).type) for part in parts):
        return {}
    builder = WordBuilder(20 * MAX_WORDS, keeps_hashes=True)
    for batch in (batch for part in parts for batch in part.to_batches(1 << 16)):
        try:
            cells = batch.column(0).cast(pa.large_string()).fill_null("").to_pylist()
        except pa.ArrowException:  # such as the bytes of a UUID
            cells = ["" if cell is None else str(cell) for cell in batch.column(0).to_pylist()]
        builder.add(cells)
    if builder.has_overflowed:
        return {name: builder.build_hashes()}
    return {name: merge_words(builder.build_column(), {""}, ignore_case=True)}


def _open_table(path: Path, stack: ExitStack) -> tuple[Any, Callable[[int], Any]]:
    """Return the schema of a file, and a function that reads the column at an index."""
    import pyarrow as pa
    from pyarrow import parquet

    check_not_pointer(path)
    if path.suffix.lower() in PARQUET_ENDINGS:
        source = stack.enter_context(parquet.ParquetFile(path, pre_buffer=False))
        schema = source.schema_arrow
        return schema, lambda index: source.read([schema.field(index).name], use_threads=False).column(0)
    mapped = stack.enter_context(pa.memory_map(str(path)))
    try:
        table = pa.ipc.open_stream(mapped).read_all()
    except pa.ArrowInvalid:
        table = pa.ipc.open_file(mapped).read_all()
    return table.schema, table.column


def _add_columns(table: tuple[Any, Callable[[int], Any]], folder: Path) -> tuple[Any, Callable[[int], Any]]:
    """Return a result of `_open_table` with a column of words for each folder such as site=north."""
    import pyarrow as pa

    (schema, read), width = table, len(table[0])
    pairs = (map(unquote, part.split("=", 1)) for part in folder.parts if "=" in part)
    cells = {name: cell.replace("__HIVE_DEFAULT_PARTITION__", "") for name, cell in pairs if name not in schema.names}
    schema = pa.schema([*schema, *((name, pa.string()) for name in cells)], schema.metadata)
    return schema, lambda index: read(index) if index < width else pa.repeat(cells[schema.names[index]], len(read(0)))


def _read_metadata(schema: Any) -> tuple[set[str], set[str]]:
    """Return the columns of pandas' index, and those that Hugging Face marks as classes."""
    metadata, index, class_labels = schema.metadata or {}, set[str](), set[str]()
    with suppress(KeyError, ValueError, TypeError):
        index = {name for name in json.loads(metadata[b"pandas"])["index_columns"] if isinstance(name, str)}
    with suppress(KeyError, ValueError, TypeError, AttributeError):
        features = json.loads(metadata[b"huggingface"])["info"]["features"]
        class_labels = {name for name, kind in features.items() if isinstance(kind, dict) and "names" in kind}
    return index, class_labels


def _decode_images(column: Any, layout: Layout, name: str) -> tuple[Any, Any]:
    files = [cell and cell["bytes"] for cell in column.to_pylist()]
    if None in files:
        raise DataError(f"{layout.path}: row {files.index(None) + 1} has no image in column {name}: embed or drop it")
    return decode_with_notes(files, layout.options.image_shape, str(layout.path))


def _convert_column(column: Any, layout: Layout, name: str, class_label: bool) -> Column | str:
    """Return a column as numbers or words, or the reason why it is neither."""
    import pyarrow as pa

    types, kind, holds_classes = pa.types, layout.get_kind(name), name in (layout.label, layout.group)
    if holds_classes and types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    dtype = column.type
    if column.null_count == len(column) and not (types.is_string(dtype) or types.is_large_string(dtype)):
        return Numbers(np.full(len(column), np.nan, np.float32))
    if holds_classes and types.is_boolean(dtype):
        return Words(column.cast(pa.int8()).fill_null(-1).to_numpy(), ("False", "True"))
    if any(test(dtype) for test in (types.is_boolean, types.is_integer, types.is_floating, types.is_decimal)):
        values = np.array(column.cast(pa.float64(), safe=False).to_numpy())
        codes = list(parse_missing_numbers(layout.get_missing(name)))
        if types.is_float32(dtype):
            codes = [float(np.float32(code)) for code in codes]
        values[np.isin(values, codes + [-1] * (class_label and holds_classes))] = np.nan  # the hub's -1 is "no label"
        narrow = len(values) * len(layout.names) > FLOAT64_CELLS and can_fit_float32(values)
        return Numbers(values.astype(np.float32) if narrow and layout.options.trained_decimal is None else values)
    if types.is_temporal(dtype) and (holds_classes or kind == "word"):
        column = column.cast(pa.string())
    elif str(dtype) == "string_view":
        column = column.cast(pa.large_string())
    if any(test(column.type) for test in (types.is_string, types.is_large_string, types.is_dictionary)):
        return _convert_words(column, layout, name, holds_classes)
    reason = DATES_REASON if types.is_temporal(dtype) else f"it has the type {str(dtype)[:40]}"
    if kind is not None:
        cell = "category" if kind == "word" else kind
        raise DataError(f"{layout.path}: column {name} must hold a {cell} in each row, but {reason}: convert it")
    return reason


def _convert_words(column: Any, layout: Layout, name: str, holds_classes: bool) -> Column | str:
    import pyarrow as pa

    kind = layout.get_kind(name)
    encoded = column if pa.types.is_dictionary(column.type) else column.dictionary_encode()
    encoded = encoded.unify_dictionaries().combine_chunks()
    if kind is None and not holds_classes and len(encoded.dictionary) > 20 * MAX_WORDS:
        return MANY_WORDS_REASON
    cells = [normalize_cell(cell) for cell in encoded.dictionary.to_pylist()]
    codes = encoded.indices.cast(pa.int32()).fill_null(-1).to_numpy()
    if kind == "number":
        decimal = layout.options.decimal or layout.options.trained_decimal
        builder = NumberBuilder(layout.get_missing(name), thousands="," if decimal != "," else ".")
        builder.is_strict = True
        builder.add([*cells, ""], range(len(cells) + 1))
        if decimal == "" and (first := next(iter(builder.ambiguous.values()), None)):
            raise DataError(f"{layout.path}: column {name} has {first.cell!r}, thousands or a fraction: pass --decimal")
        if strays := builder.list_stray_cells():
            raise DataError(f"{layout.path}: column {name} must hold numbers, got {strays[0].cell!r}: correct the cell")
        return Numbers(builder.values[codes])
    missing = {cell for cell in cells if not cell or cell.casefold() in layout.get_missing(name)}
    ignore_case = not holds_classes and layout.options.trained_decimal is None
    words = merge_words(Words(codes, tuple(cells)), missing, ignore_case=ignore_case)
    return words if holds_classes else layout.as_input(name, words)
