"""`byzflow describe`: write the description of the data as a file."""

from pathlib import Path

import click

from byzflow.cli.stdout import print_note, print_result, reserve_stdout
from byzflow.common.files.lookup import path_exists
from byzflow.common.files.output_files import replace_file


@click.command(name="describe", short_help="Infer an editable schema from your data.")
@click.argument("file", type=click.Path())
@click.argument("data", nargs=-1, type=click.Path(exists=True))
@click.option("--set", "overrides", multiple=True, metavar="KEY=VALUE", help="Override a config key.")
@click.option("-o", "--output", type=click.Path(dir_okay=False, path_type=Path), help="Write this new .toml file.")
@click.option("--update", is_flag=True, help="Refresh the output, keeping column types and missing-value markers.")
@click.option("--claim", is_flag=True, help="Preview the column summary that this site would send.")
@click.option("--json", "as_json", is_flag=True, help="Print a JSON object.")
@reserve_stdout()
def command(
    file: str,
    data: tuple[str, ...],
    overrides: tuple[str, ...],
    output: Path | None,
    update: bool,
    as_json: bool,
    claim: bool,
) -> None:
    """Infer the data schema for the config FILE: column types, categories, scaling and class labels.

    DATA lists tables or folders to read instead of data.name, such as one per site. Set data.description to the output
    file: all nodes then use that schema, and exchange no column summaries.
    """
    if Path(file).suffix.lower() not in (".toml", ".yaml", ".yml", ".json"):
        raise click.UsageError(f"FILE is the configuration, and the data follow it: byzflow describe run.toml {file}")
    if output is not None and output.suffix.lower() != ".toml":
        raise click.UsageError(f"--output must end in .toml, got {output}")
    if claim and (output is not None or len(data) > 1):
        raise click.UsageError("--claim prints the claim of one site: give it one file at most, and no --output")
    if update and (output is None or not output.exists()):
        raise click.UsageError("--update needs the description that it rewrites: name it with --output")
    if output is not None and path_exists(output) and not update:
        raise click.UsageError(f"{output} exists: add --update, or use another name")

    from byzflow.config import config
    from byzflow.config.data import describe_data, make_claim
    from byzflow.config.description_file import format_description, load_description
    from byzflow.config.typed_file import prefix_errors
    from byzflow.learning.description.claims import format_claim

    settings = config.load(file, overrides, note=print_note)
    if claim and settings.data.description is not None:
        print_result("null" if as_json else "with data.description, a site sends no claim")
        return
    if claim:
        with prefix_errors(file):
            own = make_claim(settings, data[0] if data else settings.data.name)
        print_result(own.to_json().decode() if as_json else "\n".join(format_claim(own)))
        return
    edited = load_description(output, complete=False) if update and output is not None else None
    with prefix_errors(file):
        description = describe_data(settings, data or (settings.data.name,), edited)
    if output is not None:
        try:
            replace_file(output, format_description(description))
        except OSError as error:
            raise click.UsageError(f"{output} cannot be written: {error.strerror}") from None
        print_note(f'wrote {output}; to use it, set description = "{output.name}" in [data]')
    if as_json:
        print_result(description.to_json().decode())
    elif output is None:
        print_result(format_description(description), nl=False)
