"""`byzflow list`: the installed operators."""

from __future__ import annotations

import json
import re

import click


@click.command(name="list", short_help="List the operators, or the keys of a file.")
@click.argument("kind", required=False)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(kind: str | None, as_json: bool) -> None:
    """List the names of the installed operators, or describe those of one KIND.

    KIND is aggregators, pre-aggregators or attacks. `byzflow list keys` lists the keys of a configuration file.
    """
    if kind == "keys":
        _keys(as_json)
        return
    from rich.console import Console
    from rich.table import Table

    from byzflow.errors import UnknownOperator
    from byzflow.registry.catalogue import describe
    from byzflow.registry.plugins import KINDS, installed

    plurals = {f"{one}s": one for one in KINDS}
    if kind is not None:
        kind = kind.lower().replace("_", "-")
        kind = plurals.get(kind, kind)
        if kind not in KINDS:
            raise UnknownOperator(kind, (*plurals, "keys"), "kind")
    found = [describe(entry) for entry in installed().of_kind(kind)]
    if as_json:
        click.echo(json.dumps(found, indent=2))
        return
    console = Console()
    for section in KINDS:
        members = [one for one in found if one["kind"] == section]
        if kind is None:
            console.print(
                f"[bold]{section}s[/]\n[cyan]{', '.join(one['name'] for one in members)}[/]\n", highlight=False
            )
        if kind is None or not members:
            continue
        table = Table(box=None, header_style="bold", pad_edge=False, padding=(0, 2, 0, 0))
        table.add_column(f"{section}s", style="cyan", no_wrap=True, min_width=18)
        table.add_column("needs", min_width=11, max_width=14)
        table.add_column("what it does")
        for one in members:
            table.add_row(one["name"], re.split("[;,]", one["needs"])[0], one["summary"].partition(" Needs n")[0])
        console.print(table)
        console.print()
    if kind is None:
        console.print(
            "`byzflow list attacks` tells what each one does, `byzflow show NAME` all about one.", highlight=False
        )


def _keys(as_json: bool) -> None:
    """Print the keys of a configuration file."""
    from rich.console import Console
    from rich.table import Table

    from byzflow.config.key_table import table

    columns = ("key", "type and range", "default", "meaning")
    if as_json:
        click.echo(json.dumps([dict(zip(columns, row, strict=True)) for row in table()], indent=2))
        return
    shown = Table(box=None, header_style="bold", pad_edge=False, padding=(0, 2, 0, 0))
    shown.add_column("key", style="cyan", no_wrap=True)
    shown.add_column("default", max_width=10)
    shown.add_column("meaning")
    for key, kind, default, meaning in table():
        shown.add_row(key, default, f"{meaning} ({kind})")
    Console(highlight=False).print(shown)
