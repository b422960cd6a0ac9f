"""`byzflow new sweep`: a file for `byzflow sweep` to start from."""

import json
import tomllib
from pathlib import Path

import click

from byzflow.common.files.lookup import path_exists
from byzflow.common.files.output_files import replace_file
from byzflow.errors import ByzflowError

FIXED_KEYS = ("federation.exchange", "training.momentum", "training.local_steps")
NEXT_STEPS = """
# For a column of each attack and one without attackers, set nodes.honest, nodes.byzantine and aggregation.f
# to one number each, and list the attacks in [sweep.each] alone:
# [sweep.each]
# "aggregation.aggregator" = ["mean", "median"]
# "attack.name" = ["no attack", "sign_flip(scale=10)", "opt_alie"]

# Names to print in tables and figures, for keys and for values:
# [sweep.names]
# "aggregation.aggregator" = "Aggregator"

# For a paper: byzflow report FILE --format booktabs --percent --spread std, and --format bib
"""


@click.command(name="sweep", short_help="A file for byzflow sweep.")
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--preset", default="byzfl-digits", show_default=True, help="Preset to copy.")
def command(file: Path, preset: str) -> None:
    """Copy a sweep preset to FILE, such as mine.toml, for editing."""
    text = _name_dependent_keys(preset)
    if file.suffix != ".toml":
        raise ByzflowError(f"{file}: the name must end in .toml, such as mine.toml")
    if path_exists(file, follow_symlinks=False):
        raise ByzflowError(f"{file} exists already; choose another name, or move it away")
    try:
        replace_file(file, text)
    except OSError as error:
        raise ByzflowError(f"cannot write {file}: {error.strerror}") from None
    click.echo(f"wrote {file}; start it by: byzflow sweep {file}")


def _name_dependent_keys(preset: str) -> str:
    """Return a preset with the defaults of its first run, so that they stay when the user varies other keys."""
    from byzflow.experiments.plan import read_plan, read_preset

    text = read_preset(preset)
    plan = read_plan(preset)
    settings, written = plan.runs[0].dependent_settings, tomllib.loads(text)
    varied = {key for axes in plan.axes.values() for key in axes}
    for key in FIXED_KEYS:
        section, _, name = key.partition(".")
        is_for_all = key != "federation.exchange" or "federation.topology" not in varied  # peers exchange models
        if key in settings and is_for_all and key not in varied and name not in written.get(section, {}):
            head, line = f"[{section}]\n", f"{name} = {json.dumps(settings[key])}  # equal in all runs\n"
            text = text.replace(head, head + line, 1) if head in text else f"{text}\n{head}{line}"
    return text + NEXT_STEPS
