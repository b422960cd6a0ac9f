"""Read the raw samples of a file or folder: choose its reader, and find its own test set."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import compress
from pathlib import Path

from byzflow.errors import DataError, SpecError, sanitize_line
from byzflow.learning.readers import image_folders
from byzflow.learning.readers.array_files import read_archive, read_leaf
from byzflow.learning.readers.arrow_tables import ARROW_ENDINGS, PARQUET_ENDINGS, read_arrow_tables
from byzflow.learning.readers.columns import MissingLabels, select_rows, to_samples
from byzflow.learning.readers.file_sets import (
    TEST,
    TRAIN,
    Sets,
    check_test_names,
    find_test_files,
    is_test_name,
    list_files,
    name_sites,
    parse_set_name,
    split_sets,
)
from byzflow.learning.readers.text_rows import COMPRESSED_ENDINGS, EXCEL_ENDINGS, TEXT_ENDINGS
from byzflow.learning.readers.text_tables import read_text_tables
from byzflow.learning.samples import Kind, Numbers, ReadOptions, Samples

FORMATS = {
    **dict.fromkeys(ARROW_ENDINGS, "arrow"),
    **dict.fromkeys(PARQUET_ENDINGS, "parquet"),
    **dict.fromkeys(image_folders.ENDINGS, "image"),
    ".json": "leaf",
    **dict.fromkeys(TEXT_ENDINGS, "text"),
    **dict.fromkeys(EXCEL_ENDINGS, "excel"),
}
"""The format of each ending. Of several formats in a folder, the first one is read."""
SPREADSHEET_ENDINGS = (".xls", ".xlsb", ".ods", ".numbers")
OTHER_IMAGE_ENDINGS = (".heic", ".heif", ".dcm", ".nii", ".svg", ".dng", ".cr2", ".nef")
MAX_SHOWN_PATHS = 5
ICEBERG_METADATA = re.compile(r"(v[0-9]+|[0-9]{5,}-[-0-9a-f]+)(\.gz)?\.metadata\.json(\.gz)?")


def read_samples(path: Path, options: ReadOptions) -> tuple[Samples, Samples | None]:
    """Return the samples of a file or folder, and its own test set if it has one with labels.

    Raises DataError, with the file and the next step, for data that cannot be read.
    """
    try:
        if path.is_dir():
            return _read_folder(path, options)
        if options.test_files is not None:
            raise DataError(f"data.test_files: applies only to a folder, and {path} is a file: remove this key")
        if path.suffix.lower() == ".npz":
            _check_encoding(path, "npz", options)
            train, test = read_archive(path, options)
            return train, _drop_unlabelled(test, train) if test is not None and options.labelled else test
        files = {Path(path.name): Path(path.name)}
        return _read_files(path.parent, files, _require_format(path), options, name_sites(files)), None
    except (DataError, SpecError) as error:
        raise DataError(sanitize_line(str(error))) from None  # it may quote a file


def _detect_format(path: Path) -> str:
    if path.suffix.lower() in COMPRESSED_ENDINGS:
        return "text" if path.with_suffix("").suffix.lower() in TEXT_ENDINGS else ""
    return FORMATS.get(path.suffix.lower(), "")


def _require_format(path: Path) -> str:
    """Return the format of a file that the user has named. Raises DataError if it has none."""
    ending = path.suffix.lower()
    is_bare_archive = ending in COMPRESSED_ENDINGS and not path.with_suffix("").suffix
    if kind := _detect_format(path) or ("text" if is_bare_archive else ""):
        return kind
    if ending in SPREADSHEET_ENDINGS:
        raise DataError(f'{path}: {ending} cannot be read: save it as .xlsx, or as "CSV UTF-8"')
    if ending in (*COMPRESSED_ENDINGS, ".tar", ".tgz", ".7z", ".rar"):
        raise DataError(f"{path} is an archive: unpack it, and name the table or folder")
    raise DataError(
        f"{path}: data are read from .csv, .tsv, .txt, .csv.gz, .xlsx, .parquet, .arrow, .npz, .json of LEAF, and "
        "folders of images: save the data as one of these"
    )


def has_unpaired_test_files(path: Path, label: str) -> bool:
    """Return whether a folder has test files, although no name marks its training files."""
    if not path.is_dir():
        return False
    try:
        kind, files = _choose_files(path, list_files(path), ReadOptions(label=label))
    except DataError:
        return False
    return not split_sets(files, by_file_name=kind != "image") and bool(find_test_files(files, kind == "image"))


def _find_sets(root: Path, files: Sequence[Path], kind: str, options: ReadOptions) -> Sets:
    sets: Sets = {}
    if options.labelled and options.test_files is not False:
        sets = split_sets(files, by_file_name=kind != "image")
        if not sets:
            sets = find_test_files(files, kind == "image")
            if sets and options.test_files is None:
                check_test_names(root, sets)
    return sets or {TRAIN: {file: file for file in files}}


def _read_folder(root: Path, options: ReadOptions) -> tuple[Samples, Samples | None]:
    all_files = list_files(root)
    kind, files = _choose_files(root, all_files, options)
    _check_not_versioned(root, files, all_files)
    sets = _find_sets(root, files, kind, options)
    sites = {}
    if kind != "image":
        sites = name_sites(sets[TRAIN], [file for name in TEST for file in sets.get(name, ())])
    train = _read_files(root, sets[TRAIN], kind, options, sites)
    notes, test, used = [], None, set(sets[TRAIN])
    for name in (name for name in TEST if name in sets):
        used |= sets[name].keys()
        if (test := _read_test_set(root, sets[name], kind, options, train, sites)) is not None:
            notes.append(f"the test set is {_join_paths(sets[name])}")
            break
        notes.append(f"{_find_set_name(list(sets[name]))} has no labels, so it is not the test set")
    if kind != "image":  # also the tables in other formats or folders
        files = [file for file in all_files if file in used or _is_table(file)]
    if skipped := [file for file in files if file not in used]:
        notes.append(f"not used: {_join_paths(skipped)}")
    if kind == "image":
        others = Counter(suffix for suffix in map(_get_suffix, all_files) if suffix in OTHER_IMAGE_ENDINGS)
        notes += [f"{count:,} {ending} files are not used: convert them to PNG" for ending, count in others.items()]
    return replace(train, notes=(*train.notes, *notes)), test


def _is_table(file: Path) -> bool:
    return _detect_format(file) not in ("", "image", "leaf") or file.suffix.lower() in SPREADSHEET_ENDINGS


def _join_paths(files: Iterable[Path]) -> str:
    """Return the first few files, or their top folders."""
    names = list(dict.fromkeys(file.parts[0] for file in files))
    shown = ", ".join(names[:MAX_SHOWN_PATHS])
    return f"{shown}, ..." if len(names) > MAX_SHOWN_PATHS else shown


def _check_not_versioned(root: Path, chosen: Sequence[Path], all_files: Sequence[Path]) -> None:
    """Raise DataError if a chosen file belongs to a table whose folder also keeps the files of its earlier versions."""
    kinds: dict[Path, str] = {}
    for file in all_files:
        if file.parent.name == "_delta_log":
            kinds[file.parent.parent] = "Delta Lake"
        elif file.parent.name == "metadata" and ICEBERG_METADATA.fullmatch(file.name):
            kinds[file.parent.parent] = "Iceberg"
    for folder, kind in kinds.items():
        if any(file.is_relative_to(folder) for file in chosen):
            raise DataError(
                f"{root / folder} holds a table of {kind}, whose files include deleted and outdated rows: export the "
                "current table as Parquet or CSV, and use that"
            )


def _get_suffix(path: Path) -> str:
    return Path(path.name.lower().removesuffix(".gz")).suffix


def _find_set_name(files: Sequence[Path]) -> str:
    return next(part for part in files[0].parts if parse_set_name(part)[0])


def _choose_files(root: Path, files: Sequence[Path], options: ReadOptions) -> tuple[str, list[Path]]:
    """Return the format of the data in a folder, and its files. Raises DataError for a folder without data."""
    formats: dict[str, list[Path]] = {kind: [] for kind in FORMATS.values()}
    for file in files:
        cache = file.name.startswith("cache-") and file.suffix == ".arrow"  # of Hugging Face's `map`
        remark = file.suffix.lower() == ".txt" and not any(parse_set_name(part)[0] for part in file.parts)
        if _detect_format(file) and not cache and not remark:
            formats[_detect_format(file)].append(file)
    if formats["text"] or formats["excel"]:  # plots and metadata lie beside tables
        if options.labelled and len({file.parent for file in formats["image"]}) < 2:
            formats["image"] = []
        if any(parse_set_name(file.name)[0] for file in formats["text"] + formats["excel"]) or options.label:
            formats["leaf"] = []
    for kind, candidates in formats.items():
        if candidates:
            return kind, candidates if kind == "image" else _select_tables(candidates, options)
    if ending := next((_get_suffix(file) for file in files if _get_suffix(file) in OTHER_IMAGE_ENDINGS), ""):
        raise DataError(f"{root}: {ending} images cannot be read: convert them to PNG or JPEG")
    raise DataError(f"{root} holds no images, table or data of LEAF: name a file or another folder")


def _select_tables(files: list[Path], options: ReadOptions) -> list[Path]:
    """Return the tables to read. Beside tables at the top, subfolders count only as a training or a test set."""
    top = [file for file in files if len(file.parts) == 1]
    if not top or split_sets(files, by_file_name=False):
        return files
    if options.test_files is False or not options.labelled or split_sets(top, by_file_name=True):
        return top
    if all(parse_set_name(file.name)[0] in TEST for file in top):
        return files
    return [file for file in files if len(file.parts) == 1 or is_test_name(file.parts[0])]


def _check_encoding(path: Path, kind: str, options: ReadOptions) -> None:
    if options.encoding and kind != "text":
        raise DataError(f"{path} is no text table, so the encoding {options.encoding} has no effect: remove it")


def _read_files(
    root: Path, files: Mapping[Path, Path], kind: str, options: ReadOptions, sites: Mapping[Path, str]
) -> Samples:
    """Return the samples in files of one format. `files` are one of `Sets`, and `sites` has the site of each table."""
    _check_encoding(root / next(iter(files)), kind, options)
    if kind == "image":
        return image_folders.read_images(root, files, options)
    paths = [root / file for file in files]
    if kind == "leaf":
        return read_leaf(paths, options)
    site_by_path = {root / file: sites[file] for file in files}
    if kind in ("text", "excel"):
        table, decimal = read_text_tables(paths, options)
        return replace(to_samples(table, site_by_path), decimal=decimal)
    return to_samples(read_arrow_tables(paths, options, [file.parent for file in files.values()]), site_by_path)


def _read_test_set(
    root: Path, files: Mapping[Path, Path], kind: str, options: ReadOptions, train: Samples, sites: Mapping[Path, str]
) -> Samples | None:
    """Return a test set whose columns and images have the form of the training set's; None if it has no labels."""
    kinds: dict[str, Kind] = dict.fromkeys(train.unused, "unused")
    kinds |= {name: "number" if isinstance(column, Numbers) else "word" for name, column in train.columns.items()}
    options = replace(options, label=train.label_name, kinds=(*options.kinds, *kinds.items()))
    options = replace(options, person="", min_rows=1)  # only the people of the training set are counted
    if train.array is not None and train.images:
        channels, height, width = train.array.shape[1:]
        options = replace(options, image_shape=(channels, height, width))
    if kind == "image" and all(len(path.parts) == 2 for path in files.values()):  # a test set of no site
        options = replace(options, group="")
    try:
        return _drop_unlabelled(_read_files(root, files, kind, options, sites), train)
    except MissingLabels:
        return None


def _drop_unlabelled(test: Samples, train: Samples) -> Samples | None:
    """Return a test set without the label -1, which hides the class if the training set has no such label."""
    if not isinstance(test.labels, Numbers) or not isinstance(train.labels, Numbers) or not len(test):
        return test if len(test) else None
    train_labels = train.labels.values
    rows = test.labels.values != -1
    if rows.all() or (train_labels < 0).any() or (train_labels != train_labels.round()).any():
        return test
    if not rows.any():
        return None
    return replace(
        test,
        labels=select_rows(test.labels, rows),
        columns={name: select_rows(column, rows) for name, column in test.columns.items()},
        kept={name: [*compress(cells, rows)] for name, cells in test.kept.items()},
        array=None if test.array is None else test.array[rows],
        groups=None if test.groups is None else test.groups[rows],
        notes=(*test.notes, f"{len(rows) - rows.sum():,} test samples with the label -1 are not used"),
    )
