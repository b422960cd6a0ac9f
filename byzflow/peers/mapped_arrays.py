"""Arrays in temporary files, which the system can move out of memory. They have no name, so none is left behind."""

import mmap
import os
import tempfile
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from byzflow.errors import NotWritten

MIN_MAPPED_BYTES = 1 << 20  # each mapping holds a file descriptor
DISK_FOLDER = "/var/tmp"  # /tmp is often kept in memory


def allocate_mapped(count: int, dtype: DTypeLike) -> NDArray[Any]:
    """Return a vector of zeros. Raises NotWritten if the disk is full."""
    size = count * np.dtype(dtype).itemsize
    if size < MIN_MAPPED_BYTES:
        return np.zeros(count, dtype)
    folder = _choose_folder()
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            file.truncate(size)
            if hasattr(os, "posix_fallocate"):  # without it, a full disk kills the process at a later write
                os.posix_fallocate(file.fileno(), 0, size)
            return np.frombuffer(mmap.mmap(file.fileno(), size), dtype)
    except OSError as error:
        problem = f"{folder} cannot hold a copy of {size / 1e6:.0f} MB: {error.strerror or error}"
        raise NotWritten(f"{problem}: free its disk, or set TMPDIR to another folder") from None


def copy_to_mapped(vector: NDArray[Any]) -> NDArray[Any]:
    copy = allocate_mapped(len(vector), vector.dtype)
    copy[:] = vector
    return copy


def _choose_folder() -> str:
    if "TMPDIR" not in os.environ and os.access(DISK_FOLDER, os.W_OK | os.X_OK):
        return DISK_FOLDER
    return tempfile.gettempdir()
