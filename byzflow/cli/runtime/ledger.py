"""`byzflow ledger`: check recorded rounds."""

from pathlib import Path

import click

from byzflow.cli.stdout import json_option, print_result
from byzflow.common.text.json_text import json_text
from byzflow.errors import ByzflowError, sanitize_line


@click.group(name="ledger")
def command() -> None:
    """Verify recorded aggregations."""


@command.command("check", short_help="Recompute and verify recorded aggregations.")
@click.argument("folder", metavar="DIR", type=click.Path(path_type=Path))
@click.option("--inputs", type=click.Path(path_type=Path), help="Folder of the stored arrays. [default: DIR/inputs]")
@json_option()
def check_ledgers(folder: Path, inputs: Path | None, as_json: bool) -> None:
    """Recompute every aggregation in DIR/*.jsonl and compare it bit for bit. The exit code is 1 on a mismatch."""
    from byzflow import ledger

    files = sorted(folder.glob("*.jsonl"))
    if not files:
        raise ByzflowError(f"{folder} holds no ledger: expected files NODE.jsonl, as byzflow.ledger.Ledger writes them")
    if inputs is not None and not inputs.is_dir():
        raise ByzflowError(f"--inputs: {inputs} is not a folder: give the one that the ledgers' keep_inputs= named")
    faults = [fault for file in files for fault in ledger.check(file, inputs or folder / ledger.INPUTS)]
    for file in files:
        if file.read_bytes()[-1:] not in (b"", b"\n"):
            click.echo(f"{file.name}: the last line is incomplete: the file was cut, or its writer killed", err=True)
    if as_json:
        rows = [{"node": fault.node, "round": fault.round, "what": fault.what} for fault in faults]
        print_result(json_text({"ledgers": len(files), "faults": rows}, 2))
    else:
        for fault in faults:
            location = f"node {fault.node}, round {'?' if fault.round is None else fault.round}"
            click.echo(sanitize_line(f"{location}: {fault.what}"))  # the file may come from somebody else
        if not faults:
            count = sum(1 for file in files for _ in ledger.read_entries(file))
            verdict = "every output is what its operator makes of its inputs" if count else "nothing was recorded yet"
            click.echo(f"{len(files)} ledgers, {count} rounds: {verdict}")
    if faults:
        raise SystemExit(1)
