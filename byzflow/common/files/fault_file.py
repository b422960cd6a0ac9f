"""Faults of the ranks of a training as JSON lines: written during the run, read by `byzflow audit`."""

import errno
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec

from byzflow.common.files import formats
from byzflow.common.files.output_files import append_bytes, check_kind
from byzflow.errors import SpecError

LINE_START = '{"record":"fault"'
RARE_SAMPLE = "rare sample"  # the kind of a report that withdraws the earlier jumps of its rank
COMMON_FAILURE = "common failure"  # it withdraws the earlier NaN and errors of its rank, since all ranks have them
EXCLUDED = "excluded"  # the kinds of report with which an exclusion by the aggregator begins and ends
RETURNED = "returned"
LOST = "lost"  # the job has failed, because the other ranks waited for this one
DIFFERS = "differs"  # the kind of a report that accuses nobody: the rank may have other data on purpose
REPLAY_BITS = "replay bits"  # nor does this one: a healthy device may choose another kernel
Count = Annotated[int, msgspec.Meta(ge=0)]


class Fault(msgspec.Struct, frozen=True, kw_only=True, tag_field="record", tag="fault"):
    """One report of a rank. `host` and `device` are claims of that rank."""

    format: int = formats.FAULTS
    time: str
    """In UTC, as ISO 8601."""
    step: Count
    """Steps of the optimizer before the fault."""
    rank: Count
    host: str
    device: str
    kind: str
    count: Count
    """Steps with this kind of fault on this rank, since the process started."""
    evidence: str
    advice: str

    def line(self) -> str:
        """Return the fault as one line for a log."""
        repeats = f" ({self.count} times so far)" if self.count > 1 else ""
        rank = f"rank {self.rank} ({self.host} {self.device})"
        return f"step {self.step}: {rank}: {self.evidence}{repeats}. Next: {self.advice}"


def append_fault(path: Path, fault: Fault) -> None:
    """Add a line to the file, and wait until it is on the disk. Raises OSError, also for a file of another kind."""
    try:
        check_kind(path, "faults of ranks")
    except SpecError:
        raise FileExistsError(errno.EEXIST, "it holds something other than faults of ranks") from None
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("ab+", buffering=0) as file:
        file.seek(max(0, file.seek(0, os.SEEK_END) - 1))
        separator = b"" if file.read(1) in (b"", b"\n") else b"\n"  # after a line that a crash has cut
        line = json.dumps(msgspec.to_builtins(fault), separators=(",", ":"))  # ASCII, so no cut splits a character
        append_bytes(file, separator + line.encode() + b"\n")


class FaultSummary(NamedTuple):
    """The reports of one kind of fault on one rank and device. `evidence` is that of the first one."""

    rank: int
    host: str
    device: str
    kind: str
    first_step: int
    last_step: int
    count_at_least: int
    evidence: str
    advice: str


def summarize_faults(faults: Sequence[Fault]) -> list[FaultSummary]:
    """Return the summaries in the order of their first reports. Restarted runs add to them."""
    groups: dict[tuple[int, str, str, str], list[Fault]] = {}
    for fault in faults:
        groups.setdefault((fault.rank, fault.host, fault.device, fault.kind), []).append(fault)
    summaries = []
    for key, reports in groups.items():
        counts = [report.count for report in reports]
        total = sum(count for count, later in zip(counts, [*counts[1:], 0], strict=True) if later <= count)
        first, last = reports[0], reports[-1]
        summaries.append(FaultSummary(*key, first.step, last.step, total, first.evidence, last.advice))
    return summaries
