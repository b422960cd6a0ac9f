"""`byzflow rewind`: list the kept checkpoints of a server, or make a folder that resumes from one of them."""

import os
from pathlib import Path

import click

from byzflow.errors import ByzflowError


@click.command(name="rewind", short_help="Roll a server's run back to an earlier round.")
@click.argument("folder", type=click.Path(path_type=Path))
@click.option("--round", "number", metavar="N", type=click.IntRange(0), help="Use the last kept round up to this one.")
@click.option(
    "--without", "sites", metavar="SITE", multiple=True,
    help="Use the last kept round before this site first counted, exclude the site, and list the files that still hold "
    "something of it. SITE is its name, its node id, or the id that it reports, such as client-id=3. "
    "Repeat the option for several sites.",
)  # fmt: skip
@click.option("--to", "target", type=click.Path(path_type=Path), help="The new folder. Default: FOLDER-from-N.")
@click.option("--json", "as_json", is_flag=True, help="Print the result of --without as JSON.")
def command(folder: Path, number: int | None, sites: tuple[str, ...], target: Path | None, as_json: bool) -> None:
    """List a run's checkpoints and suspects. With --round or --without, create a new folder to resume from.

    FOLDER is the checkpoint of Robust in Flower, or of the server of `byzflow node`. The run needs keep_checkpoints.
    Stop the server first. Existing files are unchanged, and spent privacy budget is not restored.
    """
    from byzflow.checkpoints.run_folder import FEDERATION_FILE, FLOWER_FILE, list_kept_rounds
    from byzflow.cli.rewind_work import print_rounds, roll_back, withdraw_sites

    if sites and number is not None:
        raise ByzflowError(f"--without chooses the round itself: remove --round {number}")
    if not sites and as_json:
        raise ByzflowError("--json prints the result of --without: add --without SITE")
    if target is not None and number is None and not sites:
        raise ByzflowError(f"--to {target} needs the round to roll back to: add --round N or --without SITE")
    folder = Path(os.path.abspath(folder))
    checkpoints = [folder / name for name in (FLOWER_FILE, FEDERATION_FILE) if list_kept_rounds(folder / name)]
    if not folder.is_dir():
        raise ByzflowError(f"the folder {folder} was not found: name the folder of the run's checkpoint")
    if not checkpoints:
        raise ByzflowError(
            f"{folder} has no kept rounds: a run needs keep_checkpoints=True in Robust, or federation.keep_checkpoints"
        )
    if len(checkpoints) > 1:
        raise ByzflowError(f"{folder} holds a run of Flower and one of byzflow node: move one of them away")
    if sites:
        withdraw_sites(checkpoints[0], sites, target, as_json)
    elif number is None:
        print_rounds(checkpoints[0])
    else:
        roll_back(checkpoints[0], number, target)
