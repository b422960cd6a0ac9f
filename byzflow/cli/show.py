"""`byzflow show`: describe one operator."""

import json

import click

from byzflow.cli.stdout import json_option, print_result

KINDS = {
    "span": "weighs whole updates",
    "coordinate": "works on each coordinate",
    "span, then coordinate": "weighs whole updates, then works on each coordinate",
    "rows": "reads all numbers of all updates",
}
"""The values of `Operator.kind` in words."""


@click.command(name="show", short_help="Describe an operator and its parameters.")
@click.argument("name")
@json_option()
def command(name: str, as_json: bool) -> None:
    """Describe operator NAME, its parameters, its package, and where it runs.

    NAME may also be a chain, or set parameters, as in "centered_clipping(tau=1)". The default f is 1.
    """
    from rich.markup import escape
    from rich.table import Table

    from byzflow.common.text.console import Console
    from byzflow.places import find_places
    from byzflow.registry.auto import names_auto
    from byzflow.registry.catalogue import describe_name
    from byzflow.registry.spec import parse

    if names_auto(name):
        name = "auto"
    is_spec = "(" in name or "|" in name
    info = describe_name(parse(name, f=1).parts[-1].name if is_spec else name)
    places = {}
    problem = ""
    try:
        if not names_auto(name):  # "auto" selects a rule that suits each place
            places = find_places(parse(name, f=1))
    except Exception as error:  # a parameter is missing, or a plugin refuses this f
        problem = f"unknown, because {error}"
    if as_json:
        print_result(json.dumps(info | {"places": {k: v._asdict() for k, v in places.items()}}, indent=2))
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
    if places or problem:
        console.print(f"\n[bold]where it runs:[/] {escape(problem)}".rstrip(), highlight=False)
    for place, support in places.items():
        console.print(f"{place}: {escape(str(support))}", highlight=False)
    console.print(f"\nfrom plugin {info['plugin']} of package {info['package']}", highlight=False)
