"""List the files below a folder, and assign them to the training and the test set by their names."""

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from byzflow.errors import DataError
from byzflow.learning.readers.text_rows import COMPRESSED_ENDINGS

TRAIN = "train"
TEST = ("test", "val", "dev")
"""The sets on which a run can test. It takes the first one that has labels."""
SET_NAMES = {
    "train": "train", "training": "train", "test": "test", "testing": "test", "val": "val", "valid": "val",
    "validation": "val", "dev": "dev", "eval": "dev", "evaluation": "dev", "holdout": "dev",
}  # fmt: skip
HIDDEN = re.compile(r"\..*|~\$.*|__MACOSX|__pycache__|@eaDir|\$RECYCLE\.BIN|Thumbs\.db|desktop\.ini", re.DOTALL)
"""Files and folders that systems and editors put beside the user's."""
FILLERS = ("set", "data", "dataset")
"""Words that name no site, as in test_set.csv."""
TRAIN_WORD = re.compile(r"(?:(?<![^\W\d_])(?i:train)|(?<=[a-z])Train)(?i:ing)?(?i:set|data)?(?![a-z])")
Sets = dict[str, dict[Path, Path]]
"""The files of each set, each with its path without the set's folder."""


def list_files(root: Path) -> list[Path]:
    """Return the files below a folder in order, relative to it, and without hidden ones. It follows links."""

    def raise_data_error(error: OSError) -> None:
        raise DataError(f"{error.filename} cannot be read: {error.strerror}")

    files: list[Path] = []
    for folder, folders, names in os.walk(root, onerror=raise_data_error, followlinks=True):
        relative = Path(folder).relative_to(root)
        ancestors = {(root / parent).resolve() for parent in (relative, *relative.parents)}
        visible = [name for name in folders if not HIDDEN.fullmatch(name)]
        folders[:] = [name for name in visible if Path(folder, name).resolve() not in ancestors]
        files += [relative / name for name in names if not HIDDEN.fullmatch(name)]
    return sorted(files)


