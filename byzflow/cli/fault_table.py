"""The faults of the ranks of a training, as `byzflow audit` shows them."""

import click
import msgspec

from byzflow.common.files.fault_file import summarize_faults
from byzflow.common.text.json_text import json_text
from byzflow.errors import sanitize_line
from byzflow.verdicts.files import RunFile
from byzflow.verdicts.ranks import judge_faults


def print_faults(file: RunFile, as_json: bool) -> None:
    """Print the table of a file of faults, with the evidence and the advice below it."""
    faults = file.faults
    summaries = summarize_faults(faults)
    if as_json:
        reports = msgspec.to_builtins(faults)
        verdict = judge_faults(faults).as_dict()
        tables = {"faults": [s._asdict() for s in summaries], "reports": reports, "cut_lines": file.cut_lines}
        click.echo(json_text(tables | {"verdict": verdict}, 2))
        return
    from rich.table import Table
    from rich.text import Text

    from byzflow.common.text.console import Console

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
    if file.cut_lines:
        console.print(f"\nIncomplete lines, as after a crash or with a full disk: {file.cut_lines}")
