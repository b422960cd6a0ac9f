"""The processes of the ranks on this machine. Without Linux's /proc, none is found, and the launcher must end them."""

import os
import signal
from contextlib import suppress
from pathlib import Path


def identify_process(pid: int) -> str:
    """Return a name that no other process has on any machine, or "" if this one has ended."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        boot = Path("/proc/sys/kernel/random/boot_id").read_text()[:18]
        namespace = os.stat(f"/proc/{pid}/ns/pid").st_ino
    except OSError:
        return ""
    state, start_time = fields[0], fields[19]
    return "" if state == "Z" else f"{pid} {start_time} {namespace} {boot}"


class LocalRanks:
    """The ranks whose claimed `names` fit a process of this machine now."""

    def __init__(self, names: list[str]) -> None:
        self._names = names
        claims = {rank: name.partition(" ")[0] for rank, name in enumerate(names)}
        self.pids = {rank: int(pid) for rank, pid in claims.items() if pid.isascii() and pid.isdigit()}
        self.pids = {rank: pid for rank, pid in self.pids.items() if not self.has_ended(rank)}

    def has_ended(self, rank: int) -> bool:
        return rank in self.pids and identify_process(self.pids[rank]) != self._names[rank]

    def kill_rank(self, rank: int) -> None:
        """Kill the process of a rank and all that it has started, except for this process."""
        if rank not in self.pids or self.has_ended(rank):
            return
        pids = [self.pids[rank]]
        for pid in pids:
            with suppress(OSError):
                for children in Path(f"/proc/{pid}/task").glob("*/children"):
                    pids += map(int, children.read_text().split())
        for pid in pids:
            if pid != os.getpid():
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
