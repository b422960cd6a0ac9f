"""List the files below a folder, and assign them to the training and the test set by their names."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path

from byzflow.errors import DataError

TRAIN = "train"
TEST = ("test", "val", "dev")
"""The sets on which a run can test. It takes the first one that has labels."""
SET_NAMES = {
    "train": "train", "training": "train", "test": "test", "testing": "test", "val": "val", "valid": "val",
    "validation": "val", "dev": "dev", "eval": "dev", "evaluation": "dev", "holdout": "dev",
}  # fmt: skip
HIDDEN = re.compile(r"\..*|~\$.*|__MACOSX|__pycache__|@eaDir|\$RECYCLE\.BIN|Thumbs\.db|desktop\.ini", re.DOTALL)
"""Files and folders that systems and editors put beside the user's."""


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


def split_sets(files: Sequence[Path], by_file_name: bool) -> dict[str, dict[Path, Path]]:
    """Return the files of each set, each with its path without the set's folder. Without two sets, return nothing.

    The folders of the sets may be at any level. Their other words must be equal: "freight_train" and "test_tube" are
    classes.
    """
    for level in range(max(len(file.parts) for file in files) - 1):
        names = {file.parts[level] for file in files if len(file.parts) > level + 1}
        folders = {name: parse_set_name(name) for name in names}
        candidates = {words for name, words in folders.values() if name == TRAIN}
        for words in sorted(candidates, key=lambda words: (len(words), words)):
            sets: dict[str, dict[Path, Path]] = {}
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
    return sets if TRAIN in sets and len(sets) > 1 else {}
