"""The children of this process, and the processes that its templates have forked."""

import asyncio
import os
import socket
from pathlib import Path

from byzflow.actors.process import ProcessBackend
from byzflow.actors.template import fork


def _read_parent_pids() -> dict[int, int]:
    """The parent of each process. The lists in /proc/PID/task are of no use: each goes with its thread."""
    parent_by_pid = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            parent_by_pid[int(stat.parent.name)] = int(stat.read_text().rpartition(")")[2].split()[1])
        except OSError:  # it has just ended
            continue
    return parent_by_pid


def list_children(*parents: int) -> set[int]:
    return {pid for pid, parent in _read_parent_pids().items() if parent in parents}


def list_templates() -> set[int]:
    """The ids of this process's templates, which start with its first worker."""
    return set(filter(_is_template, list_children(os.getpid())))


def list_forks() -> set[int]:
    """The ids of the forks that have not ended."""
    return list_children(*list_templates())


def _is_template(pid: int) -> bool:
    try:
        return b"byzflow.actors.template" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


def start_templates() -> None:
    """Start the templates of workers and of peers. They stay, so nobody may take them for something left behind."""

    async def main() -> None:
        worker = ProcessBackend()
        await worker.start("first")
        await worker.close()

    asyncio.run(main())
    process, connection = fork("builtins:exit", socket.SOCK_STREAM)
    process.wait()
    connection.close()
