"""`byzflow new sweep`: a file for `byzflow sweep` to start from."""

from __future__ import annotations

import os
from pathlib import Path

import click

from byzflow.common.output_files import replace_file
from byzflow.errors import ByzflowError


@click.command(name="sweep", short_help="A file for byzflow sweep.")
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--preset", default="byzfl-digits", show_default=True, help="The published experiment to start from.")
def command(file: Path, preset: str) -> None:
    """Write the text of a preset to FILE, such as mine.toml, to be changed."""
    from byzflow.experiments import plan

    text = plan.read_preset(preset)
    if file.suffix != ".toml":
        raise ByzflowError(f"{file}: the name must end in .toml, such as mine.toml")
    if os.path.lexists(file):
        raise ByzflowError(f"{file} exists already; choose another name, or move it away")
    try:
        replace_file(file, text)
    except OSError as error:
        raise ByzflowError(f"cannot write {file}: {error.strerror}") from None
    click.echo(f"wrote {file}; start it by: byzflow sweep {file}")