def parse_set_name(name: str) -> tuple[str, tuple[str, ...]]:
    """Return the set to which a name such as "seg_train" or "TestSet" refers, or "", and the name's other words."""
    words = re.findall(r"[^\W\d_]+|\d+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower())
    stems = [re.sub(r"(?<=.)(set|data)$", "", word) for word in words]
    sets = {SET_NAMES[stem] for stem in stems if stem in SET_NAMES}
    others = tuple(word for word, stem in zip(words, stems, strict=True) if stem not in SET_NAMES)
    return sets.pop() if len(sets) == 1 else "", others


def split_sets(files: Sequence[Path], by_file_name: bool) -> Sets:
    """Return the sets of files whose names show both a training set and another one; else nothing.

    The folders of the sets may be at any level. Their other words must be equal: "freight_train" and "test_tube" are
    classes.
    """
    for level in range(max(len(file.parts) for file in files) - 1):
        names = {file.parts[level] for file in files if len(file.parts) > level + 1}
        folders = {name: parse_set_name(name) for name in names}
        candidates = {words for name, words in folders.values() if name == TRAIN}
        for words in sorted(candidates, key=lambda words: (len(words), words)):
            sets: Sets = {}
            for file in files:
                name, others = folders[file.parts[level]] if len(file.parts) > level + 1 else ("", ())
                if name and others == words:
                    sets.setdefault(name, {})[file] = Path(*file.parts[:level], *file.parts[level + 1 :])
            if len(sets) > 1:
                return sets
    sets = {}
    for file in files if by_file_name else ():
        if name := parse_set_name(file.name)[0]:
            sets.setdefault(name, {})[file] = file
    if TRAIN not in sets or len(sets) < 2:
        return {}
    tested_sites = {_parse_path(file)[1] for name in TEST for file in sets.get(name, ())}
    tested_sites -= {_parse_path(file)[1] for file in sets[TRAIN]}
    for file in files:  # east.csv and east_test.csv, beside north_train.csv and north_test.csv
        name, site = _parse_path(file)
        if not name and site in tested_sites:
            sets[TRAIN][file] = file
    sets[TRAIN] = dict(sorted(sets[TRAIN].items()))
    return sets


def find_test_files(files: Sequence[Path], are_images: bool) -> Sets:
    """Return the sets where only the held-out files are named, as north_test.csv beside north.csv; else nothing."""
    common = Path(os.path.commonpath([file.parent for file in files]))
    sets: Sets = {}
    for file in files:
        path = file.relative_to(common)
        if are_images:  # the last folder is the class, which may well be "valid"
            folders = [folder for folder in path.parts[:-2] if is_test_name(folder)]
            name = parse_set_name(folders[0])[0] if folders else TRAIN
            sets.setdefault(name, {})[file] = Path(*(part for part in file.parts if part not in folders))
        else:
            sets.setdefault(_parse_path(path)[0] or TRAIN, {})[file] = file
    return sets if TRAIN in sets and len(sets) > 1 else {}


def check_test_names(root: Path, sets: Sets) -> None:
    """Raise DataError if a held-out file of `find_test_files` may be a site, such as blood_test.csv."""
    sites = {_parse_path(file)[1] for file in sets[TRAIN]}
    for name in TEST:
        files = sets.get(name, {})
        if any(_parse_path(file)[1] in sites for file in files):
            continue
        for file in files:
            if not any(map(is_test_name, _split_path(file))):
                raise DataError(
                    f"{root / file} may hold test data or training data: set data.test_files = true to hold it out, "
                    "or rename it, or set data.test_files = false to train on all files"
                )


def is_test_name(name: str) -> bool:
    """Return whether a name means only "held out", as "test", "val_data" and "test_2" do."""
    set_name, words = parse_set_name(name)
    return set_name in TEST and all(word in FILLERS or word.isdecimal() for word in words)


def name_sites(train: Mapping[Path, Path], others: Iterable[Path] = ()) -> dict[Path, str]:
    """Return the site of each training file, and of each other file the training file's site that it belongs to.

    A site is named by its path below the common folder, without the ending and without "train". A file without a site
    gets "".
    """
    common = os.path.commonpath([path.parent for path in train.values()])
    sites = {file: _name_site(path.relative_to(common)) for file, path in train.items()}
    if len(set(sites.values())) < len(sites):
        sites = {file: file.as_posix() for file in train}
    by_words: dict[tuple[str, ...], list[Path]] = {}
    by_folder: dict[tuple[str, ...], list[Path]] = {}
    for file in train:
        by_words.setdefault(_parse_path(file)[1], []).append(file)
        by_folder.setdefault(_list_site_words(file.parent.parts), []).append(file)
    for file in others:
        words = _parse_path(file)[1]
        matches = by_words.get(words) or by_folder.get(words, [])  # as for north/test.csv beside north/patients.csv
        sites[file] = sites[matches[0]] if len(matches) == 1 else ""
    return sites


def _name_site(path: Path) -> str:
    *folders, stem = parts = _split_path(path)
    short_stem = TRAIN_WORD.sub("", stem).strip(" _-.")
    return Path(*folders, short_stem).as_posix() if folders or short_stem else parts[-1]


def _split_path(file: Path) -> tuple[str, ...]:
    """Return the folders of a file, and its name without the ending."""
    if file.suffix.lower() in COMPRESSED_ENDINGS:
        file = file.with_suffix("")
    return file.with_suffix("").parts


def _parse_path(file: Path) -> tuple[str, tuple[str, ...]]:
    """Return the set that a file or its nearest folder names, or "", and the other words, which identify its site."""
    parts = _split_path(file)
    names = (parse_set_name(part)[0] for part in reversed(parts))
    return next(filter(None, names), ""), _list_site_words(parts)


def _list_site_words(parts: Sequence[str]) -> tuple[str, ...]:
    return tuple(word for part in parts for word in parse_set_name(part)[1] if word not in FILLERS)
