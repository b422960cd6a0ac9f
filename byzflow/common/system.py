"""The differences between operating systems, and between builds of Python on one of them.

If a system lacks a feature, its function here takes another way, or raises an error that names the next step.
"""

import ctypes
import errno
import math
import mmap
import multiprocessing
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path
from threading import Thread

from byzflow.errors import ActorError

# The value is from Linux's memfd.h.
MFD_CLOEXEC = 1
GROUPS, SELF = Path("/sys/fs/cgroup"), Path("/proc/self")
NO_FOLDER_SYNC = (errno.EACCES, errno.EINVAL, errno.ENOTSUP)  # Windows, and some drives on a network
OUT_OF_MEMORY_EXIT_CODE = 77  # the exit code of a process that took more memory than it may
MEMORY_POLL_S = 0.05


def count_processors() -> int:
    """Return how many processors this process may use. A scheduler or a container may allow fewer than there are."""
    count = os.process_cpu_count() or 1
    quotas = (*_read_cgroup_limits("cpu.max"), *_read_cgroup_limits("cpu.cfs_quota_us", "cpu.cfs_period_us"))
    for quota, period in quotas:
        if quota > 0:
            count = min(count, math.ceil(quota / period))
    return count


def get_total_memory() -> int:
    """Return the bytes of memory that the processes of this machine, or of this container, may take."""
    try:
        total = mmap.PAGESIZE * os.sysconf("SC_PHYS_PAGES")
    except ValueError, OSError:  # conda's Python on macOS
        total = int(subprocess.run(["sysctl", "-n", "hw.memsize"], capture_output=True, check=True).stdout)
    limits = (*_read_cgroup_limits("memory.max"), *_read_cgroup_limits("memory.limit_in_bytes"))
    return min([total, *(limit for (limit,) in limits)])


def _read_cgroup_limits(*files: str) -> Iterator[list[int]]:
    """Yield the numbers in these files of each control group that this process is in. Only Linux has such groups."""
    try:
        lines = (SELF / "cgroup").read_text().splitlines()
    except OSError:
        return
    for _, controllers, path in (line.split(":", 2) for line in lines):
        own_group = GROUPS / controllers / path.lstrip("/")
        for group in (own_group, *own_group.parents):
            with suppress(OSError, ValueError):  # a group of another kind, or "max"
                yield [int(word) for file in files for word in (group / file).read_text().split()]


def get_peak_memory() -> int:
    """Return the most bytes of memory that this process has taken so far."""
    if sys.platform == "win32":
        counters = (ctypes.c_size_t * 9)()  # PROCESS_MEMORY_COUNTERS, whose second number is the peak
        ctypes.windll.psapi.GetProcessMemoryInfo(ctypes.c_void_p(-1), counters, ctypes.sizeof(counters))
        return counters[1]
    import resource

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def limit_memory(extra_bytes: int) -> None:
    """Limit the memory that this process may take beyond its present size, in bytes.

    On Linux, more raises MemoryError, or RuntimeError in torch. Elsewhere it exits with OUT_OF_MEMORY_EXIT_CODE.
    """
    try:
        status = (SELF / "status").read_text()
    except OSError:
        Thread(target=_exit_above_memory_limit, args=(get_peak_memory() + extra_bytes,), daemon=True).start()
        return
    import resource

    (data,) = (line.split()[1] for line in status.splitlines() if line.startswith("VmData"))
    limit = int(data) * 1024 + extra_bytes
    resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))


def _exit_above_memory_limit(max_bytes: int) -> None:
    while get_peak_memory() <= max_bytes:
        time.sleep(MEMORY_POLL_S)
    os._exit(OUT_OF_MEMORY_EXIT_CODE)


def count_free_descriptors() -> int:
    """Return how many more files and sockets this process may open, at most 65,536."""
    try:
        import resource
    except ImportError:  # Windows has no such limit
        return 1 << 16
    limit = min(resource.getrlimit(resource.RLIMIT_NOFILE)[0] % (1 << 63), 1 << 16)  # -1 stands for no limit
    try:
        return limit - len(os.listdir("/dev/fd"))
    except OSError:
        return limit // 2


def sync_folder(folder: Path) -> None:
    """Write a folder to the disk, so that a rename survives a power failure. Not every system and drive can."""
    try:
        handle = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)
    except OSError as error:
        if error.errno not in NO_FOLDER_SYNC:
            raise


@cache
def can_fork() -> bool:
    """Return whether a process that has loaded torch can fork, and share memory without a name with the fork.

    Linux can. On macOS torch uses libraries that do not work after a fork, and Windows cannot fork.
    """
    if sys.platform != "linux" or not (SELF / "fd").exists():
        return False
    try:
        os.close(create_memory_file())
        for end in socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET):
            end.close()
    except OSError:
        return False
    return True


def fork_loader_workers() -> None:
    """Make fork this worker's start method, if it can. A new process would not find the classes of the script."""
    if can_fork():
        multiprocessing.set_start_method("fork", force=True)


def create_memory_file() -> int:
    """Return the descriptor of an empty file in memory, which has no name. Raises OSError if Linux is too old.

    `os.memfd_create` is missing in Pythons that were built for an older Linux, such as conda's.
    """
    create = getattr(_load_libc(), "memfd_create", None)
    descriptor: int = -1 if create is None else create(b"byzflow", MFD_CLOEXEC)
    if descriptor < 0:
        code = ctypes.get_errno() or errno.ENOSYS
        raise OSError(code, os.strerror(code))
    return descriptor


@cache
def _load_libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def require_unix(feature: str) -> None:
    """Raise ActorError on Windows."""
    if sys.platform == "win32":
        raise ActorError(f"{feature} needs Linux or macOS; on Windows, run it in WSL (wsl --install)")
