"""`byzflow show`: describe one operator."""

from __future__ import annotations

import json

import click

KINDS = {
    "span": "weighs whole updates",
    "coordinate": "works on each coordinate",
    "span, then coordinate": "weighs whole updates, then works on each coordinate",
    "rows": "reads all numbers of all updates",
}
"""The values of `Operator.kind` in words."""


@click.command(name="show", short_help="Describe an operator and its parameters.")
@click.argument("name")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def command(name: str, as_json: bool) -> None:
    """Describe operator NAME, its parameters and its package."""
    from rich.markup import escape
    from rich.table import Table

    from byzflow.common.console import Console
    from byzflow.registry.catalogue import describe_name

    info = describe_name(name)
    if as_json:
        click.echo(json.dumps(info, indent=2))
        return
    console = Console(markup=True)
    aliases = f"  (also {', '.join(info['aliases'])})" if info["aliases"] else ""
    console.print(f"[bold cyan]{info['name']}[/]  {info['kind']}, {KINDS.get(info['class'], info['class'])}{aliases}\n")
    for paragraph in info["text"].split("\n\n"):  # wrapped for the terminal, not as in the source
        console.print(escape(" ".join(paragraph.split())) + "\n", highlight=False)
    if info["paper"] and str(info["paper"]) not in info["text"]:
        console.print(f"paper: {escape(str(info['paper']))}\n", highlight=False)
    if info["parameters"]:
        table = Table(box=None, header_style="bold", pad_edge=False)
        table.add_column("parameter", style="cyan", no_wrap=True)
        table.add_column("takes")
        table.add_column("default", no_wrap=True)
        table.add_column("meaning")
        for p in info["parameters"]:
            table.add_row(p["name"], p["accepts"], "required" if p["required"] else p["default"], p["help"])
        console.print(table)
    if info["extras"]:
        console.print(f"\nextras of a call: {', '.join(info['extras'])}")
    console.print(f"\nfrom plugin {info['plugin']} of package {info['package']}", highlight=False)
