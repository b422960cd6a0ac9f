"""A checkpoint belongs to one run at a time. That run holds a lock, and removes what killed runs have left."""

import errno
import shutil
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from byzflow.aggregation.state import get_previous_path, get_scratch_folder
from byzflow.common.files.lookup import path_exists
from byzflow.errors import FederationError

# The answers of Lustre without its option `flock`, of NFS without a lock service, and of some FUSE mounts.
NO_LOCKS = (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP)


class RunLock:
    """Lets no other run use this checkpoint, if there is one, until it is closed or its process is killed.

    A run may close its lock between two rounds. It cannot go on if another run has written the checkpoint meanwhile.
    """

    def __init__(self, file: Path | None, warn: Callable[[str], None]) -> None:
        self._stack = ExitStack()
        self._file = file
        self._warn = warn
        self._has_warned = False
        self._holders = 0
        self._closed_version: object = None

    def __enter__(self) -> None:
        self.acquire()

    def __exit__(self, *error: object) -> None:
        """The lock stays held for any other holder, since the calls of a run may overlap."""
        if self._holders > 1:
            self._holders -= 1
        else:
            self.close()

    def acquire(self) -> None:
        """Raises FederationError if another run has the lock or has taken over, or if the folder cannot be written."""
        file = self._file
        if file is not None and not self._holders:
            self._lock_file(file)
            if self._closed_version not in (None, identify_version(file)):
                self._stack.close()
                raise FederationError(
                    f"a later run has taken over {file.parent}, or its checkpoint has changed: go on with that run, "
                    "or build a new one"
                )
            shutil.rmtree(get_scratch_folder(file), ignore_errors=True)
        self._holders += 1

    def _lock_file(self, file: Path) -> None:
        from filelock import FileLock, Timeout

        path = file.with_name(f".{file.name}.lock")
        try:
            file.parent.mkdir(parents=True, exist_ok=True)
            # A soft lock is a marker file, which outlives a killed run.
            self._stack.enter_context(FileLock(path, timeout=0, thread_local=False, fallback_to_soft=False))
        except Timeout:
            message = f"{file.parent} is in use by another run: stop that one, or use another folder"
            raise FederationError(message) from None
        except OSError as error:
            if error.errno not in NO_LOCKS:
                raise FederationError(f"{file.parent} cannot be locked: {error.strerror}; use another folder") from None
            if not self._has_warned:
                self._warn(f"the file system of {file.parent} has no locks: make sure that no other run uses it")
            self._has_warned = True

    def close(self) -> None:
        with self._stack:
            holders, self._holders = self._holders, 0
            if holders and self._file is not None:
                self._closed_version = identify_version(self._file)


def identify_version(checkpoint: Path) -> object:
    """Return a value that changes when the checkpoint is written, and not when it gets another name."""
    stats = [path.stat() for path in (checkpoint, get_previous_path(checkpoint)) if path_exists(path)]
    return [(stat.st_size, stat.st_mtime_ns) for stat in stats]
