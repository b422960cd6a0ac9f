"""`byzflow new flower-app NAME`: create a Flower app offline. Flower's own `flwr new` downloads its templates."""

from importlib.resources import files
from pathlib import Path

import click

from byzflow.cli.new import copy_template, derive_module_name


@click.command(name="flower-app", short_help="A Flower app with Byzantine-robust aggregation.")
@click.argument("name")
def command(name: str) -> None:
    """Create a Flower app in the new folder NAME. It has Flower's own layout, and `flwr run` runs it offline."""
    paths = write_app(name, Path())
    click.echo(
        f"Wrote {len(paths)} files to {name}/. Attack the app, unprotected and with a robust aggregator:\n\n"
        f"    cd {name}\n"
        "    byzflow try .\n\n"
        "Run it in Flower's simulation, with two malicious clients of ten:\n\n"
        "    export FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION=1\n"
        '    flwr run . --stream --federation-config "num-supernodes=10 client-resources-num-cpus=1" \\\n'
        "        --run-config \"attack='sign_flip'\"\n"
    )


def write_app(name: str, into: Path) -> list[Path]:
    """Write the app into the new folder `into / name` and return its files. Raises ByzflowError if either is bad."""
    package = derive_module_name(name, "an app")
    names = {"byzflow-app": name.lower().replace("_", "-"), "byzflow_app": package}  # the template's names
    return copy_template(files("byzflow_flower") / "templates" / "flower_app", into / name, names)
