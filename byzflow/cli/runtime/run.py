"""`byzflow run`: one federation from one file."""

from typing import Any

import click

from byzflow.cli.stdout import json_option


@click.command(name="run")
@click.argument("file", type=click.Path())
@click.option("--set", "overrides", multiple=True, metavar="KEY=VALUE", help="Override a config key.")
@json_option("Print a JSON object.")
@click.option("--rounds", "each_round", is_flag=True, help="Print every round instead of the live view.")
@click.option("--resume", is_flag=True, help="Resume from the checkpoint, if one exists.")
@click.option("--check", is_flag=True, help="Validate the config without training.")
def command(**options: Any) -> None:
    """Simulate a federation from a TOML, YAML or JSON file.

    The exit code is 1 if an attack or node failed, a round made no update, or the model diverged without an attack.
    """
    from byzflow.cli.runtime.run_work import run_file

    run_file(**options)
