"""`byzflow new plugin NAME`: a package with an aggregator of your own, and its tests."""

from importlib.resources import files
from pathlib import Path

import click

from byzflow.cli.new import copy_template, derive_module_name
from byzflow.errors import ByzflowError, UnknownOperator


@click.command(name="plugin", short_help="A package with a custom aggregator.")
@click.argument("name")
def command(name: str) -> None:
    """Create a plugin package in the folder NAME, with two aggregators, an attack, tests and a comparison sweep."""
    module = derive_module_name(name, "a plugin")
    written = write_plugin(name, Path())
    click.echo(
        f"Wrote {len(written)} files to {name}/. Install the plugin, test it, and compare it with the default:\n\n"
        f"    cd {name}\n"
        '    pip install -e ".[test]"\n'
        "    python -m pytest\n"
        f"    byzflow show {module}\n"
        "    byzflow sweep compare.toml\n"
    )


def write_plugin(name: str, parent: Path) -> list[Path]:
    """Write the plugin into the new folder `parent / name`, and return its files.

    The aggregator gets the name of the package. Raises ByzflowError for an invalid name or folder, and for the name of
    an installed operator.
    """
    from byzflow.registry.plugins import installed

    module = derive_module_name(name, "a plugin")
    try:
        package = installed().find(module).package
    except UnknownOperator:
        pass
    else:
        raise ByzflowError(f"{module!r} is an operator of package {package} already; choose another name")
    names = {
        "byzflow-midpoint": name.lower().replace("_", "-"),
        "byzflow_midpoint": module,
        "Midpoint": "".join(word.capitalize() for word in module.split("_")),
    }
    return copy_template(files("byzflow") / "cli" / "templates" / "plugin", parent / name, names)
