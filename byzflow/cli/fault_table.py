"""The faults of the ranks of a training, as `byzflow audit` shows them."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from byzflow.common.fault_file import Fault, read_faults
from byzflow.common.json_text import json_text
from byzflow.errors import sanitize_line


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


def print_faults(path: Path, as_json: bool) -> None:
    """Print the table of a file of faults, with the evidence and the advice below it."""
    faults, cut_lines = read_faults(path)
    summaries = summarize_faults(faults)
    if as_json:
        reports = msgspec.to_builtins(faults)
        click.echo(
            json_text({"faults": [s._asdict() for s in summaries], "reports": reports, "cut_lines": cut_lines}, 2)
        )
        return
    from rich.table import Table
    from rich.text import Text

    from byzflow.common.console import Console

    console = Console(highlight=False)
    table = Table(box=None, header_style="bold", padding=(0, 2, 0, 0))
    for heading in ("rank", "host", "device", "fault", "first step", "last report", "times"):
        table.add_column(
            heading, justify="left" if heading in ("host", "device", "fault") else "right", overflow="fold"
        )
    for summary in summaries:
        times = f"{summary.count_at_least}{'+' * (summary.count_at_least > 1)}"
        table.add_row(*(Text(sanitize_line(str(cell))) for cell in (*summary[:6], times)))
    console.print(table)
    for summary in summaries:
        console.print()
        for line in (f"rank {summary.rank}, step {summary.first_step}: {summary.evidence}", f"Next: {summary.advice}"):
            console.print(Text(sanitize_line(line)), soft_wrap=True)  # the file may come from somebody else
    if cut_lines:
        console.print(f"\nIncomplete lines, as after a crash or with a full disk: {cut_lines}")
