"""Whether a file exists, before it is replaced or a run starts anew without it.

`Path.exists` and `Path.is_file` return False for any error, such as a stale handle on NFS. These functions raise.
"""

import errno
import os
from stat import S_ISREG

from byzflow.errors import ByzflowError

NO_FILE_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)


class _LookupFailed(ByzflowError, OSError):
    """Raised if the file system does not tell whether a file exists."""


def path_exists(path: str | os.PathLike[str], *, follow_symlinks: bool = True) -> bool:
    return _read_mode(path, follow_symlinks) is not None


def is_regular_file(path: str | os.PathLike[str]) -> bool:
    return S_ISREG(_read_mode(path, follow_symlinks=True) or 0)


def _read_mode(path: str | os.PathLike[str], follow_symlinks: bool) -> int | None:
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # no file has such a name
        return None
    except OSError as error:
        if error.errno in NO_FILE_ERRNOS:
            return None
        failure = _LookupFailed(f"cannot look up {path}: {error.strerror}; check its drive and rights, and try again")
        failure.strerror = error.strerror  # for a writer's own message
        raise failure from None
