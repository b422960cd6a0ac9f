"""`byzflow list`: the installed operators."""

import json
import re

import click

from byzflow.cli import import_runtime_part
from byzflow.cli.stdout import json_option, print_result
from byzflow.errors import UnknownOperator

AUTO_NOTE = "The name auto selects the recommended aggregator: see `byzflow show auto`."
OTHER_ATTACKS = """In a file, attack.name can also be:
  label_flip   The attackers train on wrong labels.
  none         The attackers train honestly, on their share of the data.
  "no attack"  Only in a sweep: the run has no attackers."""


@click.command(name="list", short_help="List aggregators, attacks or config keys.")
@click.argument("kind", required=False)
@json_option()
def command(kind: str | None, as_json: bool) -> None:
    """List the names of the installed operators, or describe those of one KIND.

    KIND is aggregators, pre-aggregators or attacks. `byzflow list keys` lists the keys of a configuration file.
    """
    if kind == "keys":
        _print_keys(as_json)
        return
    from rich.table import Table

    from byzflow.common.text.console import Console
    from byzflow.registry.auto import names_auto
    from byzflow.registry.catalogue import describe_operator, group_operators
    from byzflow.registry.plugins import KINDS, installed

    plurals = {f"{singular}s": singular for singular in KINDS}
    if kind is not None:
        kind = kind.lower().replace("_", "-")
        kind = plurals.get(kind, kind)
        if kind not in KINDS:
            raise UnknownOperator(kind, (*plurals, "keys"), "kind")
    entries = installed().of_kind(kind)
    if as_json:
        print_result(json.dumps(list(map(describe_operator, entries)), indent=2))
        return
    console = Console(markup=True)
    groups = {}
    for section in KINDS:
        own_entries = [entry for entry in entries if entry.kind == section]
        for title, members in group_operators(own_entries).items():
            heading = f"{section}s: {title}" if title else f"{section}s"
            groups[heading] = members
    for heading, members in groups.items():
        if kind is None:
            console.print(
                f"[bold]{heading}[/]\n[cyan]{', '.join(info['name'] for info in members)}[/]\n", highlight=False
            )
            continue
        table = Table(box=None, header_style="bold", pad_edge=False, padding=(0, 2, 0, 0))
        console.print(f"[bold]{heading}[/]", highlight=False)
        table.add_column("name", style="cyan", no_wrap=True, min_width=18)
        table.add_column("needs", min_width=11, max_width=14)
        table.add_column("what it does")
        for info in members:
            needs = re.split("[;,]", info["needs"])[0]
            table.add_row(info["name"], needs, info["summary"].removesuffix(f" Needs {needs}."))
        console.print(table)
        console.print()
    if kind in (None, "aggregator") and names_auto("auto"):
        click.echo(AUTO_NOTE)
    if kind == "attack":
        click.echo(OTHER_ATTACKS)
    if kind is None:
        console.print("`byzflow list attacks` describes a kind, and `byzflow show NAME` one operator.", highlight=False)


def _print_keys(as_json: bool) -> None:
    from rich.table import Table
    from rich.text import Text

    from byzflow.common.text.console import Console

    rows = import_runtime_part("list").describe_keys()
    columns = ("key", "type and range", "default", "meaning")
    if as_json:
        print_result(json.dumps([dict(zip(columns, row, strict=True)) for row in rows], indent=2))
        return
    keys = Table(box=None, header_style="bold", pad_edge=False, padding=(0, 2, 0, 0))
    keys.add_column("key", style="cyan", no_wrap=True)
    keys.add_column("type and meaning")
    for key, kind, _, meaning in rows:
        keys.add_row(key, Text.assemble((kind, "dim"), "\n", meaning))
    Console(markup=True, highlight=False).print(keys)
