"""The folders of an actor server from which the runs of its peers may read."""

import os
from collections.abc import Iterable
from pathlib import Path

from byzflow.errors import ActorError, SpecError

_folders: tuple[str, ...] | None = None  # of this process, which serves one peer; None outside a server


def resolve_data_folders(folders: Iterable[str | Path]) -> tuple[str, ...]:
    """Return the absolute path of each folder, as written and without links. Raises ActorError if one is missing."""
    named = [folders] if isinstance(folders, str | Path) else list(folders)
    for folder in named:
        if not os.path.isdir(folder):
            raise ActorError(f"data_folders: {str(folder)!r} is not a folder: name one that exists")
    return tuple(dict.fromkeys(resolve(folder) for folder in named for resolve in (os.path.abspath, os.path.realpath)))


def set_data_folders(folders: tuple[str, ...]) -> None:
    """Limit this process to the result of `resolve_data_folders`."""
    global _folders
    _folders = folders


def get_data_folders() -> tuple[str, ...] | None:
    return _folders


def is_inside(path: str, folders: tuple[str, ...]) -> bool:
    """Return whether the text of a path lies in one of the folders."""
    return any(map(Path(os.path.abspath(path)).is_relative_to, folders))


def require_readable(key: str, name: str, folders: tuple[str, ...]) -> str:
    """Return a path without "..". Raises SpecError if it leaves the folders, or if a link at or below it does.

    The text of the path is judged first, so the answer does not depend on the files outside the folders.
    """

    def require_inside(path: str) -> Path:
        if not is_inside(path, folders):
            advice = "move it into a --data-folder of the server, without links that lead out"
            raise SpecError(f"{key}: the server does not let clients read {name}: {advice}")
        return Path(path)

    absolute = os.path.abspath(name)
    pending, visited = [require_inside(absolute)], set[Path]()
    while pending:
        target = require_inside(os.path.realpath(pending.pop()))
        if target not in visited:
            visited.add(target)
            pending += filter(Path.is_symlink, target.rglob("*"))
    return absolute
