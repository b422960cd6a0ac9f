"""`byzflow keys`: make keys, and trust those of other hosts."""

import json
from collections.abc import Iterable
from pathlib import Path

import click

from byzflow.errors import ActorError

FOLDER_OPTION = click.option(
    "--dir", "folder", type=click.Path(path_type=Path), default=Path("keys"), show_default=True, help="TLS key folder."
)
CERTIFICATE_SUFFIXES = (".crt", ".pem", ".cer")


@click.group(name="keys")
def command() -> None:
    """Manage TLS keys and trusted certificates."""


@command.command("new", short_help="Generate a private key and certificate.")
@click.argument("name")
@FOLDER_OPTION
def make_keys(name: str, folder: Path) -> None:
    """Generate a private key and a certificate labelled NAME."""
    from byzflow.transport.keys import Keys

    keys = Keys.new(name, folder)
    click.echo(f"{keys.key} is secret. Give {keys.certificate} to the hosts that should trust this one.")


@command.command("trust", short_help="Trust the owners of certificates.")
@click.argument("name", metavar="[NAME]")
@click.argument("certificates", metavar="CERTIFICATE...", nargs=-1, type=click.Path(path_type=Path))
@FOLDER_OPTION
def trust_certificates(name: str, certificates: tuple[Path, ...], folder: Path) -> None:
    """Trust the owner of CERTIFICATE, under the name NAME.

    Without NAME, each certificate has the name of its file: `byzflow keys trust node-0.crt node-1.crt`.
    """
    from byzflow.transport.keys import Keys

    if len(certificates) == 1 and Path(name).suffix not in CERTIFICATE_SUFFIXES:
        by_name = {name: certificates[0]}
    else:
        by_name = _name_certificates_by_file((Path(name), *certificates))
    Keys(folder).trust_all(by_name)
    click.echo(f"{folder} trusts {', '.join(by_name)}.")


def _name_certificates_by_file(certificates: Iterable[Path]) -> dict[str, Path]:
    """Return certificates by the names of their files. Raises ActorError if these do not tell hosts apart."""

    by_name = dict[str, Path]()
    for file in certificates:
        if file.name == "own.crt":
            raise ActorError(f"{file} does not name its owner: write `byzflow keys trust NAME {file}`")
        if by_name.setdefault(file.stem, file) != file:
            raise ActorError(f"{by_name[file.stem]} and {file} have the same name: rename one after its host")
    return by_name


@command.command("list")
@FOLDER_OPTION
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def list_trusted(folder: Path, as_json: bool) -> None:
    """List the trusted certificates."""
    from byzflow.transport.keys import Keys

    if not folder.is_dir():
        raise ActorError(f"{folder} is not a folder of keys: name one by --dir, or make it by `byzflow keys new NAME`")
    names = {name: fingerprint for fingerprint, name in Keys(folder).names().items()}
    if as_json:
        click.echo(json.dumps(names, indent=2))
    else:
        for name, fingerprint in names.items():
            click.echo(f"{name:<20} {fingerprint}")
